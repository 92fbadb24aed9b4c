"""CPU time of steps that are written for one agent, against NumPy loops.

The default measures each step without records on 20 and 200 ranks, 100 seeds in ``compare``, and
two small runs with a record in each step. ``--against COMMIT`` compares the steps with an earlier
version instead, also on 4 ranks and with 100,000 variables; it needs a Git checkout.

The loops run between blocks of steps of the same solve, so both see the same load.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
import warnings
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from statistics import median
from typing import Any

# Idle threads of BLAS spin, which counts as CPU time.
os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")

import networkx as nx
import numpy as np

import dectool
from benchmarks._harness.commits import ROOT, check_out
from benchmarks._harness.tables import Row, compare, interleaved, main
from benchmarks.survey import _natural_loops as loops, _natural_records as recorded
from benchmarks.survey._natural_steps import GRAPH, LOGISTIC, OPTIONS, STEPS

CONTROL = "tracking"
BRANCHES = ("projection", "triggered", "clipping", "loopless", "linesearch")
LOOKUPS = ("owndata", "localsolve", "kalman", "stiefel")
WITH_IDLE_RANKS = ("partial", "token", "pairs")
OTHER_SAMPLES = ("saga", "loopless", *WITH_IDLE_RANKS)
"""Their loops draw other random numbers than ``solve``."""
BLOCKS = 5
SEEDS = 100
SEED_STEPS = 300


def solve(name: str, steps: int, **options: Any) -> dectool.History:
    options = {"record_every": steps, "topology": GRAPH, **OPTIONS[name], **options}
    return dectool.solve(STEPS[name](), steps=steps, optimum=False, **options)


def start_loop(name: str, form: str) -> Iterator[Any]:
    return getattr(loops, f"{name}_by_{form}")(np.random.default_rng(0))


def check(name: str) -> None:
    """Raise unless the loops agree with each other, and with ``solve``."""
    by_agent, by_matrix = (next(islice(start_loop(name, form), 2, None)) for form in loops.FORMS)
    np.testing.assert_allclose(by_agent, by_matrix, atol=1e-10)
    if name not in OTHER_SAMPLES:
        np.testing.assert_allclose(solve(name, 3).x, by_matrix, atol=1e-10)


def time_loop(iterates: Iterator[Any]) -> float:
    next(iterates)
    start = time.process_time()
    count = 0
    while (seconds := time.process_time() - start) < 0.012:
        next(iterates)
        count += 1
    return seconds / count


def measure_step(name: str) -> dict[str, Any]:
    """Return the path of a step, and its time in units of each loop."""
    marks: list[float] = []
    solve(name, 4, record_every=2, on_record=lambda _: marks.append(time.process_time()))
    block = int(np.clip(0.16 / (marks[-1] - marks[-2]), 2, 300))
    running = {form: start_loop(name, form) for form in loops.FORMS}
    ratios: dict[str, list[float]] = {form: [] for form in running}

    def run_loops(_: object) -> None:
        seconds = (time.process_time() - marks[-1]) / block
        for form, iterates in running.items():
            ratios[form].append(seconds / time_loop(iterates))
        marks.append(time.process_time())

    path = solve(name, block * (BLOCKS + 1), record_every=block, on_record=run_loops).about
    found = {form: median(column[-BLOCKS:]) for form, column in ratios.items()}
    if path["execution"] == "per rank":  # idle ranks run ahead of the records
        steps = block * BLOCKS
        runs = {"short": partial(solve, name, 1), "long": partial(solve, name, 1 + steps)}
        times = interleaved(runs, repetitions=1, timer=time.process_time)
        seconds = (times["long"] - times["short"]) / steps
        found = {form: seconds / time_loop(iterates) for form, iterates in running.items()}
    return {"path": path["execution"], **found}


def measure_in_child(ranks: int, variables: int = 20, root: Any = ROOT) -> dict[str, Any]:
    """Return :func:`measure_step` of all steps, with the dectool of some folder."""
    env = os.environ | {"RANKS": str(ranks), "VARIABLES": str(variables)}
    program = f"import sys; sys.path.insert(0, {str(root)!r}); import dectool; del sys.path[0]; "
    program += "from benchmarks.survey.natural_steps import print_steps; print_steps()"
    return dict(
        json.loads(subprocess.check_output([sys.executable, "-c", program], env=env, cwd=ROOT))
    )


def print_steps() -> None:
    warnings.simplefilter("ignore", RuntimeWarning)  # the table names the path
    names = [name for name in os.environ.get("STEPS", "").split() or STEPS if name in STEPS]
    for name in names:
        check(name)
    print(json.dumps({name: measure_step(name) for name in names}))


def list_step_rows(ranks: int) -> list[Row]:
    found = measure_in_child(ranks)
    rows = []
    for name, step in found.items():
        most = 5 if ranks == 200 and name in (*BRANCHES, *LOOKUPS) else None
        rows.append(compare(f"{name}, {ranks} ranks, {step['path']}", step["matrix"], at_most=most))
        most = None if name in WITH_IDLE_RANKS else 4
        rows.append(compare("    in loops over agents", step["agent"], at_most=most))
    middle = median(step["matrix"] for name, step in found.items() if name != CONTROL)
    return [*rows, compare(f"median, {ranks} ranks", middle, at_most=5 if ranks == 200 else 8)]


def measure_ratio(ours: Callable[[], object], loop: Callable[[], object], rounds: int) -> float:
    times = interleaved({"ours": ours, "loop": loop}, repetitions=rounds, timer=time.process_time)
    return times["ours"] / times["loop"]


def list_seed_rows() -> Iterator[Row]:
    for name, batch_size in (("topk", 4), ("clipping", 4), ("loopless", None)):
        options = {"steps": SEED_STEPS, "record_every": SEED_STEPS, "batch_size": batch_size}
        options |= {"topologies": [GRAPH], "seeds": SEEDS, "processes": 1, "progress": False}

        def loop(name: str = name, batch_size: int | None = batch_size) -> None:
            for seed in range(SEEDS // 10):
                create = partial(getattr(loops, f"{name}_by_matrix"), np.random.default_rng(seed))
                next(islice(create(batch_size) if batch_size else create(), SEED_STEPS - 1, None))

        ratio = measure_ratio(
            partial(dectool.compare, [STEPS[name]()], LOGISTIC, **options), loop, 2
        )
        yield compare(f"{name}, each of {SEEDS} seeds", ratio / 10, at_most=1.3)


def list_recorded_rows() -> Iterator[Row]:
    np.testing.assert_allclose(recorded.solve_trigger(), recorded.loop_trigger(), atol=1e-10)
    ratio = measure_ratio(recorded.solve_trigger, recorded.loop_trigger, 9)
    yield compare("event trigger on 6 ranks, all records", ratio, at_most=10)
    np.testing.assert_allclose(recorded.compare_bandits(), recorded.loop_bandits(), rtol=0.15)
    ratio = measure_ratio(recorded.compare_bandits, recorded.loop_bandits, 2)
    yield compare(f"{recorded.RUNS} runs of a bandit, all records", ratio, at_most=10)


def compare_graphs(ranks: int = 200) -> Row:
    """Return the time of edge arrays on an irregular graph, over that on a regular one."""
    irregular = nx.barabasi_albert_graph(ranks, 3, seed=0)
    regular = nx.circulant_graph(ranks, [1, 2, 3])  # it has 1.5 % more edges
    problem = dectool.problems.Quadratic.random(ranks, 20, seed=0)
    run = partial(dectool.solve, STEPS["edgearrays"](), problem, steps=500, record_every=500)
    runs = [partial(run, topology=dectool.topology.from_graph(g)) for g in (irregular, regular)]
    case = f"edgearrays, {ranks} ranks, in steps on a regular graph"
    return compare(case, measure_ratio(*runs, 5), at_most=2)


def list_rows_against(commit: str, tell: Callable[[str], None]) -> Iterator[Row]:
    with check_out(commit) as other:
        for ranks, variables in ((4, 20), (20, 20), (200, 20), (8, 100_000)):
            tell(size := f"{ranks} ranks, {variables:,} variables")
            theirs = measure_in_child(ranks, variables, other)
            for name, step in measure_in_child(ranks, variables).items():
                case = f"{name}, {size}, {step['path']}; {theirs[name]['path']}"
                yield compare(case, step["matrix"], theirs[name]["matrix"], ratio_at_most=1.2)


def measure(commit: str | None, tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    if commit is not None:
        return [*list_rows_against(commit, tell)], [f"The rival is commit {commit}."]
    rows = []
    for ranks in (20, 200):
        tell(f"{ranks} ranks")
        rows += list_step_rows(ranks)
    tell("seeds and records")
    rows += [*list_seed_rows(), *list_recorded_rows(), compare_graphs()]
    return rows, ["The medians are over the 21 steps without the control, tracking."]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--against", metavar="COMMIT")
    main(
        "Steps written for one agent",
        lambda tell: measure(parser.parse_args().against, tell),
        unit="loops in matrix form",
        parser=parser,
    )
