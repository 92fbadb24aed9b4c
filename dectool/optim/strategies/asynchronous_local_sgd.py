"""Local SGD in which each rank ends its rounds independently."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar, final

import torch

from dectool import topology
from dectool._utils._checks import check_real
from dectool.communicator.arrays._devices import brief_work
from dectool.optim._params._pieces import by_pieces
from dectool.optim._replica import Replica
from dectool.optim._strategy import NEEDS_ALL_AT_START, Kinds, Periodic, RoundState
from dectool.optim._traits import ASYNCHRONY, Traits


@final
@dataclass(frozen=True)
class AsynchronousLocalSGD(Periodic[RoundState]):
    r"""Asynchronous local SGD: each rank applies its pseudo-gradient to a global model when ready.

    .. math:: x \leftarrow x - \gamma \frac{\sqrt n}n (x_i^0 - x_i^H), \qquad x_i^0 \leftarrow x

    where :math:`x_i^0` is the global model from which rank i began its H steps. Rank 0 holds x in a
    window; updates are atomic, and no rank waits for another's round. The topology is not used.
    Each rank sends and receives one model per round.

    Args:
        every: Local steps H per round.
        lr: Outer learning rate γ.

    References:
        B. Liu et al., Asynchronous local-SGD training for language modeling, 2024,
        arXiv:2401.09135.
    """

    lr: float = 0.7

    kinds: ClassVar[Kinds] = {"start": "anchor"}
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

    @property
    def round_length(self) -> None:
        """``None``: ranks end their rounds at different times."""

    def init(self, r: Replica) -> RoundState:
        """Open the window of the global model, and begin a round there."""
        r.comm.window(r.position().flats, self.name, topology.star(r.comm.size), zero_init=True)
        return RoundState(start=r.snapshot())

    def outer(self, r: Replica, s: RoundState) -> RoundState:
        """Apply this round's pseudo-gradient, and start the next round from the global model."""
        window = r.comm.windows[self.name]
        share = self.lr / math.sqrt(r.comm.size)
        # Turn `start` into the update -γ (x⁰ - x) / √n, and add it to the global model on rank 0.
        by_pieces(lambda start, x: start.sub_(x).mul_(-share), s.start, r.x)
        with brief_work():
            window.add(s.start.flats, [0])
            # Read the global model into the same memory, and load it.
            if (model := window._read_into(s.start.flats, 0)) is not None:  # if rank 0 answers
                r.x = s.start.of(model)
        # The next round starts at the model, which is still this rank's own if rank 0 is away.
        by_pieces(torch.Tensor.copy_, s.start, r.x)
        return s
