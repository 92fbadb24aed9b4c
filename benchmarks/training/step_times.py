"""Step times against the fastest DistributedDataParallel (DDP) of a sweep of its options.

Each way to train has its own model and optimizer in the same single-threaded processes. A step is
forward, backward and fused AdamW. A short sweep selects each baseline, which is then timed again,
in turn with the strategies. dectool runs with its defaults and ``sync="backward"``.

The sweep covers DDP's bucket size and ``static_graph``, with ``gradient_as_bucket_view=True`` and
the communication hook that matches the strategy. A ratio can vary by 30% between runs, and does not
predict one against NCCL on GPUs.

    python -m benchmarks.training.step_times
    python -m benchmarks.training.step_times --goals    # 2 hosts at 1 Gbit/s, median of 3 runs
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from benchmarks._harness.emulated_hosts import why_no_lab
from benchmarks._harness.tables import Row, compare, main
from benchmarks._harness.training_loops import DDP, MODELS, in_turn, on_hosts, step_with, timed
from dectool import optim

SWEEPS = {
    "DDP": [DDP(1), DDP(4), DDP(25), DDP(4, static_graph=True)],
    "DDP fp16": [DDP(1, "fp16"), DDP(4, "fp16"), DDP(25, "fp16")],
    # With several buckets, Gloo may order the hook's all-reduces differently on two ranks.
    "DDP PowerSGD": [DDP(1000, "PowerSGD")],
}


class Way(NamedTuple):
    """A strategy, its baseline, and the goal for the ratio of their step times."""

    strategy: optim.Strategy
    baseline: str
    goal: float | None = None
    compiled: bool = False


EQUIVALENTS = {
    "AllReduce": Way(optim.AllReduce(), "DDP", 1.0),
    "fp16": Way(optim.AllReduce(compressor="cast:float16", error_feedback=False), "DDP fp16", 1.0),
    "fp16 with error feedback": Way(optim.AllReduce(compressor="cast:float16"), "DDP fp16"),
    "PowerSGD": Way(optim.PowerSGD(2), "DDP PowerSGD", 1.0),
}


class Setting(NamedTuple):
    """Hosts and ranks, the rate of their links [byte/s], and the timed steps of each run."""

    hosts: int
    ranks: int
    rate: float | None
    rounds: int
    ways: Mapping[str, Way]
    runs: int = 1


BETWEEN_HOSTS = {
    "AWC": Way(optim.AWC(), "DDP", 0.9),
    "AllReduce, compiled": Way(optim.AllReduce(), "AllReduce", 1.0, compiled=True),
}

GOALS = {
    "2 hosts, 1 Gbit/s": Setting(
        2,
        1,
        125e6,
        5,
        {name: EQUIVALENTS[name] for name in ("AllReduce", "fp16")} | BETWEEN_HOSTS,
        3,
    )
}

SETTINGS = {
    "one node": Setting(1, 2, None, 11, {**EQUIVALENTS, "AWC": Way(optim.AWC(), "DDP")}),
    "2 hosts, 1 Gbit/s": Setting(2, 1, 125e6, 9, EQUIVALENTS | BETWEEN_HOSTS),
    "2 x 2, 200 Mbit/s": Setting(
        2, 2, 25e6, 5, {"8 bits": Way(optim.AllReduce(compressor="minmax8"), "DDP fp16", 0.5)}
    ),
}

COMPUTE_RATE = 125e6
"""Batches are sized so that a local step lasts as long as the model takes at this rate [byte/s]."""


def program(
    comm: Any, model: str, setting: Setting
) -> tuple[int, dict[str, Any], list[dict[str, Any]]]:
    """Return the batch size, the best options of each baseline, and each run's times [s]."""
    make, draw, batch = MODELS[model]
    steps = {"alone": step_with(None, comm, make)}
    seconds = sum(p.nbytes for p in make().parameters()) / COMPUTE_RATE
    for _ in range(3):
        alone = in_turn(comm, steps, draw(batch), 2, warm_up=1)["alone"]
        batch = math.ceil(batch * seconds / alone)
    data, best = draw(batch), {}
    for name in dict.fromkeys(w.baseline for w in setting.ways.values() if w.baseline in SWEEPS):
        sweep = {options: step_with(options, comm, make) for options in SWEEPS[name]}
        times = in_turn(comm, sweep, data, 2, warm_up=2)  # DDP rebuilds its buckets in step 2
        best[name] = min(times, key=times.__getitem__)
        steps[name] = sweep[best[name]]
    for name, way in setting.ways.items():
        steps[name] = step_with(way.strategy, comm, make, compiled=way.compiled)
    in_turn(comm, steps, data, 1)
    return batch, best, [timed(comm, steps, data, setting.rounds) for _ in range(setting.runs)]


def measure(
    tell: Callable[[str], None], settings: Mapping[str, Setting] = SETTINGS
) -> tuple[list[Row], list[str]]:
    """Measure all models in all settings."""
    rows, notes = [], ["alone: the same step without communication, on all ranks at once."]
    for label, setting in settings.items():
        if setting.rate is not None and (reason := why_no_lab()) is not None:
            notes.append(f"{label} was not measured: {reason}")
            continue
        for model in MODELS:
            tell(case := f"{label}, {model}")
            batch, best, runs = on_hosts(program, *setting[:3], model, setting)
            ms = {name: 1e3 * np.median([run[name] for run in runs], axis=0) for name in runs[0]}
            rows.append(compare(f"{case}: alone, batch {batch}", float(ms["alone"][0])))
            for name, (_, baseline, goal, _) in setting.ways.items():
                rival = baseline
                if options := best.get(baseline):
                    rival += f", {options.bucket_cap_mb} MB" + ", static" * options.static_graph
                (ours, our_cpu), (theirs, their_cpu) = ms[name].tolist(), ms[baseline].tolist()
                rows.append(compare(f"{case}: {name}; {rival}", ours, theirs, ratio_at_most=goal))
                rows.append(compare("    CPU time", our_cpu, their_cpu))
    return rows, notes


if __name__ == "__main__":
    chosen = SETTINGS
    if "--goals" in sys.argv:
        sys.argv.remove("--goals")
        chosen = GOALS
    main("A training step", partial(measure, settings=chosen), unit="ms")
