"""Asynchronous averaging through one-sided windows."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar, final

from dectool._utils._fields import OPTIONAL, format_call
from dectool.algorithms import Needs, State
from dectool.algorithms.asynchronous._compression import FOR_MODELS
from dectool.communicator import Window
from dectool.communicator.arrays._devices import brief_work
from dectool.compression import Compressor
from dectool.optim._replica import Replica
from dectool.optim._strategy import NEEDS_ALL_AT_START, Kinds, Strategy
from dectool.optim._traits import ASYNCHRONY, Traits
from dectool.optim.strategies._options import as_compressor
from dectool.optim.strategies._window_updates import clear_padding


@final
@dataclass(frozen=True)
class WindowAverage(Strategy):
    r"""Adapt, then average with the newest models that the neighbors have sent.

    .. math:: x_i \leftarrow \mathrm{step}(x_i, \nabla f_i(x_i)), \qquad
       x_i \leftarrow W_{ii} x_i + \sum_j W_{ij} \hat x_j

    where :math:`\hat x_j` is the newest model received from j, however stale, so stragglers delay
    no other rank. :class:`ATC` (adapt-then-combine) is the synchronous form. Each rank sends one
    model per neighbor and step.

    The error of a compressor also moves parameters that have no gradient.

    Args:
        compressor: A compressor with a relative error below 10%, such as ``"minmax8"``.
            The average adds Σⱼ Wᵢⱼ (C(xⱼ) - C(xᵢ)) to xᵢ, so steps below the compressor's
            resolution are not lost. Ranks agree only up to that error.

    References:
        B. Ying, K. Yuan, H. Hu, Y. Chen & W. Yin, BlueFog: Make decentralized algorithms practical
        for optimization and deep learning, 2021, arXiv:2111.04287.
    """

    compressor: Compressor | str | None = field(default=None, metadata=OPTIONAL)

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

    def __post_init__(self) -> None:
        """Look up the compressor."""
        object.__setattr__(self, "compressor", as_compressor(self.name, self.compressor))

    __repr__ = format_call

    def init(self, r: Replica) -> State:
        """Open the window."""
        window = r.comm._open_window(r.x.flats, self.name, codec=self.compressor)
        FOR_MODELS.check(self.name, window)
        return State()

    def step(self, r: Replica, s: State) -> State:
        """Descend, send x, and average with the models received so far."""
        r.descend()
        window = r.comm.windows[self.name]
        with brief_work():
            # One-sided: write x to the neighbors' windows, without waiting for them.
            if self.compressor is None:
                window.iput(r.x.flats)
                r.x = r.x.of(window._update_into(r.x.flats, *_find_weights(r, window)))
            else:
                error = window._put_compressed(r.x.flats, r.k)
                self_weight, weights = _find_weights(r, window)
                window.update(self_weight=self_weight, src_weights=weights)
                r.x = clear_padding(window, r.x.of(window._add_value_to(error, 1.0)))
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
