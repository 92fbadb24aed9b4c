"""PowerSGD: low-rank gradient compression."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, ClassVar, final

import numpy as np
import torch

from dectool._training._torch_compat import copy_all
from dectool._utils._checks import check_int
from dectool.algorithms import State
from dectool.communicator.arrays._buckets import Buckets
from dectool.optim._params._chunks import group_tensors
from dectool.optim._replica import Replica
from dectool.optim._strategy import NEEDS_ALL_RANKS, Kinds, Strategy
from dectool.optim._traits import COMPRESSED, Traits
from dectool.optim.strategies._low_rank import Matrices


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
        initial_q = {
            i: self._initial_q(p) for i, p in enumerate(r.trained) if self._is_compressible(p)
        }
        by_buffer = [{i: initial_q[i] for i in bucket.indices if i in initial_q} for bucket in r.x]
        r.pipeline.constants[Matrices] = [
            Matrices(r.trained, r.x, buffer, Q) for buffer, Q in enumerate(by_buffer) if Q
        ]
        return _PowerState(error=r.zeros(), right=list(initial_q.values()), since=r.k)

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
        groups: list[Matrices] = r.pipeline.constants[Matrices]  # one for each dtype
        compressed = sorted(i for group in groups for i in group.indices)
        right = dict(zip(compressed, s.right, strict=True))
        flags = r.has_gradients()
        gradients = [r._dense_gradient(i) for i in range(len(r.trained))]
        small = _group_by_dtype([g for i, g in enumerate(gradients) if i not in right])
        # M = error + gradient is built in the new error's memory; P Qᵀ is subtracted there below.
        error = r.scratch()
        copy_all(error.flats, s.error.flats)
        M = [group.add(error, gradients) for group in groups]
        P = [group.multiply(m, right) for group, m in zip(groups, M, strict=True)]
        # The flags tell which gradients exist. Small tensors are averaged exactly alongside.
        used, *means = r.comm.allreduce([flags, *P, *map(_join, small)])
        for parts, mean in zip(small, means[len(P) :], strict=True):
            _distribute(mean, parts)
        P = [group.orthonormalize(p) for group, p in zip(groups, means[: len(P)], strict=True)]
        Q = [group.multiply_transposed(m, p) for group, m, p in zip(groups, M, P, strict=True)]
        for group, p, q in zip(groups, P, r.comm.allreduce(Q) if Q else [], strict=True):
            group.approximate(error, gradients, p, q)
            right.update(group.next_factors(q))
        if any(p.grad is None for p in r.trained):
            r.set_gradients(gradients, used)
            # The optimizer skips a parameter that no rank has used, so its error is unchanged.
            for p, old, new in zip(r.trained, s.error.views, error.views, strict=True):
                if p.grad is None:
                    new.copy_(old)
        return s.replace(error=error, right=list(right.values()))

    def step(self, r: Replica, s: _PowerState) -> _PowerState:
        """Descend along the mean gradient."""
        r.descend()
        return s

    def restored(self, r: Replica, saved: dict[str, Any]) -> _PowerState:
        """Return the saved state; checkpoint format 1 has no warm-up."""
        right = [q.to(r.trained[0].device) for q in saved["right"]]
        return _PowerState(**{"since": 0, **saved, "right": right})

    def _is_compressible(self, p: torch.nn.Parameter) -> bool:
        """Return whether the factors of a parameter are smaller than itself."""
        if p.dim() < 2 or not p.numel():
            return False
        rows = len(p)
        columns = p.numel() // len(p)
        return min(self.rank, rows, columns) * (rows + columns) < p.numel()

    def _initial_q(self, p: torch.nn.Parameter) -> torch.Tensor:
        """Return the initial Q of a parameter, shape (columns, rank)."""
        columns = p.numel() // len(p)
        dtype = torch.promote_types(p.dtype, torch.float32)
        return self._draw_q(columns, min(self.rank, len(p), columns)).to(p.device, dtype)

    def _draw_q(self, columns: int, rank: int) -> torch.Tensor:
        if self.start is None:
            return torch.from_numpy(np.random.default_rng(0).standard_normal((columns, rank)))
        return torch.as_tensor(np.asarray(self.start(columns, rank), np.float64))


def _group_by_dtype(tensors: list[torch.Tensor]) -> list[list[torch.Tensor]]:
    keys = {i: x.dtype for i, x in enumerate(tensors)}
    return [[tensors[i] for i in group] for group in group_tensors(tensors, keys, sys.maxsize)]


def _join(tensors: list[torch.Tensor]) -> torch.Tensor:
    """Return tensors of one dtype as a vector in at least float32."""
    joined = torch.cat([x if x.dim() == 1 else x.flatten() for x in tensors])
    return joined.to(torch.promote_types(joined.dtype, torch.float32))


def _distribute(joined: torch.Tensor, tensors: list[torch.Tensor]) -> None:
    """Copy a vector to tensors; the inverse of :func:`_join`."""
    parts = joined.to(tensors[0].dtype).split_with_sizes([x.numel() for x in tensors])
    pairs = zip(parts, tensors, strict=True)
    copy_all(tensors, [part if x.dim() == 1 else part.view(x.shape) for part, x in pairs])
