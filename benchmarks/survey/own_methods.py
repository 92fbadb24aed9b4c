"""CPU time of a user's own algorithms in ``solve``, against NumPy loops that record nothing.

``solve`` has its default options, so it checks the topology and records every step. Each method
runs with its usual number of ranks and with ten times as many. The two
implementations must give the same iterates. Methods that run Python for each rank are also
compared with a loop over the agents.
"""

from __future__ import annotations

import gc
import os
import time
import warnings
from collections.abc import Callable
from statistics import median
from typing import Any

# Idle threads of BLAS and PyTorch spin, which counts as CPU time.
os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")

import numpy as np

from benchmarks._harness.tables import Row, compare, main
from benchmarks.survey._own_methods import METHODS, STEPS, Experiment
from dectool import History

SCALES = (1, 10)
SECONDS, ROUNDS = 1.5, 15
"""CPU time after which a case starts no more rounds, and their largest number."""


def check(name: str, experiment: Experiment, history: History) -> None:
    """Raise unless ``solve`` and the loop agree."""
    expected = (experiment.replay or experiment.loop)()
    found = history.x.reshape(expected.shape)
    if experiment.limit is None:
        error, allowed = np.abs(found - expected).max(), 1e-9 * np.abs(expected).max()
    else:
        error = np.abs(np.array([found, expected]) - experiment.limit).max()
        allowed = 0.01 * np.abs(experiment.limit).max()
    if history.step != STEPS or not error < allowed:
        raise AssertionError(f"{name}: the iterates at step {history.step} are off by {error:.3g}")


def timed(call: Callable[[], Any]) -> tuple[float, Any]:
    """Return the CPU time of a call [s], and its result."""
    gc.collect()
    start = time.process_time()
    result = call()
    return time.process_time() - start, result


def paired(experiment: Experiment, least: int) -> tuple[float, float, History]:
    """Return the seconds of ``solve`` and of the loop in the median round, and the history."""
    rounds: list[tuple[float, float]] = []
    while len(rounds) < least or (len(rounds) < ROUNDS and sum(map(sum, rounds)) < SECONDS):
        seconds, history = timed(experiment.solve)
        experiment.loop()  # a short loop would otherwise be timed with cold caches
        rounds.append((seconds, timed(experiment.loop)[0]))
    # The first round warms up, unless it is the only one.
    ordered = sorted(rounds[1:] or rounds, key=lambda pair: pair[0] / pair[1])
    return *ordered[len(ordered) // 2], history


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    # The table names the execution path, which is what the warnings of solve are about.
    warnings.simplefilter("ignore", RuntimeWarning)
    rows = []
    for scale in SCALES:
        cases = []
        for name, (create, ranks) in METHODS.items():
            tell(case := f"{name}, {scale * ranks} ranks")
            experiment = create(scale * ranks)
            # A method's first run imports modules, so it must not be the only one.
            *seconds, history = paired(experiment, least=2 if scale == SCALES[0] else 1)
            check(case, experiment, history)
            ours, rival = (1e6 * one / STEPS for one in seconds)
            cases.append(compare(f"{case}, {history.about['execution']}; NumPy", ours, rival))
            rows.append(cases[-1])
            if experiment.agents not in (None, experiment.loop):
                by_agent = experiment._replace(loop=experiment.agents)
                *seconds, history = paired(by_agent, least=1)
                check(case, by_agent, history)
                rows.append(compare("    loop over agents", *(1e6 * s / STEPS for s in seconds)))
        rows.append(compare(f"median, {scale} x the ranks", median(row.ratio for row in cases)))
    return rows, [
        f"{STEPS} steps per run, on one thread; the time of solve includes its setup.",
        "ASY-SONATA has a random order of events, so both runs are only checked to converge. Its "
        "loop is over events, and Walkman's updates only the rank that has the token.",
    ]


if __name__ == "__main__":
    main("Own algorithms", measure, unit="CPU-µs per step")
