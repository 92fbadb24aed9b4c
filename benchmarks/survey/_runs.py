"""Whole synchronous runs, their histories, studies, and the command line."""

from __future__ import annotations

import io
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import matplotlib.pyplot as plt
import numpy as np
import pandas as pd
import scipy.sparse as sp

import dectool
from benchmarks.survey._features import (
    Feature,
    Pair,
    choose_format,
    create_graph,
    draw,
    draw_quadratic,
    record,
    weigh,
)
from dectool import algorithms, problems, topology

LR = 0.05
L2 = 0.01


def tracking(
    n: int, m: int, d: int, steps: int, *, every: int, batch: int | None = None, fail: float = 0.0
) -> Pair:
    """DIGing on logistic regression with m samples for each rank."""
    rng, graph = np.random.default_rng(0), create_graph(n)
    A = draw(n * m, d)
    y = np.sign(A @ draw(d, seed=1) / d**0.5 + draw(n * m, seed=2))
    problem = problems.LogisticRegression(A, y, n=n, l2=L2, partition="contiguous")
    optimum, signed = problem.optimum, A * y[:, None]
    shards, ranks = signed.reshape(n, m, d), np.arange(n)[:, None]
    fixed, edges = choose_format(weigh(graph)), np.array(graph.edges)

    def grad(X: Any) -> Any:
        rows = shards if batch is None else shards[ranks, rng.integers(m, size=(n, batch))]
        slopes = 1 / (1 + np.exp(rows @ X[:, :, None]))
        return L2 * X - (slopes.transpose(0, 2, 1) @ rows)[:, 0] / rows.shape[1]

    def draw_weights() -> Any:
        i, j = edges[rng.random(len(edges)) > fail].T
        if sp.issparse(fixed):
            W = sp.csr_array((np.full(2 * len(i), 0.1), (np.r_[i, j], np.r_[j, i])), (n, n))
            return W + sp.diags_array(1 - W.sum(axis=1))
        W = np.zeros((n, n))
        W[i, j] = W[j, i] = 0.1
        return W + np.diag(1 - W.sum(axis=1))

    def loop() -> Any:
        X, records = np.zeros((n, d)), []
        Y = G = grad(X)
        for k in range(steps):
            W = draw_weights() if fail else fixed
            X = W @ X - LR * Y
            previous, G = G, grad(X)
            Y = W @ Y + G - previous
            if k % every == 0:
                margins = signed @ X.mean(axis=0)
                slope = np.linalg.norm(1 / (1 + np.exp(margins)) @ signed)
                records.append((np.logaddexp(0, -margins).mean(), slope, *record(X, optimum)))
        return X

    links = topology.from_graph(graph)
    options = {"steps": steps, "record_every": every, "batch_size": batch}
    options["topology"] = topology.failing_links(links, fail) if fail else links
    return Pair(
        lambda: dectool.solve(algorithms.DIGing(LR), problem, **options).x,
        loop,
        None if batch or fail else 1e-9,
    )


def tiny_problem(backend: str, n: int, d: int, steps: int) -> Pair:
    """DIGing on a quadratic with all records, which is nearly all overhead of Python."""
    (h, b), ring = draw_quadratic(n, d), topology.ring(n)
    problem, W = problems.Quadratic(h, b), ring.to_dense()
    mean_h, mean_b = h.mean(axis=0), b.mean(axis=0)
    optimum = mean_b / mean_h

    def loop() -> Any:
        X, records = np.zeros((n, d)), []
        Y = G = -b
        for _ in range(steps):
            X = W @ X - LR * Y
            previous, G = G, h * X - b
            Y = W @ Y + G - previous
            mean = X.mean(axis=0)
            slope = np.linalg.norm(mean_h * mean - mean_b)
            records.append(((mean_h * mean / 2 - mean_b) @ mean, slope, *record(X, optimum)))
        return X

    options = {"topology": ring, "steps": steps, "backend": backend}
    return Pair(lambda: dectool.solve(algorithms.DIGing(LR), problem, **options).x, loop, 1e-9)


def own_functions(n: int, steps: int) -> Pair:
    centers, ring = draw(n, 20), topology.ring(n)
    W = choose_format(ring.W)

    def value(x: Any, rank: int) -> Any:
        return np.log(np.cosh(x - centers[rank])).sum()

    def grad(x: Any, rank: int) -> Any:
        return np.tanh(x - centers[rank])

    def ours() -> Any:
        problem = problems.from_functions(value, n=n, shape=20, grad=grad)
        return dectool.solve(algorithms.DGD(LR), problem, topology=ring, steps=steps).x

    def loop() -> Any:
        X, records = np.zeros((n, 20)), []
        for _ in range(steps):
            X = W @ X - LR * np.array([grad(x, rank) for rank, x in enumerate(X)])
            mean = X.mean(axis=0)
            records.append([sum(f(mean, rank) for rank in range(n)) for f in (value, grad)])
        return X

    return Pair(ours, loop, 1e-9)


def network(name: str, *size: int) -> Pair:
    runs = import_module("benchmarks.survey._pytorch_runs")
    runs.mlp(3, 2, 100).ours()  # imports what is needed on first use
    pair: Pair = getattr(runs, name)(*size)
    return pair


def create_history(steps: int) -> tuple[dectool.History, dict[str, Any]]:
    problem = problems.Quadratic.random(9, 5)
    options = {"topology": topology.ring(9), "steps": steps, "record_every": 1}
    history = dectool.solve(algorithms.DGD(0.01), problem, **options)
    return history, {name: np.asarray(column) for name, column in history.to_pandas().items()}


def save_and_load(steps: int) -> Pair:
    history, columns = create_history(steps)
    return Pair(
        lambda: (history.save("history.npz"), dectool.History.load("history.npz")),
        lambda: (np.savez("columns.npz", **columns), dict(np.load("columns.npz"))),
    )


def plot(steps: int) -> Pair:
    history, columns = create_history(steps)

    def render() -> None:
        plt.savefig(io.BytesIO())
        plt.close()

    return Pair(
        lambda: (history.to_pandas(), history.plot(), render()),
        lambda: (pd.DataFrame(columns), plt.semilogy(columns["distance"]), render()),
    )


def prepare_sweep(runs: int) -> tuple[Callable[..., Any], Callable[..., None]]:
    """Return a sweep of DGD's step size as a study and as a loop; both take a directory."""
    (h, b), ring = draw_quadratic(9, 6), topology.ring(9)
    problem, W = problems.Quadratic(h, b), ring.to_dense()
    optimum, lrs = problem.optimum, list(np.geomspace(1e-3, 0.05, runs))
    options = {"topologies": [ring], "steps": 200, "sweep": {"lr": lrs}}
    options |= {"progress": False, "processes": 1}

    def study(directory: str | None = None) -> Any:
        methods = {"DGD": algorithms.DGD(0.01)}
        return dectool.compare(methods, problem, directory=directory, **options).table()

    def loop(directory: str | None = None) -> None:
        for run, lr in enumerate(lrs):
            X, records = np.zeros((9, 6)), []
            for _ in range(200):
                X = W @ X - lr * (h * X - b)
                records.append(record(X, optimum))
            if directory is not None:
                np.savez(Path(directory, f"{run}.npz"), records=records, X=X)

    return study, loop


def sweep(runs: int) -> Pair:
    return Pair(*prepare_sweep(runs))


def stored_sweep(runs: int) -> Pair:
    study, loop = prepare_sweep(runs)
    return Pair(lambda: study(tempfile.mkdtemp(dir=".")), lambda: loop(tempfile.mkdtemp(dir=".")))


def sweep_read_again(runs: int) -> Pair:
    study, loop = prepare_sweep(runs)
    study("study")
    loop(".")
    return Pair(
        partial(study, "study"), lambda: [dict(np.load(f"{run}.npz")) for run in range(runs)]
    )


def start(*arguments: str) -> Pair:
    """A new interpreter, against one that imports the libraries that dectool requires."""
    env = os.environ | {"PYTHONPATH": str(Path(dectool.__file__).parents[1])}
    run = partial(subprocess.run, env=env, check=True, capture_output=True)
    return Pair(
        partial(run, [sys.executable, *arguments]),
        partial(run, [sys.executable, "-c", "import numpy, scipy.sparse, networkx"]),
    )


LOGISTIC = "{} ranks x {} x {}, {:,} steps"
RECORDS = [(100,), (20_000,)]
RUNS = [(4,), (100,)]
QUADRATIC = "{} ranks x {}, {} steps"
TINY = [(8, 2, 400), (30, 10, 100)]
FEATURES = [
    Feature("solve: a tiny problem", partial(tiny_problem, "stacked"), QUADRATIC, TINY),
    Feature('solve: a tiny problem on "sim"', partial(tiny_problem, "sim"), QUADRATIC, TINY),
    Feature(
        "solve: DIGing with all records",
        partial(tracking, every=1),
        LOGISTIC,
        [(12, 40, 15, 1000), (300, 100, 120, 20)],
    ),
    Feature(
        "solve: DIGing with minibatches",
        partial(tracking, every=100, batch=8),
        LOGISTIC,
        [(12, 400, 15, 1000), (300, 100, 120, 100)],
    ),
    Feature(
        "solve: DIGing with failing links",
        partial(tracking, every=100, fail=0.2),
        LOGISTIC,
        [(12, 40, 15, 1000), (300, 20, 15, 200)],
    ),
    Feature("solve: from_functions", own_functions, "{} ranks, {} steps", [(12, 500), (300, 30)]),
    Feature(
        "solve: an MLP; PyTorch",
        partial(network, "mlp"),
        "{} ranks, width {}, {} steps",
        [(8, 96, 100), (32, 512, 20)],
    ),
    Feature(
        "solve: first steps of an LSTM; PyTorch",
        partial(network, "lstm"),
        "{} ranks, length {}, {} steps",
        [(4, 32, 10), (8, 80, 10)],
        goal=2,
    ),
    Feature("history: save and load", save_and_load, "{:,} records", RECORDS),
    Feature("history: to_pandas and plot; pandas, Matplotlib", plot, "{:,} records", RECORDS),
    Feature("compare: in memory", sweep, "{} runs", RUNS),
    Feature("compare: stored", stored_sweep, "{} runs", RUNS),
    Feature("compare: read again", sweep_read_again, "{} runs", [(20,), (100,)], goal=5),
    Feature(
        "start: import; that of NumPy, SciPy and NetworkX",
        partial(start, "-c"),
        "{}",
        [("import dectool",), ("from dectool import algorithms, problems, topology",)],
        goal=1.3,
    ),
    Feature(
        "start: command line; the same imports",
        lambda words: start("-m", "dectool", *words.split()),
        "{}",
        [("--help",), ("plan --help",)],
    ),
]
