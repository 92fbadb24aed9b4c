"""NoLoCo: outer steps of random pairs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, final

import numpy as np

from dectool.communicator._request import Request, combine_requests
from dectool.optim._pipeline._exchange import Exchange
from dectool.optim._replica import Replica
from dectool.optim._strategy import Kinds, OuterState, change
from dectool.optim._traits import RARE, Traits
from dectool.optim.strategies._base import OuterSteps


@final
@dataclass(frozen=True)
class NoLoCo(OuterSteps[OuterState]):
    r"""NoLoCo: each outer step averages with one random partner, without any collective.

    .. math:: d_i = x_i^0 - x_i^H, \qquad
       m_i \leftarrow \mu m_i + \gamma \frac{d_i + d_j}2 + \gamma \frac{x_i^0 - x_j^0}2, \qquad
       x_i^0 \leftarrow x_i^0 - m_i

    where :math:`x^0` starts the round, :math:`x^H` ends it, and j is the partner of i. All ranks
    draw the same pairs; with an odd number of ranks, one is unpaired in each round. The topology is
    not used. Each rank sends two models per round, to its partner.

    Args:
        every: Local steps H per round.
        lr: Outer learning rate γ.
        momentum: Outer momentum μ.
        seed: Seed of the random pairing.
        pairs: Function that maps the round index to each rank's partner; default: random pairs.

    References:
        J. Kolehmainen, N. Blagoev, J. Donaghy, O. Ersoy & C. Nies, NoLoCo: No-all-reduce low
        communication training method for large models, 2025, arXiv:2506.10911.
    """

    every: int = 50
    momentum: float = 0.5
    seed: int = 0
    pairs: Callable[[int], Sequence[int]] | None = field(default=None, repr=False)

    kinds: ClassVar[Kinds] = {"start": "anchor", "m": "local"}
    traits = Traits(RARE, symmetric=False, settles=True, tile=1, shards="elements")

    def init(self, r: Replica) -> OuterState:
        """Begin a round at x, with zero momentum."""
        return OuterState(start=r.snapshot(), m=r.zeros())

    def outer(self, r: Replica, s: OuterState) -> OuterState:
        """Take the outer step with this round's partner."""
        peer = self._partners(r.k // self.every, r.comm.size)[r.comm.rank]
        _PairStep(self, r, s, peer).wait()
        r.x = s.start
        return s

    def _partners(self, turn: int, size: int) -> Sequence[int]:
        """Return each rank's partner in a round; an unpaired rank is its own."""
        if self.pairs is not None:
            return self.pairs(turn)
        # All ranks draw the same permutation, and pair its first half with its second.
        order = np.random.default_rng([self.seed, turn]).permutation(size)
        partners = np.arange(size)
        half = size // 2
        partners[order[:half]] = order[half : 2 * half]
        partners[order[half : 2 * half]] = order[:half]
        return partners.tolist()


@final
class _PairStep(Exchange):
    """The outer step with one partner, bucket by bucket."""

    def __init__(self, strategy: NoLoCo, r: Replica, s: OuterState, peer: int) -> None:
        """Prepare the outer step with the rank ``peer``, which updates ``s`` in place."""
        super().__init__(r.spans, blocking=not r.concurrent)
        self._strategy = strategy
        self._comm = r.comm
        self._s = s
        self._peer = peer
        # The pseudo-gradient x⁰ - x. It may overwrite the model, which the caller then sets to x⁰.
        self._d = change(s.start, r.position(s.start))

    def start(self, k: int) -> Request[Any]:
        """Start averaging bucket k of the pseudo-gradient d and the start x⁰ with the partner."""
        values = (self.spans[k].read(array) for array in (self._d, self._s.start))
        return combine_requests(
            self._comm, [self._comm.ipair_gossip(x, self._peer) for x in values], list
        )

    def apply(self, k: int, result: Any) -> None:
        """Update m and x⁰ of bucket k, given the pair's means of d and of x⁰."""
        d, mean_start = result
        span = self.spans[k]
        start = span.read(self._s.start)
        m = span.read(self._s.m)
        # m ← μ m + γ (mean d + x⁰ - mean x⁰), where x⁰ - mean x⁰ is (x⁰ᵢ - x⁰ⱼ) / 2.
        m.mul_(self._strategy.momentum).add_(d.add_(start).sub_(mean_start).mul_(self._strategy.lr))
        span.write(self._s.m, m)
        span.write(self._s.start, start.sub_(m))
