"""SlowMo: momentum over whole rounds."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, final

from dectool._utils._aliases import aliases
from dectool._utils._checks import check_real
from dectool.communicator.arrays._buckets import Buckets
from dectool.optim._pipeline._mean import average
from dectool.optim._replica import Replica
from dectool.optim._strategy import Kinds, Periodic, RoundState, change
from dectool.optim._traits import RARE, Traits
from dectool.optim.strategies._options import read_lr


class _SlowMoState(RoundState):
    u: Buckets  # the slow momentum


@final
@aliases(outer_lr="lr", period="every", beta="momentum", slow_lr="lr")
@dataclass(frozen=True)
class SlowMo(Periodic[_SlowMoState]):
    r"""SlowMo: slow (outer) momentum over rounds of H local steps.

    From the start :math:`x_0` of a round, H steps lead to the exact mean :math:`\bar x`. Then

    .. math:: u \leftarrow \beta u + \frac{x_0 - \bar x}{\eta}, \qquad
       x_0 \leftarrow x_0 - \alpha \eta u

    where η is the optimizer's current learning rate. With SGD this is
    :class:`dectool.algorithms.SlowMo`. The topology is not used. Each rank sends 2(n-1)/n models
    per round.

    ``outer_lr`` is an alias of ``lr``. The algorithm's names ``period``, ``beta`` and ``slow_lr``
    are accepted too.

    Args:
        every: Local steps H per round.
        momentum: Slow momentum β, in [0, 1); the authors found 0.2 best for 4 nodes, 0.5 for 8 and
            0.6 for 16.
        lr: Outer learning rate α, positive.

    References:
        J. Wang, V. Tantia, N. Ballas & M. Rabbat, SlowMo: improving communication-efficient
        distributed SGD with slow momentum, ICLR 2020.
    """

    momentum: float = 0.5
    lr: float = 1.0

    common: ClassVar[tuple[str, ...]] = ("start", "u")
    kinds: ClassVar[Kinds] = {"start": "anchor", "u": "shared"}
    traits = Traits(RARE, settles=True, tile=1, shards="elements")

    def __post_init__(self) -> None:
        """Validate the arguments."""
        super().__post_init__()
        check_real(f"{self.name}: momentum", self.momentum, least=0, below=1)
        check_real(f"{self.name}: lr", self.lr, above=0)

    def init(self, r: Replica) -> _SlowMoState:
        """Begin a round at x, with zero momentum."""
        return _SlowMoState(start=r.snapshot(), u=r.zeros())

    def outer(self, r: Replica, s: _SlowMoState) -> _SlowMoState:
        """Average over all ranks, and move along the slow momentum."""
        x = r.position(s.start)
        average(r, x)
        views = zip(s.start.views, change(s.start, x).views, s.u.views, r.groups, strict=True)
        for start, d, u, group in views:
            eta = read_lr(group)
            # With d = x₀ - x̄, subtract α η (β u + d / η). It is expanded to avoid the division, so
            # that a round that ends at η = 0 keeps its progress.
            start.sub_(u, alpha=self.lr * self.momentum * eta).sub_(d, alpha=self.lr)
            u.mul_(self.momentum).add_(d, alpha=1 / eta if eta else 0.0)
        r.x = s.start
        return s
