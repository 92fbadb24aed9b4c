"""A user's own loops over problems and schedules, against an earlier commit of dectool.

The default, version 0.7, never checks for edits. Each round starts one process for each version, in
turn, and a row has the best CPU time of all rounds. It needs a Git checkout with that commit.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import tempfile
import time
import timeit
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from scipy import optimize

import dectool
from benchmarks._harness.commits import ROOT, build_command, check_out
from benchmarks._harness.tables import Row, compare, main
from dectool import algorithms, problems, topology

SIZES = {"8 ranks": (8, 100, 10), "a9a's size": (16, 2035, 123), "500 ranks": (500, 10, 5)}


def _loss(x: Any, a: Any, b: Any) -> Any:
    return np.mean((a @ x - b) ** 2) / 2


def _gradient(x: Any, a: Any, b: Any) -> Any:
    return a.T @ (a @ x - b) / len(b)


def _step(problem: Any, A: Any, b: Any, W: Any, X: Any) -> Any:
    X = W @ X - 0.01 * A[:, 0] * (np.vecdot(A[:, 0], X) - b[:, 0])[:, None]
    return np.linalg.norm(X - problem.optimum)


def _list_cases(folder: str) -> Iterator[tuple[str, Callable[[], object]]]:
    import pandas as pd

    rng = np.random.default_rng(0)
    create = partial(problems.from_functions, _loss, grad=_gradient)
    for size, (n, m, d) in SIZES.items():
        A = rng.normal(size=(n, m, d))
        b = rng.normal(size=(n, m))
        problem = create([*zip(A, b, strict=True)], shape=d)
        x = np.ones(d)
        yield (
            f"BFGS, {size}",
            partial(optimize.minimize, problem.objective, x, jac=problem.gradient),
        )
        yield f"gradient, {size}", partial(problem.gradient, x)
        W = topology.ring(n).W.toarray()
        yield f"SGD that reads optimum, {size}", partial(_step, problem, A, b, W, np.ones((n, d)))
    frame = pd.DataFrame(rng.normal(size=(8000, 11)))
    loaded = create(lambda i: (frame.values[i::8, :10], frame.values[i::8, 10]), n=8, shape=10)
    yield "gradient, loader with a DataFrame", partial(loaded.gradient, np.ones(10))
    for count in (2, 200):
        graphs = [topology.ring(8) for _ in range(count)]
        schedule = topology.Schedule(
            partial(lambda g, k: g[k], graphs), size=8, period=count, name="own"
        )
        yield (
            f"200 calls of Schedule.at, {count} graphs",
            partial(lambda s: [*map(s.at, range(200))], schedule),
        )
    solve = partial(dectool.solve, algorithms.DGD(0.01), loaded, steps=200)
    yield "solve", solve
    yield "solve with checkpoints", partial(solve, checkpoint=folder, checkpoint_every=100)
    noisy = problems.Quadratic.random(8, 10).with_noise(0.1)
    yield "gradient, built-in problem with noise", partial(noisy.gradient, np.ones(10))

    def experiment(method: Any, seed: int) -> dectool.History:
        return dectool.solve(method(0.01), noisy, steps=200, seed=seed)

    study = partial(dectool.study, experiment, {algorithms.DGD: {}}, seeds=4, processes=1)
    yield "stored study", lambda: study(directory=tempfile.mkdtemp(dir=folder))


def _time_cases() -> dict[str, float]:
    times = {}
    with tempfile.TemporaryDirectory() as folder:
        for name, call in _list_cases(folder):
            call()
            count, seconds = timeit.Timer(call, timer=time.process_time).autorange()
            times[name] = 1e3 * seconds / count
    return times


def print_times() -> None:
    print(json.dumps(_time_cases()))


def _time_version(root: Path) -> dict[str, float]:
    env = os.environ | {"OPENBLAS_NUM_THREADS": "1"}
    command = build_command(
        root, "from benchmarks.simulation.own_loops import print_times", "print_times()"
    )
    return dict(json.loads(subprocess.check_output(command, cwd=ROOT, env=env)))


def _measure(commit: str, report: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    with check_out(commit) as other:
        report("three rounds")
        ours, theirs = zip(
            *[(_time_version(ROOT), _time_version(other)) for _ in range(3)], strict=True
        )
    rows = [
        compare(name, min(times[name] for times in ours), min(times[name] for times in theirs))
        for name in ours[0]
    ]
    return rows, [f"The rival is commit {commit}."]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--against", default="b462b406", metavar="COMMIT")
    main(
        "Own loops",
        lambda report: _measure(parser.parse_args().against, report),
        unit="ms",
        parser=parser,
    )
