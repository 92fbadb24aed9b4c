"""Steps that are written for one agent, against a loop in matrix form and a loop over the agents.

A step is timed without records and without the setup of its run. Further rows have 100 seeds in
``compare``, and two small runs with a record in each step.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from functools import partial
from importlib import import_module
from itertools import islice
from statistics import median
from typing import Any
from unittest.mock import patch

import networkx as nx
import numpy as np

import dectool
from benchmarks.survey import _natural_records as recorded
from benchmarks.survey._features import Feature, Group, Pair, time_calls

CONTROL = "tracking"
BRANCHES = ("projection", "triggered", "clipping", "loopless", "linesearch")
LOOKUPS = ("owndata", "localsolve", "kalman", "stiefel")
NEIGHBORS = ("edgedict", "edgerows", "edgearrays", "neighborloop", "ownweights", "trimmed", "krum")
WITH_IDLE_RANKS = ("partial", "token", "pairs")
NAMES = (CONTROL, *BRANCHES, *LOOKUPS, *NEIGHBORS, "topk", "saga", *WITH_IDLE_RANKS)
OTHER_SAMPLES = ("saga", "loopless", *WITH_IDLE_RANKS)
"""Their loops draw other random numbers than ``solve``."""
WITH_SQUARE_MATRICES = ("edgedict", "edgerows", "localsolve", "kalman", "stiefel")
"""They do not fit with 100,000 variables."""
BASELINES = {"matrix": "a loop in matrix form", "agent": "a loop over the agents"}
BLOCKS = 5
SEEDS = 100
SEED_STEPS = 300


class Step:
    """A step with its data and its loops. A process can have only one size of the data."""

    def __init__(self, name: str, ranks: int, variables: int) -> None:
        os.environ.update(RANKS=str(ranks), VARIABLES=str(variables))
        self.script = import_module("benchmarks.survey._natural_steps")
        self.loops = import_module("benchmarks.survey._natural_loops")
        self.name = name
        self.algorithm = self.script.STEPS[name]()

    def solve(self, steps: int, **options: Any) -> dectool.History:
        defaults = {"record_every": steps, "topology": self.script.GRAPH, "optimum": False}
        options = defaults | self.script.OPTIONS[self.name] | options
        return dectool.solve(self.algorithm, steps=steps, **options)

    def start_loop(self, form: str, *arguments: Any, seed: int = 0) -> Iterator[Any]:
        loop = getattr(self.loops, f"{self.name}_by_{form}")
        return loop(np.random.default_rng(seed), *arguments)

    def check(self) -> None:
        """Raise unless the loops agree with each other, and with ``solve``."""
        by_agent = advance(self.start_loop("agent"), 3)
        by_matrix = advance(self.start_loop("matrix"), 3)
        np.testing.assert_allclose(by_agent, by_matrix, atol=1e-10)
        if self.name not in OTHER_SAMPLES:
            np.testing.assert_allclose(self.solve(3).x, by_matrix, atol=1e-10)

    def time_blocks(self, blocks: int, steps: int) -> tuple[list[float], str]:
        """Return the time of a step between each two records [CPU-ms], and the execution path."""
        marks: list[float] = []
        history = self.solve(
            blocks * steps,
            record_every=steps,
            on_record=lambda _: marks.append(time.process_time()),
        )
        return [*1e3 * np.diff(marks) / steps], history.about["execution"]


def advance(iterates: Iterator[Any], steps: int) -> Any:
    return next(islice(iterates, steps - 1, None))


def time_loop(iterates: Iterator[Any]) -> float:
    """Return the mean time of the steps that fit into 12 ms [CPU-ms]."""
    next(iterates)
    start = time.process_time()
    count = 0
    while (seconds := time.process_time() - start) < 0.012:
        next(iterates)
        count += 1
    return 1e3 * seconds / count


def one_step(name: str, form: str, ranks: int, variables: int) -> Pair:
    step = Step(name, ranks, variables)
    step.check()
    pilot, _ = step.time_blocks(2, 2)
    block = int(np.clip(80 / pilot[-1], 2, 300))
    _, path = step.time_blocks(BLOCKS + 1, block)

    def time_step() -> float:
        if path != "per rank":
            times, _ = step.time_blocks(BLOCKS + 1, block)
            return median(times[-BLOCKS:])
        # Idle ranks run ahead of the records.
        steps = block * BLOCKS
        short = time_calls(partial(step.solve, 1))
        long = time_calls(partial(step.solve, 1 + steps))
        return (long - short) / steps

    return Pair(time_step, partial(time_loop, step.start_loop(form)), is_timed=False, note=path)


def many_seeds(name: str, batch_size: int | None, ranks: int, seeds: int) -> Pair:
    step = Step(name, ranks, 20)
    options = {"steps": SEED_STEPS, "record_every": SEED_STEPS, "batch_size": batch_size}
    options |= {"topologies": [step.script.GRAPH], "seeds": seeds}
    options |= {"processes": 1, "progress": False}
    study = partial(dectool.compare, [step.algorithm], step.script.LOGISTIC, **options)
    arguments = [batch_size] if batch_size else []

    def loop_over_a_tenth() -> None:
        for seed in range(seeds // 10):
            advance(step.start_loop("matrix", *arguments, seed=seed), SEED_STEPS)

    return Pair(
        partial(time_calls, study), lambda: 10 * time_calls(loop_over_a_tenth), is_timed=False
    )


def spot_check(name: str, ranks: int, steps: int) -> Pair:
    run = partial(Step(name, ranks, 20).solve, steps)

    def run_unchecked() -> dectool.History:
        with patch("dectool._vectorizer._spot_check.SpotCheck.is_due", lambda self, k: False):
            return run()

    run()  # imports modules
    return Pair(lambda: run().x, lambda: run_unchecked().x, 0.0)


def irregular_graph(ranks: int) -> Pair:
    algorithm = Step("edgearrays", 20, 20).algorithm
    irregular = dectool.topology.from_graph(nx.barabasi_albert_graph(ranks, 3, seed=0))
    regular = dectool.topology.from_graph(nx.circulant_graph(ranks, [1, 2, 3]))  # 1.5% more edges
    problem = dectool.problems.Quadratic.random(ranks, 20, seed=0)
    run = partial(dectool.solve, algorithm, problem, steps=500, record_every=500)
    return Pair(partial(run, topology=irregular), partial(run, topology=regular))


def event_trigger() -> Pair:
    np.testing.assert_allclose(recorded.solve_trigger(), recorded.loop_trigger(), atol=1e-10)
    return Pair(recorded.solve_trigger, recorded.loop_trigger)


def bandit() -> Pair:
    return Pair(recorded.compare_bandits, recorded.loop_bandits, 0.15)


def describe_step(name: str, form: str, size: tuple[int, int], **fields: Any) -> Feature:
    title = f"natural: {name}; {BASELINES[form]}"
    create = partial(one_step, name, form)
    return Feature(title, create, "{} ranks x {:,}", [size], is_exempt=True, **fields)


def find_goal(name: str, form: str, ranks: int) -> float | None:
    if form == "agent":
        return None if name in WITH_IDLE_RANKS else 4
    return 5 if ranks == 200 and name in (*BRANCHES, *LOOKUPS) else None


def list_steps() -> Iterator[Feature]:
    for ranks, median_goal in ((20, 8), (200, 5)):
        for form, baseline in BASELINES.items():
            title = f"natural steps on {ranks} ranks; {baseline}"
            group = Group(title, median_goal if form == "matrix" else None)
            for name in NAMES:
                goal = find_goal(name, form, ranks)
                own_group = None if name == CONTROL else group
                yield describe_step(name, form, (ranks, 20), goal=goal, group=own_group)
    for name in NAMES:
        yield describe_step(name, "matrix", (4, 20), is_unusual=True)
        if name not in WITH_SQUARE_MATRICES:
            yield describe_step(name, "matrix", (8, 100_000), is_unusual=True)


FEATURES = [
    *list_steps(),
    *(
        Feature(
            f"natural: {name} in compare",
            partial(many_seeds, name, batch_size),
            "{} ranks, {} seeds",
            [(20, SEEDS)],
            goal=1.3,
        )
        for name, batch_size in (("topk", 4), ("clipping", 4), ("loopless", None))
    ),
    *(
        Feature(
            f"natural: spot check of {name}; a run without it",
            partial(spot_check, name),
            "{} ranks, {} steps",
            [(200, 50)],
        )
        for name in (CONTROL, "triggered")
    ),
    Feature("natural: an event trigger, all records", event_trigger, "6 ranks", [()], goal=10),
    Feature("natural: a bandit, all records", bandit, f"{recorded.RUNS} runs", [()], goal=10),
    Feature("natural: edgearrays; a regular graph", irregular_graph, "{} ranks", [(200,)], goal=2),
]
