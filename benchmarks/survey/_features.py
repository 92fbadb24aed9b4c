"""What a row of the survey consists of, and the inputs and meters that subjects share."""

from __future__ import annotations

import gc
import time
import tracemalloc
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import networkx as nx
import numpy as np
import scipy.sparse as sp


@dataclass(frozen=True)
class Pair:
    """A call of dectool, and what a user would write instead.

    Attributes:
        ours: The call of dectool.
        rival: The user's own code.
        tolerance: How far their results may differ, relative to the largest entry. None if they
            are not comparable, for example because they draw different random numbers.
        is_timed: False if both return their own measurement.
        note: What the row adds to its name, such as the execution path.
    """

    ours: Callable[[], Any]
    rival: Callable[[], Any]
    tolerance: float | None = None
    is_timed: bool = True
    note: str = ""


@dataclass(frozen=True)
class Group:
    """Rows whose median and worst ratio are reported; ``goal`` is that of the median."""

    name: str
    goal: float | None = None


@dataclass(frozen=True)
class Feature:
    """Something that users call, at one or more sizes.

    Attributes:
        name: The subject, the feature and, after a semicolon, a rival other than NumPy or SciPy.
        create: Returns the pair for the numbers of a size. It runs in the row's own process.
        size: Format of a size.
        sizes: The numbers of each size.
        goal: The largest acceptable ratio, in place of the general goal.
        is_exempt: Whether the general goal does not hold, as where ranks act one at a time.
        group: The group that its rows belong to.
        is_unusual: Whether it runs only with ``--all-sizes``.
    """

    name: str
    create: Callable[..., Pair]
    size: str
    sizes: list[tuple[Any, ...]]
    goal: float | None = None
    is_exempt: bool = False
    group: Group | None = None
    is_unusual: bool = False


def time_calls(call: Callable[[], object], calls: int = 1) -> float:
    """Return the mean time of some calls [CPU-ms]."""
    start = time.process_time()
    for _ in range(calls):
        call()
    return 1e3 * (time.process_time() - start) / calls


def trace(call: Callable[[], object]) -> tuple[float, float]:
    """Return the memory that a call leaves without garbage collection, and its peak [MB]."""
    gc.disable()
    tracemalloc.start()
    call()
    left, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    gc.enable()
    return left / 1e6, peak / 1e6


def find_peak(call: Callable[[], object]) -> float:
    return trace(call)[1]


def find_rest(call: Callable[[], object]) -> float:
    return trace(call)[0]


def draw(*shape: int, seed: int = 0) -> Any:
    """Return standard normal numbers."""
    return np.random.default_rng(seed).normal(size=shape)


def create_graph(n: int) -> nx.Graph:
    """Return an irregular graph of mean degree 6."""
    return nx.connected_watts_strogatz_graph(n, 6, 0.2, seed=5)


def weigh(graph: nx.Graph) -> Any:
    """Return the Metropolis weights of a graph as a sparse matrix."""
    edges = nx.to_scipy_sparse_array(graph, range(len(graph)), dtype=float, format="coo")
    degrees = edges.sum(axis=1)
    weights = 1 / (1 + np.maximum(degrees[edges.row], degrees[edges.col]))
    W = sp.csr_array((weights, (edges.row, edges.col)))
    return W + sp.diags_array(1 - W.sum(axis=1))


def choose_format(W: Any) -> Any:
    """Return a sparse matrix in the format in which its products are faster."""
    return W.toarray() if W.shape[0] < 100 else W


def draw_quadratic(n: int, d: int) -> tuple[Any, Any]:
    """Return the curvatures and linear terms of a diagonal quadratic, each of shape (n, d)."""
    return np.random.default_rng(1).uniform(1, 2, (n, d)), draw(n, d, seed=2)


def record(X: Any, optimum: Any) -> tuple[Any, Any]:
    """Return the distance and the consensus error, which a user's loop would record."""
    return np.linalg.norm(X - optimum), np.linalg.norm(X - X.mean(axis=0))
