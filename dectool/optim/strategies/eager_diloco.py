"""DiLoCo whose outer step does not wait for the others."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar, final

import torch

from dectool.optim._params._chunks import by_pieces
from dectool.optim._replica import Replica
from dectool.optim._strategy import Kinds, OuterState, PendingAllReduce, change, nesterov
from dectool.optim._traits import RARE, Traits
from dectool.optim.strategies._base import OuterSteps


class _EagerState(OuterState):
    flight: PendingAllReduce | None


@final
@dataclass(frozen=True)
class EagerDiLoCo(OuterSteps[_EagerState]):
    r"""DiLoCo with eager updates: other ranks' pseudo-gradients are applied one round late.

    .. math:: d_i^t = x_i^0 - x_i^H, \qquad
       e_i^t = \tfrac1n d_i^t + \tfrac1n \sum_{j \ne i} d_j^{t-1}, \qquad
       m_i \leftarrow \mu m_i + e_i^t, \qquad
       x_i^0 \leftarrow x_i^0 - \gamma (e_i^t + \mu m_i)

    Communication overlaps with the whole next round, so no rank waits if it finishes within that
    round. The topology is not used. Each rank sends 2(n-1)/n models per round.

    Args:
        every: Local steps H per round.
        lr: Outer learning rate γ.
        momentum: Outer momentum μ.

    References:
        S. Kale, A. Douillard & Y. Donchev, Eager updates for overlapped communication and
        computation in DiLoCo, 2025, arXiv:2502.12996.
    """

    every: int = 500

    kinds: ClassVar[Kinds] = {"start": "anchor", "m": "shared", "flight": "local"}
    traits = Traits(RARE, tile=1, shards="elements")

    def init(self, r: Replica) -> _EagerState:
        """Begin a round at x, with zero momentum and nothing in flight."""
        return _EagerState(start=r.snapshot(), m=r.zeros(), flight=None)

    def outer(self, r: Replica, s: _EagerState) -> _EagerState:
        """Take the outer step, and send the pseudo-gradient.

        The step uses the mean of the previous round's pseudo-gradients, in which this rank's term
        is replaced by its new one, d. The all-reduce of d then runs during the next round.
        """
        d = change(s.start, r.position(s.start))
        # e is that mean and `last` this rank's term in it; both are zero in the first round.
        e, last = (r.zeros(), r.zeros()) if s.flight is None else (s.flight.wait(), s.flight.value)
        # The number of ranks in that mean, which is lower after a failure.
        n = r.comm.size if s.flight is None else s.flight.count

        def exchange(e: torch.Tensor, last: torch.Tensor, d: torch.Tensor) -> None:
            e.sub_(last / n).add_(d / n)
            last.copy_(d)

        by_pieces(exchange, e, last, d)
        nesterov(s.start, e, s.m, self.lr, self.momentum)
        r.x = s.start
        # `last` now holds d, and the memory of e is reused for the next mean.
        return s.replace(flight=PendingAllReduce(r, last, e))

    def restored(self, r: Replica, saved: dict[str, Any]) -> _EagerState:
        """Resend the pseudo-gradient that was in flight."""
        last = saved["flight"]
        flight = None if last is None else PendingAllReduce(r, last, r.zeros())
        return _EagerState(**{**saved, "flight": flight})
