"""Base class of strategies that freeze Adam's variance, and then compress its momentum."""

from __future__ import annotations

import abc
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import ClassVar

import numpy as np
import torch

from dectool._training._torch_compat import foreach
from dectool._utils._checks import check_flag, check_int
from dectool._utils._fields import OPTIONAL
from dectool.algorithms import State
from dectool.communicator import Communicator
from dectool.communicator.arrays._buckets import Buckets
from dectool.optim._params._chunks import group_tensors, in_parts, pieces
from dectool.optim._pipeline._speculation import Speculation, StepExchange
from dectool.optim._replica import Replica
from dectool.optim._strategy import NEEDS_ALL_RANKS, Strategy
from dectool.optim.strategies._options import check_options


class AdamState(State):
    """Adam's moments, and the number of steps in which each parameter had a gradient."""

    m: Buckets
    v: Buckets
    steps: list[int]
    error: Buckets  # this and the next only with error feedback
    server_error: list[torch.Tensor]


@dataclass(frozen=True)
class FrozenAdam(Strategy[AdamState]):
    """AdamW on the exact mean gradient for ``warmup`` steps of each tensor, then with v frozen."""

    warmup: int = 100
    # It may change when a run resumes.
    overlap: bool = field(default=True, repr=False, kw_only=True, metadata=OPTIONAL)

    _spans_per_bucket: ClassVar[int] = 1  # the size of its buckets, in those of a replica
    _revision: ClassVar[int] = 2  # a part of the keys of stored runs, so it never changes
    tolerance = NEEDS_ALL_RANKS
    """It needs every rank."""

    def __post_init__(self) -> None:
        """Validate the arguments."""
        check_int(f"{self.name}: warmup", self.warmup, 1)
        check_flag(f"{self.name}: overlap", self.overlap)

    def check(self, optimizer: torch.optim.Optimizer) -> None:
        """Raise unless the optimizer is AdamW without further options."""
        used = ("lr", "betas", "eps", "weight_decay")
        check_options(self.name, optimizer, torch.optim.AdamW, used)

    def replica_group(self, r: Replica) -> Communicator:
        """Return all ranks, which apply the same update."""
        return r.comm

    def step(self, r: Replica, s: AdamState) -> AdamState:
        """Update the moments of all tensors that have a gradient on any rank, and descend.

        A tensor in its warm-up gets m and v from the exact mean gradient. After it, v is frozen and
        m is averaged with compression. Both cases end with AdamW's update of x.
        """
        flags = [p.grad is not None for p in r.trained]
        exchange = None
        is_stale = True
        if (speculation := r.pipeline.speculation) is not None:
            exchange, is_stale = speculation.finish(s)
        # Also where the backend cannot overlap, so that its traffic is that of the simulator.
        if may_overlap := self._may_overlap(r, s):
            flags.append(is_stale)
        # Advance a simulated clock by the time of the forward and backward pass.
        r.compute()
        flags = r.comm.allreduce(np.array(flags, np.uint8), "max").tolist()
        were_final = may_overlap and not flags.pop()
        active = [i for i, p in enumerate(r.trained) if flags[i] and p.numel()]
        if warming_up := [i for i in active if s.steps[i] < self.warmup]:
            self._exact_moments(r, s, warming_up)
        if frozen := [i for i in active if s.steps[i] >= self.warmup]:
            if exchange is None or not were_final:
                exchange = self._plan_mean(r, s, frozen, early=False)
                exchange.read(frozen)
                exchange.wait()
            exchange.commit()
        # Meta tensors, in a dry run, have no values to update.
        if not r.trained[0].is_meta:
            self._descend(r, s, active)
        # x was written through flat views, which autograd does not notice by itself.
        r.changed()
        s = s.replace(steps=[k + flag for k, flag in zip(s.steps, flags, strict=True)])
        self._prepare_overlap(r, s, sends=were_final)
        return s

    def _may_overlap(self, r: Replica, s: AdamState) -> bool:
        """Return whether the step from a state may send during its backward pass."""
        return (
            self.overlap
            and r.sync == "backward"
            and r.comm is r.pipeline.comm
            and r.comm.size > 1
            and len(r.spans) > self._spans_per_bucket * len(r.x)
            and not r.comm._operations.survives
            and min(s.steps) >= self.warmup
        )

    def _prepare_overlap(self, r: Replica, s: AdamState, *, sends: bool) -> None:
        """Let the next backward pass watch the gradients, or with ``sends``, send the momentum."""
        r.pipeline.speculation = None
        if self._may_overlap(r, s) and r.concurrent:
            tensors = [i for i, p in enumerate(r.trained) if p.numel()]
            create = partial(self._plan_mean, r, s, tensors, early=True)
            r.pipeline.speculation = Speculation(
                r, s, partial(list_beta1, r), create if sends else None
            )

    def _descend(self, r: Replica, s: AdamState, tensors: list[int]) -> None:
        """Apply AdamW's update: on a CPU to cache-sized pieces, elsewhere to groups of tensors."""
        fields = r.x.views, s.m.views, s.v.views
        groups = r.groups
        is_cpu = r.trained[0].is_cpu
        keys = {i: (id(groups[i]), s.steps[i], r.trained[i].dtype) for i in tensors}
        for indices in group_tensors(r.trained, keys, 0 if is_cpu else 2 * r.auto_bytes):
            i = indices[0]
            lr, eps, decay = (float(groups[i][name]) for name in ("lr", "eps", "weight_decay"))
            c1, c2 = self._bias_corrections(groups[i]["betas"], s.steps[i] + 1)
            # The bias correction c2 of v is moved into ε and the step size. The lower bound avoids
            # 0 / 0 where v is zero.
            eps = max(eps * c2**0.5, torch.finfo(fields[2][i].dtype).tiny)
            batches = [[[views[k] for k in indices] for views in fields]]
            if is_cpu:
                batches = [[[x], [m], [v]] for x, m, v in pieces(*(views[i] for views in fields))]
            for x, m, v in batches:
                # Where v is zero, the warm-up had no gradient. Drop m there, even that of later
                # gradients: divided by ε alone, it or its compression noise would be huge.
                if s.steps[i] >= self.warmup:
                    foreach.mul_(m, foreach.sign(v))
                if decay:
                    _scale(x, 1 - lr * decay)
                root = foreach.sqrt(v)
                foreach.add_(root, eps)
                foreach.addcdiv_(x, m, root, -lr * c2**0.5 / c1)

    def _exact_moments(self, r: Replica, s: AdamState, tensors: list[int]) -> None:
        """Update Adam's m and v with the exact mean gradient; ``tensors`` indexes ``r.trained``."""
        m = s.m.views
        v = s.v.views
        groups = r.groups
        # Reduce a few tensors at a time, which bounds the temporary memory.
        parts = in_parts([r.flat_gradient(i) for i in tensors])
        means = (mean for part in parts for mean in r.comm.allreduce(part))
        for i, mean in zip(tensors, means, strict=True):
            if mean.is_meta:
                continue
            g = mean.to(m[i].dtype)
            b1, b2 = map(float, groups[i]["betas"])
            m[i].mul_(b1).add_(g, alpha=1 - b1)
            v[i].mul_(b2).addcmul_(g, g, value=1 - b2)

    @abc.abstractmethod
    def _plan_mean(
        self, r: Replica, s: AdamState, tensors: list[int], *, early: bool
    ) -> StepExchange:
        """Return the exchange that replaces m by the compressed mean of β₁ m + (1 - β₁) g.

        ``tensors`` indexes ``r.trained``. If the exchange is ``early``, it runs during the backward
        pass, and changes the state only when it is committed.
        """

    @abc.abstractmethod
    def _bias_corrections(self, betas: tuple[float, float], t: int) -> tuple[float, float]:
        """Return the divisors of m and v in step t of a tensor."""


def list_beta1(r: Replica) -> list[float]:
    """Return β₁ of each trained parameter."""
    return [float(group["betas"][0]) for group in r.groups]


def group_by_beta1(
    r: Replica, beta1: Sequence[float], tensors: Sequence[int]
) -> Iterator[tuple[float, list[int]]]:
    """Yield β₁ with tensors to update together; meta tensors have no values to update."""
    if not r.trained[0].is_meta:
        # One tensor at a time stays in a CPU's cache, and needs few zeros for missing gradients.
        is_fused = not r.trained[0].is_cpu and all(r.trained[i].grad is not None for i in tensors)
        keys = {i: (beta1[i], r.trained[i].dtype) for i in tensors}
        for group in group_tensors(r.trained, keys, sys.maxsize if is_fused else 0):
            yield beta1[group[0]], group


def _scale(tensors: list[torch.Tensor], factor: float) -> None:
    if tensors[0].element_size() >= 4:
        foreach.mul_(tensors, factor)
    else:  # the operator for lists may round the factor to half precision
        for tensor in tensors:
            tensor.mul_(factor)
