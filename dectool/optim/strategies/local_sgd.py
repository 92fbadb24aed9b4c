"""Local SGD."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar, final

from dectool.compression import Compressor
from dectool.optim._params._chunks import by_pieces
from dectool.optim._pipeline._mean import (
    ERRORS,
    average,
    check_feedback,
    init_errors,
    restore_errors,
)
from dectool.optim._replica import Replica
from dectool.optim._strategy import Kinds, Periodic, RoundState, change, common_start
from dectool.optim._traits import RARE, Traits, shards_under
from dectool.optim.strategies._options import as_compressor, resolved


@final
@dataclass(frozen=True)
class LocalSGD(Periodic[RoundState]):
    r"""Local SGD (federated averaging): H local steps, then the exact mean of the models.

    .. math:: x_i^{k+1/2} = \mathrm{step}(x_i^k, \nabla f_i(x_i^k)), \qquad
       x_i^{k+1} = \begin{cases} \frac1n \sum_j x_j^{k+1/2} & H \text{ divides } k + 1 \\
       x_i^{k+1/2} & \text{else} \end{cases}

    With SGD this is :class:`dectool.algorithms.LocalSGD`. The topology is not used. Each rank sends
    2(n-1)/n models per round.

    Args:
        every: Local steps H per round.
        compressor: A compressor of fixed size, or its name. Ranks then average the changes of their
            models in the round, with error feedback, and compress only between nodes. A coarse
            compressor also perturbs weights that had no gradient.

    References:
        S. U. Stich, Local SGD converges fast and communicates little, ICLR 2019.
    """

    compressor: Compressor | str | None = None

    kinds: ClassVar[Kinds] = {"start": "anchor", **ERRORS}

    def __post_init__(self) -> None:
        """Validate the arguments."""
        super().__post_init__()
        object.__setattr__(self, "compressor", as_compressor(self.name, self.compressor))

    @property
    def traits(self) -> Traits:
        """Ranks synchronize rarely."""
        return Traits(RARE, settles=True, tile=1, shards=shards_under(self.compressor))

    def init(self, r: Replica) -> RoundState:
        """Begin a round at x, which only a compressor needs to know."""
        if self.compressor is None:
            return RoundState()
        check_feedback(self.name, r, resolved(self.compressor), r.spans)
        return RoundState(**init_errors(r), start=common_start(r))

    def outer(self, r: Replica, s: RoundState) -> RoundState:
        """End a round with the mean of the models over all ranks.

        With a compressor, the ranks average their progress d = x⁰ - x instead, with error feedback,
        and subtract the mean from the common start x⁰ of the round.
        """
        if self.compressor is None:
            average(r, r.x)
            r.changed()
            return s
        d = change(s.start, r.position(s.start))
        s = average(r, d, resolved(self.compressor), s)
        by_pieces(lambda start, d: start.sub_(d), s.start, d)
        r.x = s.start
        return s

    def restored(self, r: Replica, saved: dict[str, Any]) -> RoundState:
        """Return the saved state."""
        return RoundState(**restore_errors(r, saved))
