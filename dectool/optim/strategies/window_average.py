"""Asynchronous averaging through one-sided windows."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, final

from dectool.algorithms import Needs, State
from dectool.communicator import Window
from dectool.communicator.arrays._devices import brief_work
from dectool.optim._replica import Replica
from dectool.optim._strategy import NEEDS_ALL_AT_START, Kinds, Strategy
from dectool.optim._traits import ASYNCHRONY, Traits


@final
@dataclass(frozen=True)
class WindowAverage(Strategy):
    r"""Adapt, then average with the newest models that the neighbors have sent.

    .. math:: x_i \leftarrow \mathrm{step}(x_i, \nabla f_i(x_i)), \qquad
       x_i \leftarrow W_{ii} x_i + \sum_j W_{ij} \hat x_j

    where :math:`\hat x_j` is the newest model received from j, however stale, so stragglers delay
    no other rank. :class:`ATC` (adapt-then-combine) is the synchronous form. Each rank sends one
    model per neighbor and step.

    References:
        B. Ying, K. Yuan, H. Hu, Y. Chen & W. Yin, BlueFog: Make decentralized algorithms practical
        for optimization and deep learning, 2021, arXiv:2111.04287.
    """

    needs: ClassVar[Needs] = Needs("doubly stochastic", time_varying=False)
    kinds: ClassVar[Kinds] = {}
    traits = Traits(
        ASYNCHRONY,
        own_pace=True,
        tile=1,
        needs_whole="the shards of a worker would average with models of different steps, "
        "whichever have arrived; use ATC",
    )
    tolerance = NEEDS_ALL_AT_START
    """All neighbors open the window together."""

    def init(self, r: Replica) -> State:
        """Open the window."""
        r.comm.window(r.x.flats, self.name)
        return State()

    def step(self, r: Replica, s: State) -> State:
        """Descend, send x, and average with the models received so far."""
        r.descend()
        window = r.comm.windows[self.name]
        with brief_work():
            # One-sided: write x to the neighbors' windows, without waiting for them.
            window.iput(r.x.flats)
            r.x = r.x.of(window._update_into(r.x.flats, *_find_weights(r, window)))
        return s


def _find_weights(r: Replica, window: Window) -> tuple[float | None, dict[int, float] | None]:
    """Return this rank's weight and those of its neighbors; ``None`` for the topology's."""
    weights = dict(zip(*window.topology.row(r.comm.rank), strict=True))
    gone = sorted(weights.keys() & r.comm.gone)
    if not gone:
        return None, None
    # The last model of a crashed neighbor would hold the others back forever, so its weight goes to
    # this rank's own model.
    self_weight = sum(weights.pop(j, 0.0) for j in (r.comm.rank, *gone))
    return self_weight, weights
