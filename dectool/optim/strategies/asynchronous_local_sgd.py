"""Local SGD in which each rank ends its rounds independently."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import ClassVar, final

import torch

from dectool._utils._checks import check_real
from dectool._utils._fields import OPTIONAL, format_call
from dectool.communicator.arrays._devices import brief_work
from dectool.compression import Compressor
from dectool.optim._params._chunks import by_pieces
from dectool.optim._replica import Replica
from dectool.optim._strategy import NEEDS_ALL_AT_START, Kinds, Periodic, RoundState
from dectool.optim._traits import ASYNCHRONY, Traits
from dectool.optim.strategies._options import as_compressor
from dectool.optim.strategies._window_updates import add_update, clear_padding, open_sum


@final
@dataclass(frozen=True)
class AsynchronousLocalSGD(Periodic[RoundState]):
    r"""Asynchronous local SGD: each rank applies its pseudo-gradient to a global model when ready.

    .. math:: x \leftarrow x - \gamma \frac{\sqrt n}n (x_i^0 - x_i^H), \qquad x_i^0 \leftarrow x

    where :math:`x_i^0` is the global model from which rank i began its H steps. Rank 0 holds x in a
    window; updates are atomic, and no rank waits for another's round. The topology is not used.
    Each rank sends and receives one model per round.

    The global model is lost with rank 0, so the strategy warns if that rank may fail.

    Args:
        every: Local steps H per round.
        lr: Outer learning rate γ.
        compressor: A contractive compressor for the pseudo-gradients, such as ``"minmax8"``,
            ``"sign"`` or ``"topk:0.01"``, with error feedback. The global model is read
            uncompressed.

    References:
        B. Liu et al., Asynchronous local-SGD training for language modeling, 2024,
        arXiv:2401.09135.
    """

    lr: float = 0.7
    compressor: Compressor | str | None = field(default=None, metadata=OPTIONAL)

    kinds: ClassVar[Kinds] = {"start": "anchor", "error": "local"}
    traits = Traits(
        ASYNCHRONY,
        uses_topology=False,
        own_pace=True,
        tile=1,
        needs_whole="each shard would apply the workers' updates in another order, so a worker "
        "would hold parts of different global models; use DiLoCo or EagerDiLoCo",
    )
    tolerance = NEEDS_ALL_AT_START._replace(needs_rank_0=True)
    """Rank 0 holds the global model, in a window that all ranks open together."""

    def __post_init__(self) -> None:
        """Validate the arguments."""
        super().__post_init__()
        check_real(f"{self.name}: lr", self.lr, above=0)
        object.__setattr__(self, "compressor", as_compressor(self.name, self.compressor))

    __repr__ = format_call

    @property
    def round_length(self) -> None:
        """``None``: ranks end their rounds at different times."""

    def init(self, r: Replica) -> RoundState:
        """Open the window of the global model, and begin a round there."""
        s = RoundState(start=r.snapshot())
        return open_sum(r, s, s.start, self.name, self.compressor)

    def outer(self, r: Replica, s: RoundState) -> RoundState:
        """Apply this round's pseudo-gradient, and start the next round from the global model."""
        window = r.comm.windows[self.name]
        scale = self.lr / math.sqrt(r.comm.size)
        # Turn `start` into the update -γ (x⁰ - x) / √n, and add it to the global model on rank 0.
        by_pieces(lambda start, x: start.sub_(x).mul_(-scale), s.start, r.x)
        with brief_work():
            s = add_update(r, s, window, s.start)
            # Read the global model into the same memory, and load it.
            if (model := window._read_into(s.start.flats, 0)) is not None:  # if rank 0 answers
                r.x = clear_padding(window, s.start.of(model))
        # The next round starts at the model, which is still the local one if rank 0 is unavailable.
        by_pieces(torch.Tensor.copy_, s.start, r.x)
        return s
