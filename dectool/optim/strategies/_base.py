"""Base classes of strategies: gossip, outer steps, and Adam with a frozen variance."""

from __future__ import annotations

import abc
import warnings
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import torch

from dectool._utils._checks import check_int, check_real
from dectool.algorithms import Needs, State
from dectool.communicator import Communicator
from dectool.communicator.arrays._buckets import Buckets
from dectool.compression import Compressor
from dectool.optim._params._pieces import in_parts, pieces
from dectool.optim._pipeline._exchange import Exchange
from dectool.optim._pipeline._gossip import (
    REPLICAS,
    CompressedAverage,
    NeighborAverage,
    init_replicas,
    restore_replicas,
)
from dectool.optim._replica import Replica
from dectool.optim._strategy import (
    NEEDS_ALL_MESSAGES,
    NEEDS_ALL_RANKS,
    Kinds,
    Periodic,
    S,
    Strategy,
    Tolerance,
)
from dectool.optim._traits import GOSSIP, Traits, shards_under
from dectool.optim.strategies._options import as_compressor, check_options, resolved


@dataclass(frozen=True)
class GossipStrategy(Strategy[State]):
    """A strategy whose ranks average their models, or compressed differences of them."""

    compressor: Compressor | str | None = None

    needs: ClassVar[Needs] = Needs("doubly stochastic")
    kinds: ClassVar[Kinds] = REPLICAS

    def __post_init__(self) -> None:
        """Look up the compressor."""
        object.__setattr__(self, "compressor", as_compressor(self.name, self.compressor))

    @property
    def traits(self) -> Traits:
        """Ranks gossip."""
        return Traits(GOSSIP, tile=1, shards=shards_under(self.compressor))

    @property
    def tolerance(self) -> Tolerance:
        """A compressed difference has no substitute."""
        return Tolerance() if self.compressor is None else NEEDS_ALL_MESSAGES

    @property
    def capturable(self) -> bool:
        """True; a compressor that runs on the host raises when it is called."""
        return not self.defers

    def init(self, r: Replica) -> State:
        """Return zero estimates of the models, from which compressed differences are taken.

        There is no state without a compressor, or on a schedule, whose neighbors change. Whole
        models are then compressed, so the compressor must be accurate.
        """
        if self.compressor is not None and r._schedule is None:
            return init_replicas(r)
        check_accurate(self.name, resolved(self.compressor))
        return State()

    def restored(self, r: Replica, saved: dict[str, Any]) -> State:
        """Return the saved replicas."""
        return restore_replicas(r, saved)

    def _exchange(self, r: Replica, s: State, *, later: bool) -> Exchange:
        if self.compressor is None:
            return NeighborAverage(r, r.comm.topology, later=later)
        return CompressedAverage(r, r.comm.topology, resolved(self.compressor), s, later=later)


def check_accurate(who: str, compressor: Compressor | None) -> None:
    """Warn if a compressor is too coarse for whole models, whose consensus its error limits.

    The relative error is measured on a fixed Gaussian vector, and may be up to 20%. ``who`` names
    the strategy in the warning.
    """
    if compressor is None:
        return
    rng = np.random.default_rng(0)
    x = rng.standard_normal(1 << 14, np.float32)
    error = np.linalg.norm(compressor.decompress(compressor.compress(x, rng)) - x)
    if (relative := float(error / np.linalg.norm(x))) > 0.2:
        warnings.warn(
            f"{who} compresses whole models here, and the error of {compressor.name} is "
            f"{relative:.0%}, so the replicas will not agree; use 'minmax8' or a cast, or CHOCO on "
            "a fixed topology",
            RuntimeWarning,
            stacklevel=1,
        )


@dataclass(frozen=True)
class OuterSteps(Periodic[S]):
    """Rounds of local steps, after which an outer step moves the model that started the round."""

    lr: float = 0.7
    momentum: float = 0.9

    def __post_init__(self) -> None:
        """Check the parameters."""
        super().__post_init__()
        check_real(f"{self.name}: lr", self.lr, above=0)
        check_real(f"{self.name}: momentum", self.momentum, least=0, below=1)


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

    tolerance = NEEDS_ALL_RANKS
    """It needs every rank."""

    def __post_init__(self) -> None:
        """Check the warm-up."""
        check_int(f"{self.name}: warmup", self.warmup, 1)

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
        # Advance a simulated clock by the time of the forward and backward pass.
        r.compute()
        has_gradient = r.comm.allreduce(
            np.array([p.grad is not None for p in r.trained], np.uint8), "max"
        )
        active = [i for i, p in enumerate(r.trained) if has_gradient[i] and p.numel()]
        if warming_up := [i for i in active if s.steps[i] < self.warmup]:
            self._exact_moments(r, s, warming_up)
        frozen = {i for i in active if s.steps[i] >= self.warmup}
        if frozen:
            self._average_momentum(r, s, sorted(frozen))
        xs = r.x.views
        ms = s.m.views
        vs = s.v.views
        groups = r.groups
        # Meta tensors, in a dry run, have no values to update.
        for i in () if r.trained[0].is_meta else active:
            lr, eps, decay = (float(groups[i][name]) for name in ("lr", "eps", "weight_decay"))
            c1, c2 = self._bias_corrections(groups[i]["betas"], s.steps[i] + 1)
            # The bias correction c2 of v is moved into ε and the step size. The lower bound avoids
            # 0 / 0 where v is zero.
            eps = max(eps * c2**0.5, torch.finfo(vs[i].dtype).tiny)
            for x, m, v in pieces(xs[i], ms[i], vs[i]):
                # Where v is zero, the warm-up had no gradient. Drop m there, even that of later
                # gradients: divided by ε alone, it or its compression noise would be huge.
                if i in frozen:
                    m.mul_(v.sign())
                if decay:
                    x.mul_(1 - lr * decay)
                x.addcdiv_(m, v.sqrt().add_(eps), value=-lr * c2**0.5 / c1)
        # x was written through flat views, which autograd does not notice by itself.
        r.changed()
        return s.replace(
            steps=[k + int(flag) for k, flag in zip(s.steps, has_gradient, strict=True)]
        )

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
    def _average_momentum(self, r: Replica, s: AdamState, tensors: list[int]) -> None:
        """Replace m by the compressed mean of β₁ m + (1 - β₁) g, at the indices ``tensors``."""

    @abc.abstractmethod
    def _bias_corrections(self, betas: tuple[float, float], t: int) -> tuple[float, float]:
        """Return the divisors of m and v in step t of a tensor."""
