"""PowerSGD: low-rank gradient compression."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, ClassVar, final

import numpy as np
import torch

from dectool._utils._checks import check_int
from dectool.algorithms import State
from dectool.communicator.arrays._buckets import Buckets
from dectool.compression._lowrank import orthonormal
from dectool.optim._params._parameters import view_like
from dectool.optim._params._pieces import PIECE, group_tensors
from dectool.optim._replica import Replica
from dectool.optim._strategy import NEEDS_ALL_RANKS, Kinds, Strategy
from dectool.optim._traits import COMPRESSED, Traits


class _PowerState(State):
    error: Buckets
    right: list[torch.Tensor]  # Q of each matrix
    since: int  # the step at which the warm-up began


@final
@dataclass(frozen=True)
class PowerSGD(Strategy[_PowerState]):
    r"""PowerSGD: all-reduce of rank-r gradient approximations, with error feedback.

    For the gradient of each weight, as a matrix :math:`M_i = \nabla f_i + e_i` with one row for
    each output,

    .. math:: P = \mathrm{orth}\Big(\frac1n \sum_i M_i Q\Big), \qquad
       Q \leftarrow \frac1n \sum_i M_i^T P, \qquad \hat g = P Q^T, \qquad
       e_i \leftarrow M_i - \hat g

    and the wrapped optimizer steps with :math:`\hat g`. Vectors, and matrices that would not get
    smaller, are averaged exactly. The topology is not used. Each rank sends 2(n-1)/n times
    r (rows + columns) elements per matrix and step, in two all-reduces.

    PyTorch's ``powerSGD_hook`` has other defaults: it warms up for 1,000 steps, and compresses only
    matrices that shrink to less than half.

    Args:
        rank: Rank r of the approximation, at least 1.
        start: Function of a matrix's columns and rank that returns its first Q; default: normally
            distributed values, the same on all ranks.
        warmup: Initial steps with exact gradient all-reduce. The warm-up restarts when weights are
            loaded or the set of trained parameters changes.

    References:
        T. Vogels, S. P. Karimireddy & M. Jaggi, PowerSGD, NeurIPS 2019.
    """

    rank: int = 2
    start: Callable[[int, int], Any] | None = field(default=None, repr=False)
    warmup: int = 0

    only_averages_gradients: ClassVar[bool] = True
    kinds: ClassVar[Kinds] = {"error": "local", "right": "shared", "since": "statistic"}
    tolerance = NEEDS_ALL_RANKS
    """It needs every rank."""

    def __post_init__(self) -> None:
        """Validate the arguments."""
        check_int(f"{self.name}: rank", self.rank, 1)
        check_int(f"{self.name}: warmup", self.warmup, 0)

    @property
    def traits(self) -> Traits:
        """Gradients are compressed after the warm-up."""
        return Traits(COMPRESSED, own_codec=True, warmup=self.warmup, shards="rows")

    def init(self, r: Replica) -> _PowerState:
        """Initialize the error feedback to zero."""
        right = [self._first(p) for p in r.trained if self._fits(p)]
        if r.on_device:
            r.pipeline.constants["first Q"] = [q / math.sqrt(len(q)) for q in right]
        return _PowerState(error=r.zeros(), right=right, since=r.k)

    def synchronize(self, r: Replica, s: _PowerState) -> _PowerState:
        """Replace the gradients by the low-rank approximation of their mean.

        This is one power iteration, in two all-reduces: of M Q, and of Mᵀ P. The new errors go to
        separate memory, since ``s`` must stay valid if the step is skipped.
        """
        r.compute()
        # During the warm-up, which began at step `since`, the mean is exact.
        if self.warmup and r.k < s.since + self.warmup:
            r.average_gradients()
            return s
        trained = r.trained
        error = r.scratch()
        flags = r.has_gradients()
        M = []
        P = []
        uncompressed = []
        Q = iter(s.right)
        # M = gradient + error is built in the new error's memory; P Qᵀ is subtracted there below.
        for i, (p, old, new) in enumerate(zip(trained, s.error.views, error.views, strict=True)):
            # Only matrices that are worth compressing have factors P and Q.
            if self._fits(p):
                M.append(
                    view_like(torch.add(old, r.flat_gradient(i), out=new), p).reshape(len(p), -1)
                )
                P.append(M[-1] @ next(Q).to(M[-1]))
            else:
                uncompressed.append(r.flat_gradient(i).to(new.dtype))
        # The flags tell which gradients exist. Small tensors are averaged exactly alongside.
        used, *means = r.comm.allreduce([flags, *P, *uncompressed])
        P = _orthonormalize(means[: len(M)], on_device=r.on_device)
        exact_means = iter(means[len(M) :])
        # The next Q. It is computed as (Pᵀ M)ᵀ, which reads M in memory order.
        right = r.comm.allreduce([(p.T @ m).T for m, p in zip(M, P, strict=True)]) if M else []
        factors = iter(zip(P, right, strict=True))
        gradients = []
        for i, (p, e) in enumerate(zip(trained, error.views, strict=True)):
            gradients.append(g := r.flat_gradient(i))
            if self._fits(p):
                _approximate(view_like(g, p), view_like(e, p), *next(factors))
            else:
                g.copy_(next(exact_means))
        r.set_gradients(gradients, used)
        # The optimizer skips a parameter that no rank has used, so none of its error has arrived.
        for p, old, new in zip(trained, s.error.views, error.views, strict=True):
            if p.grad is None:
                new.copy_(old)
        if r.on_device:  # a test for zero columns would wait for the GPU
            pairs = zip(right, r.pipeline.constants["first Q"], strict=True)
            return s.replace(error=error, right=[q.where(q.any(0), first) for q, first in pairs])
        return s.replace(error=error, right=[self._reinitialize_zeros(q) for q in right])

    def step(self, r: Replica, s: _PowerState) -> _PowerState:
        """Descend along the mean gradient."""
        r.descend()
        return s

    def restored(self, r: Replica, saved: dict[str, Any]) -> _PowerState:
        """Return the saved state; checkpoint format 1 has no warm-up."""
        right = [q.to(r.trained[0].device) for q in saved["right"]]
        return _PowerState(**{"since": 0, **saved, "right": right})

    def _fits(self, p: torch.nn.Parameter) -> bool:
        """Return whether the factors of a parameter are smaller than itself."""
        if p.dim() < 2 or not p.numel():
            return False
        rows = len(p)
        columns = p.numel() // len(p)
        return min(self.rank, rows, columns) * (rows + columns) < p.numel()

    def _first(self, p: torch.nn.Parameter) -> torch.Tensor:
        """Return the initial Q of a parameter, shape (columns, rank)."""
        columns = p.numel() // len(p)
        dtype = torch.promote_types(p.dtype, torch.float32)
        return self._draw_q(columns, min(self.rank, len(p), columns)).to(p.device, dtype)

    def _draw_q(self, columns: int, rank: int) -> torch.Tensor:
        if self.start is None:
            return torch.from_numpy(np.random.default_rng(0).standard_normal((columns, rank)))
        return torch.as_tensor(np.asarray(self.start(columns, rank), np.float64))

    def _reinitialize_zeros(self, q: torch.Tensor) -> torch.Tensor:
        """Return Q with its zero columns reinitialized, since they would stay zero."""
        useful = q.ne(0).any(0)
        if q.is_meta or bool(useful.all()):
            return q
        return torch.where(useful, q, self._draw_q(*q.shape).to(q) / math.sqrt(len(q)))


def _approximate(g: torch.Tensor, M: torch.Tensor, P: torch.Tensor, Q: torch.Tensor) -> None:
    """Write P Qᵀ to g and subtract it from M, a cache-sized block of rows at a time.

    ``g`` and ``M`` have the shape of the parameter. What remains in ``M`` is the next error.
    """
    rows = max(1, PIECE // len(Q)) if g.is_cpu else len(g)
    for g_rows, M_rows, P_rows in zip(
        *(torch.split(matrix, rows) for matrix in (g, M, P)), strict=True
    ):
        # Multiply directly into the gradient if its layout and dtype allow that.
        if g_rows.is_contiguous() and g_rows.dtype == P_rows.dtype:
            mean = torch.mm(P_rows, Q.T, out=g_rows.view(len(g_rows), -1)).view(g_rows.shape)
        else:
            g_rows.copy_(mean := (P_rows @ Q.T).view(g_rows.shape))
        M_rows.sub_(mean)


def _orthonormalize(P: list[torch.Tensor], *, on_device: bool) -> list[torch.Tensor]:
    """Return orthonormal columns with the span of each matrix; a GPU takes equal shapes at once."""
    if not on_device or any(p.is_cpu for p in P):
        return [_orthonormal(p) for p in P]
    results: dict[int, torch.Tensor] = {}
    for group in group_tensors(P, {i: (p.shape, p.dtype) for i, p in enumerate(P)}, sys.maxsize):
        results.update(zip(group, _gram_schmidt(torch.stack([P[i] for i in group])), strict=True))
    return [results[i] for i in range(len(P))]


def _gram_schmidt(P: torch.Tensor) -> torch.Tensor:
    """Apply :func:`orthonormal` to a batch of matrices, without a branch on their values."""
    rows = P.mT.double().contiguous()
    rows /= rows.abs().amax(2, keepdim=True).clamp_(min=sys.float_info.min)
    least = 32 * torch.finfo(P.dtype).eps * torch.linalg.vector_norm(rows, dim=2, keepdim=True)
    for k in range(P.shape[2]):
        row = rows[:, k : k + 1]
        for _ in range(2 if k else 0):
            row -= row @ rows[:, :k].mT @ rows[:, :k]
        norm = torch.linalg.vector_norm(row, dim=2, keepdim=True)
        row *= norm.reciprocal().masked_fill_(norm <= least[:, k : k + 1], 0.0)
    return rows.to(P.dtype).mT


def _orthonormal(p: torch.Tensor) -> torch.Tensor:
    """Return orthonormal columns with the same span."""
    if p.is_meta:
        return p
    return torch.from_numpy(orthonormal(p.cpu().numpy())).to(p)
