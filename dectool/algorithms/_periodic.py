"""Base class of algorithms whose every H-th step is special, as in local SGD."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from typing import Any, Self

from dectool._utils._checks import check_int
from dectool.algorithms._algorithm import Algorithm, Gradient, State, StepSize
from dectool.communicator import Communicator
from dectool.errors import ArgumentError


@dataclass(frozen=True)
class PeriodicAlgorithm(Algorithm):
    """An algorithm that runs in rounds of ``period`` steps; ``at(k)`` sets the phase.

    A subclass implements ``step``, which communicates when :attr:`ends_round` is true.

    Attributes:
        lr: Step size.
        period: Number of steps H per round.
        phase: Offset into the first round, in steps: step k ends a round if ``phase + k + 1`` is a
            multiple of the period.

    Example:
        >>> class Rounds(PeriodicAlgorithm):
        ...     def step(self, comm, s, grad):
        ...         x = s.x - self.lr * grad(s.x)
        ...         return State(x=comm.neighbor_allreduce(x) if self.ends_round else x)
        >>> [Rounds(lr=0.1, period=2).at(k).ends_round for k in range(4)]
        [False, True, False, True]
    """

    lr: StepSize
    period: int = 4
    phase: int = 0

    def __post_init__(self) -> None:
        """Check the parameters."""
        super().__post_init__()
        check_int(f"{self.name}: period", self.period, 1)
        check_int(f"{self.name}: phase", self.phase, 0)
        if self.phase >= self.period:
            raise ArgumentError(
                f"{self.name}: phase={self.phase} must be below period={self.period}; omit it to "
                "start with a full round"
            )

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``."""
        return State(x=x)

    def at(self, k: int) -> Self:
        """Return the algorithm with the hyperparameters and the phase of step ``k``."""
        return dataclasses.replace(super().at(k), phase=(self.phase + k) % self.period)

    @property
    def ends_round(self) -> bool:
        """Whether the step is the last of a round."""
        return self.phase == self.period - 1
