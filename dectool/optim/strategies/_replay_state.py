"""What a checkpoint holds of an algorithm that runs beside a training loop."""

from __future__ import annotations

from typing import Any, NamedTuple

from dectool.algorithms import State


class ReplayState(NamedTuple):
    """The data needed to replay an algorithm up to its pending gradient request.

    Attributes:
        step: Index of the current step.
        state: State at the start of that step; ``None`` during initialization.
        start: The initial point, during initialization.
        answers: The gradients passed to it since.
        at_iterate: Whether the last of them was taken at the state's iterate.
        asked: The point at which it waits, if the model does not hold exactly that.
        has_own_pace: Whether some step has not asked for exactly one gradient; ``None`` if unknown.
        lr: The learning rate of the step, if the algorithm has taken it from an iteration.
    """

    step: int = 0
    state: State | None = None
    start: Any = None
    answers: list[Any] = []  # noqa: RUF012 (never changed)
    at_iterate: bool = False
    asked: Any = None
    has_own_pace: bool | None = None
    lr: float | None = None

    def restart(self, k: int) -> ReplayState:
        """Return the step at which the algorithm starts again, if the loop is at step k."""
        # With one gradient in each step, it lags by at most the gradient of its init.
        has_own_pace = k - self.step > 1 if self.has_own_pace is None else self.has_own_pace
        return ReplayState(self.step if has_own_pace else k, has_own_pace=has_own_pace, lr=self.lr)
