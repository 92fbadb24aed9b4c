"""Writes the Laplacian as s (I - W), so that a proof needs no call other than an average.

That holds for a W whose rows sum to 1, with the weight 1/s on every edge. If the run's W has other
weights, and the step does not use them, a matrix with such weights takes its place.
"""

from __future__ import annotations

from typing import Any, NamedTuple, final

import numpy as np
from scipy import sparse

from dectool.communicator._checks import check_topology_size
from dectool.theory.proofs._mixing import Mixing, list_random_graphs
from dectool.theory.proofs._symbols import Counter, Refusal
from dectool.topology import Schedule, Topology
from dectool.topology.weights._rules import max_degree

_ROUNDING = 1e-13
"""Relative difference below which two weights count as equal."""
_OF_EDGES = frozenset({
    "neighbor_allgather", "ineighbor_allgather", "neighbor_alltoall", "ineighbor_alltoall", "mix",
    "exchange", "iexchange",
})  # fmt: skip


class Form(NamedTuple):
    """The Laplacian as ``scale`` (I - W), with the W of ``weights``, or else that of the run."""

    scale: float
    weights: Topology | Mixing | None = None


@final
class LaplacianForms:
    """Finds the form of each Laplacian in one trace."""

    def __init__(self) -> None:
        self._of_run: list[Form] = []
        self._of_others: dict[Topology, Form] = {}
        self._unfit: Schedule | None = None
        self._uses_weights = False

    def find(self, graphs: Schedule, clock: Counter, topology: Topology | None) -> Form:
        """Return the form for a topology, or with ``None`` for the run's graph in this step.

        Raises:
            Refusal: The run's weights do not fit, and the step uses them.
        """
        if topology is None or (graphs.period == 1 and topology is graphs.at(0)):
            self._of_run = self._of_run or self._list_forms(graphs)
            self._check_one_matrix()
            return self._of_run[int(clock % len(self._of_run))]
        return self._find_own(check_topology_size(topology, graphs.size))

    def note_weights(self) -> None:
        """Note that the step averages with the run's W; raises a ``Refusal`` as ``find`` does."""
        self._uses_weights = True
        self._check_one_matrix()

    def _list_forms(self, graphs: Schedule) -> list[Form]:
        """Return one form for all steps, or else one for each step of the period."""
        period = [graphs.at(k) for k in range(graphs.period or 0)]
        matrices: list[Any] = [graph.W for graph in period]
        matrices = matrices or [W for _, W in list_random_graphs(graphs)]
        scales = [scale for scale in map(_find_scale, matrices) if scale is not None]
        of_edges = [scale for scale in scales if scale] or [0.0]
        if len(scales) < len(matrices):
            self._unfit = graphs
        elif _are_equal(of_edges):
            return [Form(of_edges[0])]
        elif period:
            return [Form(scale) for scale in scales]
        if period:
            return [self._find_own(graph) for graph in period]
        drawn = Mixing(-1.0, 1.0, False, graphs, is_enclosed=False, laplacian_scale=graphs.size)
        return [Form(graphs.size, drawn)]

    def _find_own(self, graph: Topology) -> Form:
        if graph not in self._of_others:
            scale = _find_scale(graph.W)
            self._of_others[graph] = _equalize(graph) if scale is None else Form(scale, graph)
        return self._of_others[graph]

    def _check_one_matrix(self) -> None:
        if self._unfit is None or not self._uses_weights:
            return
        fix = "weights='max_degree' or 'best_constant'"
        if any(self._unfit.at(k).is_directed for k in range(self._unfit.period or 1)):
            fix = (
                "weights='max_degree' on an undirected graph, or with "
                "topology.from_matrix(I - c * laplacian) on this one"
            )
        raise Refusal(
            "no proof found",
            f"the step uses both W and comm.laplacian, and the W of {self._unfit.name} is no "
            f"affine function of its Laplacian; give all edges the same weight, with {fix}",
        )


def advise_laplacian(member: str, *, reads_graph: bool) -> str:
    """Return the end of a refusal if a member of ``comm`` may serve a sum over the neighbors."""
    if member in _OF_EDGES or (member == "rank" and reads_graph):
        return "; write a sum of x_i - x_j over the neighbors j as comm.laplacian(x)"
    return ""


def _are_equal(values: Any) -> bool:
    return bool(np.ptp(values) <= _ROUNDING * np.abs(values).max())


def _find_scale(W: Any) -> float | None:
    """Return the s with which s (I - W) is the Laplacian, 0 without edges, or else ``None``."""
    entries = sparse.coo_array(W)
    weights = entries.data[entries.row != entries.col]
    if not weights.size:
        return 0.0
    excess = np.abs(entries.sum(axis=1) - 1.0).max()
    if not _are_equal(weights) or excess > _ROUNDING * np.abs(weights).sum() / W.shape[0]:
        return None
    return float(1.0 / weights[0])


def _equalize(graph: Topology) -> Form:
    """Return the form with the weight 1 / (1 + largest in-degree) on each edge."""
    scale = 1 + int(graph.in_degrees.max())
    name = f"{graph.name} with W = I - Laplacian / {scale}"
    W = max_degree(graph.edges)
    return Form(scale, Topology(W, name=name, weights="max_degree", require_connected=False))
