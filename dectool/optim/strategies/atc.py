"""Adapt-then-combine (ATC)."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import final

from dectool._utils._checks import check_flag
from dectool.algorithms import State
from dectool.optim._replica import Replica
from dectool.optim.strategies._base import GossipStrategy


@final
@dataclass(frozen=True)
class ATC(GossipStrategy):
    r"""Adapt-then-combine (ATC): take the optimizer step, then average with the neighbors.

    .. math:: x_i^{k+1} = \sum_j W_{ij} \, \mathrm{step}(x_j^k, \nabla f_j(x_j^k))

    With SGD this is :class:`dectool.algorithms.ATC`. Each rank sends one model per neighbor and
    step, after the step. With a compressor it sends the difference from the copy that its neighbors
    hold, which is :class:`CHOCO` with γ = 1. On a schedule, where neighbors hold no copy, it sends
    the compressed model and keeps the error: :math:`x_i + \sum_j W_{ij} (C(x_j) - C(x_i))`. The
    mean model is then exact, but the replicas agree only to the precision of the compressor.

    Args:
        compressor: A low-error compressor, or its name, such as "minmax8" or "cast:bfloat16".
        overlap: Whether ``step()`` only starts the average, and each layer waits for its part in
            the next forward pass. Training gives the same result, but parameters that you read
            directly after ``step()`` are not averaged yet. A forward pass, ``state_dict()`` or
            ``optimizer.synchronize()`` completes them. Requires ``model=``. Modifying parameters
            before they are complete raises an error, and a forward pass must not use a module's
            parameters before it calls that module. ``torch.compile`` breaks its graph at each
            module with parameters.

    References:
        A. H. Sayed, Foundations and Trends in Machine Learning 7(4-5), 2014.
    """

    overlap: bool = field(default=False, repr=False)  # may change when a run resumes

    def __post_init__(self) -> None:
        """Validate the arguments."""
        super().__post_init__()
        check_flag(f"{self.name}: overlap", self.overlap)

    @property
    def defers(self) -> bool:
        """Whether the average overlaps with the next forward pass."""
        return self.overlap

    def step(self, r: Replica, s: State) -> State:
        """Descend, then average."""
        r.descend()
        # With overlap=True, the next forward pass completes the average.
        if r.deferred is not None:
            r.deferred.begin(self._exchange(r, s, later=True))
        elif self.compressor is None:
            r.mix()
        else:
            self._exchange(r, s, later=False).wait()
        return s
