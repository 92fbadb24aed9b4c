"""Quasi-global momentum."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, final

import torch

from dectool._utils._checks import check_real
from dectool.algorithms import Needs, State
from dectool.communicator.arrays._buckets import Buckets
from dectool.optim._replica import Replica
from dectool.optim._strategy import Kinds, Strategy
from dectool.optim._traits import GOSSIP, Traits
from dectool.optim.strategies._options import check_options, read_lr


class _MomentumState(State):
    m: Buckets


@final
@dataclass(frozen=True)
class QuasiGlobalMomentum(Strategy[_MomentumState]):
    r"""Nesterov momentum estimated from successive averaged models (QG-DSGDm-N).

    .. math:: x^{k+1} = W \big(x^k - \eta (g + \mu (\mu m^k + g))\big), \qquad
       m^{k+1} = \mu m^k + (1 - \mu) \frac{x^k - x^{k+1}}{\eta}

    with :math:`g = \nabla f(x^k) + \lambda x^k`. The strategy applies the update itself: wrap
    ``SGD(lr=η, weight_decay=λ)``. A parameter without a gradient is only averaged, and m is kept
    while η is 0. Each rank sends one model per neighbor and step.

    This is the Nesterov form of the authors' code; :class:`dectool.algorithms.QuasiGlobalMomentum`
    is the heavy-ball form. Their code updates m with a separate factor of 0.1 in place of 1 - μ, so
    the two agree at the default μ = 0.9 only.

    Args:
        momentum: μ, in [0, 1).

    References:
        T. Lin, S. P. Karimireddy, S. U. Stich & M. Jaggi, Quasi-global momentum: accelerating
        decentralized deep learning on heterogeneous data, ICML 2021.
    """

    momentum: float = 0.9

    needs: ClassVar[Needs] = Needs("doubly stochastic")
    kinds: ClassVar[Kinds] = {"m": "local"}
    traits = Traits(GOSSIP, shards="elements")

    def __post_init__(self) -> None:
        """Check the momentum."""
        check_real(f"{self.name}: momentum", self.momentum, least=0, below=1)

    def check(self, optimizer: torch.optim.Optimizer) -> None:
        """Raise unless the optimizer is plain SGD."""
        check_options(self.name, optimizer, torch.optim.SGD, ("lr", "weight_decay"))

    def init(self, r: Replica) -> _MomentumState:
        """Begin with zero momentum."""
        return _MomentumState(m=r.zeros())

    def step(self, r: Replica, s: _MomentumState) -> _MomentumState:
        """Descend along gradient and momentum, average, and update the momentum."""
        r.compute()
        mu = self.momentum
        groups = r.groups
        before = r.x.copy()
        for i, (x, m, group) in enumerate(zip(r.x.views, s.m.views, groups, strict=True)):
            if r.trained[i].grad is not None:
                # Entry 0 of the gradient message holds flags, so parameter i is entry i + 1.
                r.copy_gradient(i + 1, g := torch.empty_like(m))
                g.add_(x, alpha=group["weight_decay"])
                # x ← x - η (g + μ (μ m + g)), expanded.
                x.sub_(g.mul_(1 + mu).add_(m, alpha=mu * mu), alpha=read_lr(group))
        # Average x with the neighbors.
        r.mix()
        for old, x, m, group in zip(before.views, r.x.views, s.m.views, groups, strict=True):
            # m follows the model's whole change divided by η, and is kept while η is 0.
            if lr := read_lr(group):
                m.mul_(mu).add_(old.to(m.dtype).sub_(x).div_(lr), alpha=1 - mu)
        return s
