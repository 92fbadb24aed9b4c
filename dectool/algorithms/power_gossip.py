"""PowerGossip: neighbors average a low-rank part of their difference, by power iteration."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar, final

import numpy as np

from dectool._device_arrays._placement import zeros_on
from dectool.algorithms._algorithm import Algorithm, Gradient, State, StepSize
from dectool.algorithms._edges import InEdges
from dectool.algorithms._needs import STATIC_CONTRACTING, Needs
from dectool.communicator import Communicator
from dectool.compression import LowRank
from dectool.compression._lowrank import orthonormal


@final
@dataclass(frozen=True)
class PowerGossip(Algorithm):
    r"""PowerGossip: D-PSGD with low-rank gossip, without a consensus step size.

    After a gradient step, each pair of neighbors i > j takes half a power iteration on the
    difference of their models, reshaped to matrices. In even steps

    .. math:: \hat p = \mathrm{orth}(p_{ij}), \qquad
       q_{ij} = X_i^T \hat p - X_j^T \hat p, \qquad
       X_i \leftarrow X_i - W_{ij}\, \hat p\, q_{ij}^T, \qquad
       X_j \leftarrow X_j + W_{ij}\, \hat p\, q_{ij}^T

    for all pairs at once, and in odd steps likewise with p and q, and rows and columns, swapped.
    Each rank sends its neighbor one product, of r elements per row or column, and computes the rest
    locally. Each step is warm-started from the vectors of the previous one. The mean of x evolves
    as in gradient descent. With a constant step size it converges to within O(α) of the optimum.

    Args:
        lr: Step size α, or a function of the step number; with 0 it only averages.
        rank: Rank r of the part that is averaged.
        shape: (rows, columns) of the matrix; default: as nearly square as possible.

    Example:
        >>> import numpy as np, dectool
        >>> from dectool import algorithms, problems, topology
        >>> h = dectool.solve(algorithms.PowerGossip(lr=0), problems.Averaging(np.eye(4)),
        ...                   topology=topology.ring(4), steps=100)
        >>> bool(np.allclose(h.x, 0.25))
        True

    References:
        T. Vogels, S. P. Karimireddy & M. Jaggi, Practical low-rank communication compression in
        decentralized deep learning, NeurIPS 2020, Algorithms 1 and 2, and its code.
    """

    lr: StepSize
    rank: int = 1
    shape: tuple[int, int] | None = None

    needs: ClassVar[Needs] = STATIC_CONTRACTING
    exact: ClassVar[bool] = False
    may_rest: ClassVar[bool] = True
    shards = "blocks"

    def __post_init__(self) -> None:
        """Check the parameters."""
        super().__post_init__()
        # The constructor validates rank and shape.
        LowRank(self.rank, self.shape)

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``; each pair's initial vectors are the sum of both ranks' random draws."""
        low = LowRank(self.rank, self.shape)
        d = x.shape[-1]
        numbers = low.matrix_shape(d)[0] * low.rank_of(d)
        drawn = np.asarray(comm.rng("power gossip", 0).standard_normal(numbers)).astype(x.dtype)
        edges = InEdges(comm)
        p = comm.neighbor_allgather(drawn) + drawn.reshape(-1, numbers)[edges.owners]
        numbers = low.matrix_shape(d)[1] * low.rank_of(d)
        q = zeros_on(x, (len(p), numbers))
        return State(x=x, p=edges.by_rank(p), q=edges.by_rank(q), odd=0)

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Take a gradient step, then average the component found by half a power iteration."""
        x = s.x if self.lr == 0 else s.x - self.lr * grad(s.x)
        low = LowRank(self.rank, self.shape)
        d = x.shape[-1]
        rank = low.rank_of(d)
        edges = InEdges(comm)
        X = low.matrices(x.reshape(-1, d))[edges.owners]
        # These are copies, so writing to `known` below leaves the old state intact.
        p, q = edges.of_ranks(s.p), edges.of_ranks(s.q)
        known, other = (q, p) if s.odd else (p, q)
        directions = [orthonormal(v.reshape(-1, rank)) for v in known]
        mine = np.empty_like(other)
        for index, (M, v) in enumerate(zip(X, directions, strict=True)):
            mine[index] = ((M if s.odd else M.T) @ v).reshape(-1)
        # Own product minus the neighbor's, with the sign of the higher rank.
        sign = edges.signs.astype(x.dtype)
        found = sign * (mine - comm.neighbor_alltoall(mine))
        change = zeros_on(x, (len(X), d))
        for index, (f, v) in enumerate(zip(found, directions, strict=True)):
            known[index] = v.reshape(-1)
            other_side = f.reshape(-1, rank)
            product = other_side @ v.T if s.odd else v @ other_side.T
            change[index] = product.reshape(-1)[:d]
        x = x - comm.mix(sign * change)
        p, q = (found, known) if s.odd else (known, found)
        return State(x=x, p=edges.by_rank(p), q=edges.by_rank(q), odd=1 - s.odd)
