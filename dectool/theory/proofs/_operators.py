"""The calls of a step other than gradients and averages, and its random draws."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple, final

from dectool.compression import Compressor
from dectool.theory.proofs._mixing import Mixing

Kind = Literal[
    "gradient",
    "prox",
    "contractive",
    "projection",
    "unbiased",
    "noise",
    "delay",
    "branch",
    "self weight",
    "weight",
]


class Stream(NamedTuple):
    """The generators of ``comm.rng`` with one purpose."""

    purpose: str
    shared: bool


class Source(NamedTuple):
    """One request for a generator.

    Attributes:
        stream: Its stream.
        number: Its ``number=`` in the traced step, if any.
        position: The number of earlier requests in the step.
    """

    stream: Stream
    number: int | None
    position: int


class Toss(NamedTuple):
    """The event that a method of a generator returns a value in [low, high)."""

    source: Source
    method: str
    arguments: tuple[Any, ...]
    low: float
    high: float


class Outcome(NamedTuple):
    """One result of the draws of a step, and the positions of the calls that are made in it."""

    probability: float
    tosses: tuple[Toss, ...]
    calls: frozenset[int]


@final
@dataclass(frozen=True)
class Operator:
    """A call that maps z to gain z + spread e, with an unknown e and |e| <= |z| on each rank.

    - "gradient" and "prox": the bound holds for the differences between any two calls.
    - "contractive": a compressor. If it has a ``source``, the bound holds in mean square.
    - "projection": a compressor whose result is also orthogonal to e.
    - "unbiased": e has mean 0, is independent between ranks, and is bounded in mean square.
      Without a compressor, it is a rank's own coin, and returns what a "delay" does.
    - "noise": likewise, but e is the noise of a gradient, whose point is z if it depends on that.
    - "delay": returns z if the rank has drawn the outcome ``index`` or a later one, or else 0.

    Three kinds are linear and have no e:

    - "branch": returns z if the ranks have drawn the outcome ``index``, or else 0.
    - "self weight": multiplies by the diagonal of the matrix in ``averages``.
    - "weight": multiplies by the power ``index`` of push-sum's weight after the ``averages``.

    Attributes:
        kind: One of the above.
        gain: The factor of z; for a branch, its probability.
        spread: The factor of e.
        index: See above; for noise, the number of its batch in the step.
        averages: See above.
        step: The step size of a proximal step.
        compressor: The compressor, if it is one.
        source: The generator of a random compressor or of a coin.
    """

    kind: Kind
    gain: float = 1.0
    spread: float = 0.0
    index: int = 0
    averages: tuple[Mixing, ...] = ()
    step: float = 0.0
    compressor: Compressor | None = field(default=None, hash=False)
    source: Source | None = None

    @property
    def is_centered(self) -> bool:
        """Whether e has mean 0 given all earlier signals, and is independent between ranks."""
        return self.kind in ("unbiased", "noise")

    @property
    def is_coin(self) -> bool:
        """Whether each rank returns z with the probability ``gain``, or else 0."""
        return self.kind == "unbiased" and self.compressor is None

    @property
    def rests_at_zero(self) -> bool:
        """Whether the bound holds only for z itself, so that z must vanish in the limit."""
        return self.compressor is not None or self.kind in ("unbiased", "delay")


Call = Mixing | Operator | None
"""An average, an operator, or a gradient."""
