"""Live ranks, and Python calls for each crash, under random churn on a graph of degree 4.

Steps take 1 s. Ranks are up for 20 s on average, and restart after 2 s. An asynchronous rank counts
while it is up. A synchronous one counts in the steps for which it is up from beginning to end. The
calls are the difference to a run whose crashes come too late, over the number of crashes; they can
be negative, since a rank that is down does no work.
"""

from __future__ import annotations

import argparse
import cProfile
import math
import pstats
from collections.abc import Callable
from typing import Any

import numpy as np

import dectool
from benchmarks._harness.tables import Row, compare, main
from dectool import algorithms, problems, sim, topology

UPTIME, DOWNTIME, DURATION = 20.0, 2.0, 6.0


def _run(method: Any, n: int, uptime: float) -> tuple[Any, int]:
    profile = cProfile.Profile()
    history = profile.runcall(
        dectool.solve,
        method,
        problems.Quadratic(h=np.ones((n, 2)), b=np.ones((n, 2))),
        topology=topology.random_regular(n, 4, seed=0),
        duration=DURATION,
        record_interval=1.0,
        backend="sim",
        compute=sim.Constant(1.0),
        faults=[sim.RandomCrashes(uptime, restart_after=DOWNTIME, most=None)],
        missing="self",
        detection=0.0,
    )
    return history, pstats.Stats(profile).total_calls  # type: ignore[attr-defined]


def _measure(ranks: list[int], report: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    rows = []
    for method in (algorithms.DGD(0.1), algorithms.ADPSGD(0.1)):
        expected = UPTIME / (UPTIME + DOWNTIME)
        expected *= 1.0 if method.asynchronous else math.exp(-1.0 / UPTIME)
        _run(method, 100, UPTIME)  # imports
        for n in ranks:
            report(case := f"{method.name}, {n:,} ranks")
            history, calls = _run(method, n, UPTIME)
            crashes = sum(event.kind == "crash" for event in history.faults.events)
            share = history["alive"][-3:].mean() / n
            rows.append(compare(f"{case}, live share; expected", share, expected))
            rows.append(
                compare(f"{case}, calls per crash", (calls - _run(method, n, 1e9)[1]) / crashes)
            )
    return rows, []


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ranks", type=int, nargs="+", default=[100, 1000, 10_000])
    unit = "the unit of each case"
    main("Churn", lambda tell: _measure(parser.parse_args().ranks, tell), unit=unit, parser=parser)
