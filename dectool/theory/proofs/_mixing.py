"""The classes of mixing matrices that a proof covers."""

from __future__ import annotations

import math
from dataclasses import dataclass
from itertools import pairwise
from typing import final

import numpy as np

from dectool.theory.proofs._symbols import Refusal
from dectool.topology import Schedule, Topology, as_schedule

_ROUNDING = 1e-14
_BAND_RATIO = 2.0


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
    """

    low: float
    high: float
    symmetric: bool = True
    graphs: Schedule | None = None

    @property
    def is_scalar(self) -> bool:
        """Whether W multiplies every disagreement by the same number."""
        return self.low == self.high

    @property
    def changes(self) -> bool:
        """Whether W changes from step to step."""
        return self.graphs is not None and self.graphs.period != 1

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
        Refusal: The schedule is random, or a matrix is not doubly stochastic.
    """
    schedule = as_schedule(topology)
    if schedule.period is None:
        raise Refusal(
            "random",
            f"{schedule.name} has no period, so its graphs cannot be listed; pass rho=, a bound "
            "for each of them, and read changing_graph_rate",
        )
    graphs = [schedule.at(k) for k in range(schedule.period)]
    for graph in graphs:
        if not graph.is_doubly_stochastic:
            raise Refusal("no proof found", f"the W of {graph.name} is not doubly stochastic")
    if schedule.size == 1 or max(graph.rho for graph in graphs) < _ROUNDING:
        return Mixing(0.0, 0.0, graphs=schedule)
    if not all(graph.is_symmetric for graph in graphs):
        rho = max(graph.rho for graph in graphs)
        return Mixing(-rho, rho, symmetric=False, graphs=schedule)
    low = min(graph.lambda_min for graph in graphs)
    high = max(graph.lambda_2 for graph in graphs)
    return Mixing(high if high - low < _ROUNDING else low, high, graphs=schedule)
