"""Time, memory and errors of the predictions that need no iteration matrix.

By default, an own gradient tracking on logistic regression with 123 variables, the size of a9a, is
predicted in a new process for each row. With ``--oracle``, every built-in algorithm that has a rate
is predicted with and without the matrix, on three topologies and with a small, a suggested and a
large step size. A rate is wrong if 1 - rate differs by more than 1%, and a limit by more than 1e-7.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import subprocess
import sys
import time
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import numpy as np

from benchmarks._harness.tables import Row, compare, main
from dectool import algorithms, problems, theory, topology
from dectool.algorithms import Algorithm, State
from dectool.errors import ArgumentError, DectoolError


@dataclasses.dataclass(frozen=True)
class _Tracking(Algorithm):
    lr: float

    def init(self, comm: Any, x: Any, grad: Any) -> State:
        g = grad(x)
        return State(x=x, y=g, g=g)

    def step(self, comm: Any, s: State, grad: Any) -> State:
        x = comm.neighbor_allreduce(s.x - self.lr * s.y)
        g = grad(x)
        return State(x=x, y=comm.neighbor_allreduce(s.y + g - s.g), g=g)


def _create_logistic(n: int, d: int) -> Any:
    rng = np.random.default_rng(0)
    A = rng.normal(size=(100 * n, d)) / np.sqrt(d)
    y = np.sign(A @ rng.normal(size=d) + 0.3 * rng.normal(size=len(A)))
    return problems.LogisticRegression(A, y, n=n, l2=1e-3)


def _run_call(function: str, n: int) -> None:
    import resource  # tests import this module on Windows, which lacks it

    setting = _Tracking(1.0), _create_logistic(n, 123), topology.exponential(n)
    start = time.process_time()
    result = getattr(theory, function)(*setting)
    seconds = time.process_time() - start
    megabytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e3
    print(json.dumps([seconds, megabytes, repr(result)]))


def _measure_sizes(report: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    rows, notes = [], []
    calls = [("rate", 50, 15), ("predict", 50, 60), ("largest_stable_lr", 50, None)]
    for function, n, goal in [*calls, ("rate", 500, 150)]:
        report(case := f"{function}, {n} ranks")
        command = [
            sys.executable,
            "-m",
            "benchmarks.theory.predictions",
            "--call",
            function,
            str(n),
        ]
        seconds, megabytes, result = json.loads(subprocess.check_output(command))
        rows.append(compare(f"{case}, seconds", seconds, at_most=goal))
        rows.append(compare(f"{case}, MB", megabytes, at_most=10 * n))
        notes.append(f"{case}: {result}")
    return rows, notes


@contextmanager
def without_matrices() -> Iterator[None]:
    """Predict as if no iteration matrix fitted into memory, so that uncertainty is an error."""
    with (
        mock.patch("dectool.theory._operator.ALWAYS_FITS", 0),
        mock.patch("dectool.theory._operator.memory_limit", return_value=0),
    ):
        yield


def list_settings(n: int, d: int) -> Iterator[tuple[Algorithm, Any, Any]]:
    """Yield built-in algorithms, each with a problem and a topology."""
    rng = np.random.default_rng(0)
    A = rng.normal(size=(2 * n * d, d)) * np.geomspace(0.5, 1.5, d)
    problem = problems.LeastSquares(A, rng.normal(size=len(A)), n=n)
    graphs = topology.ring(n), topology.exponential(n), topology.one_peer_exponential(n)
    for kind in algorithms.ALGORITHMS.values():
        for graph in graphs:
            try:
                values = kind.suggested(problem, graph)
                if "compressor" in {field.name for field in dataclasses.fields(kind)}:
                    values["compressor"] = "identity"
                method = kind(**values)
            except DectoolError, TypeError:
                continue
            yield method, problem, graph
            if isinstance(values.get("lr"), float):
                for factor in (2e-3, 8.0):
                    yield kind(**values | {"lr": factor * values["lr"]}), problem, graph


def judge(*setting: Any) -> tuple[str, float]:
    """Return how the prediction without the matrix compares, and the rate of the matrix."""
    try:
        dense = theory.predict(*setting)
    except DectoolError:
        return "no rate", np.nan
    try:
        with without_matrices():
            rate = theory.rate(*setting)
    except ArgumentError:
        return "rate refused", dense.rate
    # Rounding moves the eigenvalues 0 and -1, and a root of the first gives a rate of up to 1e-2.
    is_zero = max(rate, dense.rate) ** dense.period < 1e-7
    if not (is_zero or abs(rate - dense.rate) <= 0.01 * abs(1.0 - dense.rate) + 1e-12):
        return "wrong rate", dense.rate
    try:
        with without_matrices():
            limit = theory.fixed_point(*setting)
    except ArgumentError:
        return "limit refused", dense.rate
    if np.abs(limit.x - dense.limit.x).max() > 1e-7 * max(1.0, np.abs(dense.limit.x).max()):
        return "wrong limit", dense.rate
    return "agrees", dense.rate


def _measure_errors(report: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    counts = Counter[str]()
    names, notes = set(), []
    warnings.simplefilter("ignore")
    for method, problem, graph in list_settings(8, 12):
        report(case := f"{method!r} on {graph.name}")
        outcome, rate = judge(method, problem, graph)
        counts[outcome] += 1
        if outcome == "agrees":
            names.add(method.name)
            counts["of these unstable"] += rate >= 1.0
            counts["of these between 0.999 and 1"] += 0.999 < rate < 1.0
            counts["of these between 0.9999 and 1"] += 0.9999 < rate < 1.0
        elif outcome != "no rate":
            notes.append(f"{outcome}: {case}, rate {rate:.9g}")
    rows = [compare("algorithms", len(names))]
    rows += [compare(name, counts[name]) for name in counts if not name.startswith("wrong")]
    rows += [compare(name, counts[name], at_most=0) for name in ("wrong rate", "wrong limit")]
    return rows, notes


if __name__ == "__main__" and "--call" in sys.argv:
    _run_call(sys.argv[2], int(sys.argv[3]))
elif __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--oracle", action="store_true", help="compare with dense matrices")
    measure = _measure_errors if "--oracle" in sys.argv else _measure_sizes
    main("Predictions without the matrix", measure, unit="the unit of each case", parser=parser)
