"""The classes of mixing matrices that a proof covers."""

from __future__ import annotations

import math
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, final

import numpy as np
from scipy import sparse

from dectool._utils._types import Floats
from dectool.errors import TopologyError
from dectool.theory.proofs._symbols import Refusal
from dectool.topology import Schedule, Topology, as_schedule
from dectool.topology.spectra._spectrum import gershgorin

_ROUNDING = 1e-14
_BAND_RATIO = 2.0
_MOST_GRAPHS = 64
_SAMPLES = 8
MOST_DENSE = 256
"""Ranks of graphs that enter a proof as matrices."""
DEFINITION_OF_J = "J is the n by n matrix with all entries 1/n"


@final
@dataclass(frozen=True, eq=False)
class Mixing:
    r"""A class of doubly stochastic matrices W.

    They map a disagreement z to a v with

    .. math:: \langle v - \text{low}\, z, \; \text{high}\, z - v \rangle \ge 0

    For a symmetric W, the eigenvalues other than that of the mean are in [low, high]. For any
    other, high = -low bounds :math:`\|W - J\|_2`.

    Attributes:
        low: Lower end of the interval.
        high: Upper end of the interval.
        symmetric: Whether W is symmetric.
        graphs: The topology or schedule that the interval was taken from, if any.
        base: For several rounds of averages, the class of the matrix of one round.
        polynomial: With ``base``, the polynomial of that matrix that the rounds compute.
        is_enclosed: Whether the interval holds the ``graphs``. Random graphs and those that are not
            doubly stochastic have no class, and stand only for themselves.
        keeps_constants: Whether the rows of every W sum to 1.
        laplacian_scale: If set, W is I minus the Laplacian of the drawn graph over this number.
    """

    low: float
    high: float
    symmetric: bool = True
    graphs: Schedule | None = None
    base: Mixing | None = None
    polynomial: Any = None
    is_enclosed: bool = True
    keeps_constants: bool = True
    laplacian_scale: float | None = None

    @property
    def is_scalar(self) -> bool:
        """Whether W multiplies every disagreement by the same number."""
        return self.low == self.high

    @property
    def changes(self) -> bool:
        """Whether W changes from step to step."""
        return self.graphs is not None and self.graphs.period != 1

    def weigh(self, W: Any) -> Any:
        """Return the matrix of an average in a step whose graph has the weights W."""
        if self.laplacian_scale is None:
            return W
        adjacency = sparse.csr_array(W).toarray() != 0
        laplacian = np.diag(adjacency.sum(axis=1)) - adjacency
        return np.eye(len(laplacian)) - laplacian / self.laplacian_scale

    def split(self) -> tuple[Mixing, ...]:
        """Return adjacent bands of the eigenvalues, which are narrower toward 1."""
        count = math.ceil(math.log((1.0 - self.low) / (1.0 - self.high), _BAND_RATIO))
        inner = 1.0 - np.geomspace(1.0 - self.low, 1.0 - self.high, max(count, 2) + 1)[1:-1]
        return tuple(Mixing(*ends) for ends in pairwise([self.low, *inner.tolist(), self.high]))

    def describe(self) -> str:
        """Return the class in words, to follow "every"."""
        if not self.symmetric:
            return f"doubly stochastic W with ‖W - J‖ ≤ {self.high:.6g}"
        if self.low == -self.high:
            return f"symmetric W with ‖W - J‖ ≤ {self.high:.6g}"
        return f"symmetric W with its other eigenvalues in [{self.low:.6g}, {self.high:.6g}]"


EXACT_MEAN = Mixing(0.0, 0.0)
"""The matrix J of ``comm.allreduce``."""


def enclose(topology: Topology | Schedule) -> Mixing:
    """Return the smallest class that holds a topology, or every step of a schedule.

    Raises:
        Refusal: The graphs cannot be listed.
    """
    schedule = as_schedule(topology)
    graphs = [schedule.at(k) for k in range(schedule.period or 0)]
    if not (graphs and all(graph.is_doubly_stochastic for graph in graphs)):
        matrices: list[Any] = [graph.W for graph in graphs]
        matrices = matrices or [W for _, W in list_random_graphs(schedule)]
        keeps = all(np.abs(W.sum(axis=1) - 1.0).max() < _ROUNDING for W in matrices)
        return Mixing(-1.0, 1.0, False, schedule, is_enclosed=False, keeps_constants=keeps)
    if schedule.size == 1 or max(graph.rho for graph in graphs) < _ROUNDING:
        return Mixing(0.0, 0.0, graphs=schedule)
    if not all(graph.is_symmetric for graph in graphs):
        rho = max(graph.rho for graph in graphs)
        return Mixing(-rho, rho, symmetric=False, graphs=schedule)
    low = min(map(_bound_below, graphs))
    high = max(graph.lambda_2 for graph in graphs)
    return Mixing(high if high - low < _ROUNDING else low, high, graphs=schedule)


def _bound_below(graph: Topology) -> float:
    """Return the smallest eigenvalue, or Gershgorin's bound where it takes minutes to find."""
    if graph.size <= 20_000 or graph.rho < 1.0 - 1e-6:
        return graph.lambda_min
    return max(-graph.rho, gershgorin(graph.W))


def list_random_graphs(schedule: Schedule) -> list[tuple[float, Floats]]:
    """Return the probability and the matrix of each graph that a random schedule draws."""
    graphs = []
    if schedule.size <= MOST_DENSE:
        with suppress(TopologyError):
            graphs = schedule.law._list_matrices(_MOST_GRAPHS)
    samples = (schedule.at(k).to_dense() for k in range(_SAMPLES))
    if not graphs or not all(
        any(np.abs(W - sample).max() < 1e-14 for _, W in graphs) for sample in samples
    ):
        raise Refusal(
            "random",
            f"{schedule.name} has no period, and no law that lists its graphs, at most "
            f"{_MOST_GRAPHS} on {MOST_DENSE} ranks; use topology.random_choice, or for mu > 0 "
            "pass rho= and read changing_graph_rate",
        )
    return graphs
