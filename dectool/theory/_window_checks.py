"""Checks of the predicted rate and limit, over windows of steps.

The affine map is restarted from the true state at the start of each window, so both sequences
consist of the same modes. Complex, defective, close and unexcited eigenvalues then affect both
alike, and only the error of the linearization remains. The windows do not depend on the length of
the run. A window may match in a transient, so a later one that clearly fails withdraws the
confirmation, and so do iterates that end away from the predicted limit.

The *motion* of a period is the difference of the iterates at its two ends. It tends to zero even if
the limit is biased or the iterates cycle within a period.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import final

import numpy as np

from dectool._utils._types import Floats
from dectool.algorithms import State
from dectool.theory._evidence import Check
from dectool.theory._period_map import WARM
from dectool.theory._predict import Prediction

_FIRST_ORDER = 0.5
"""Allowed error of a limit that is predicted to first order, relative to the bias."""

_LEFT = 5.0
"""Multiple of the tolerance by which a window must fail to withdraw a confirmation."""

_SMALL = 1e-5
"""Fraction of the largest motion below which every smooth problem counts as quadratic."""


@final
@dataclass(frozen=True)
class Finding:
    """What the steps up to ``step`` show.

    Attributes:
        step: Number of steps.
        check: The evidence.
        obstacle: Why no number of steps can confirm or refute the prediction, if that is so.
    """

    step: int
    check: Check
    obstacle: str = ""


@final
class Windows:
    """Follows the states of a recursion until they confirm or refute a prediction.

    Args:
        prediction: The prediction.
        tolerance: Relative tolerance for the motion and its rate.

    Attributes:
        finding: The result, once there is one. A confirmed rate is updated by later windows.
        since: Step from which there has been a result without interruption.
        is_final: Whether later steps are not expected to change the result.
        latest: The check of the rate in the last window, conclusive or not.
        moving: Last step at which the motion was large enough to show in the records.
    """

    def __init__(self, prediction: Prediction, tolerance: float) -> None:
        self._prediction = prediction
        self._tolerance = tolerance
        self._period = prediction.period
        self._speed = abs(1.0 - prediction.rate)
        self._decay = min(1.0, abs(1.0 - prediction.rate**self._period))
        self._start = self._stop = WARM * self._period
        self._x = prediction.x0.ravel()
        self._linear: Floats | None = None
        # For each period of the window: the motion, the predicted one, and their difference.
        self._sizes: list[list[float]] = []
        self._peak = 0.0
        self._error = 1.0
        self._refuted: Check | None = None
        self._ended = False
        self._rest = prediction._found.rest
        # The whole state at the start of the window, and how far it has moved since.
        self._state = np.zeros(0)
        self._moved = 0.0
        self.since = 0
        self.is_final = False
        self.finding: Finding | None = None
        self.latest = Check("rate per step", math.nan, prediction.rate, math.nan, tolerance)
        self.moving = 0

    def watch(self, step: int, state: State) -> None:
        """Take in the state after ``step`` steps."""
        if self._ended:
            return
        x = np.array(state["x"], np.float64).ravel()
        if not np.abs(x).max() < 1e100:
            self._end(self._judge_divergence(step), refutes=not self._prediction.rate > 1.0)
            return
        if step % self._period:
            return
        motion, self._x = x - self._x, x
        size = float(np.linalg.norm(motion))
        self._peak = max(self._peak, size)
        if size >= _SMALL * self._peak or self._peak <= self._floor():
            self.moving = step
        iteration = self._prediction.iteration
        if self._linear is not None:
            after = iteration._advance(self._linear)
            predicted = iteration.unpack(after - self._linear)["x"].ravel()
            self._linear = after
            norms = np.linalg.norm([predicted, predicted - motion], axis=1)
            self._sizes.append([size, *norms])
        if step == self._stop:
            before, self._state = self._state, iteration.pack(state)
            if self._sizes:
                self._moved = float(np.linalg.norm(self._state - before))
                self._judge_window()
            # A fifth of the steps so far, in two halves of at least two periods.
            half = max(2, step // self._period // 8)
            self._start, self._stop = step, step + 2 * half * self._period
            self._linear, self._sizes = self._state, []

    def extrapolate(self) -> int | None:
        """Estimate the steps to a finding; ``None`` if the iterates do not approach the limit."""
        rate, limit = self._prediction.rate, self._prediction.limit
        if not 0.0 < rate < 1.0:
            return None
        if self._start * self._speed > 30.0 and not self.latest.measured < 1.0 - self._speed / 30.0:
            return None
        # The error of the linearization is proportional to the distance from the limit.
        factor = max(self._error, self._tolerance) / self._tolerance
        left = float(np.linalg.norm(self._x - limit.x.ravel()))
        if limit.bias > self._tolerance * left / factor:
            factor = max(factor, left / (self._tolerance * limit.bias))
        # One window may just miss, and the next must be complete.
        return math.ceil(1.25**2 * (self._start + math.log(2.0 * factor) / -math.log(rate)))

    def _floor(self) -> float:
        """Return the motion that rounding error can sustain; slow modes accumulate it."""
        relative = min(1e-12 / max(self._decay, 1e-300), 1e-4 * self._decay)
        return max(relative, 1e-14) * max(float(np.linalg.norm(self._x)), self._peak)

    def _judge_window(self) -> None:
        sizes, prediction = np.array(self._sizes), self._prediction
        if not sizes[:, 0].max() > self._floor():
            # A projection can hold the iterates for a while, as the rest of the state moves on.
            is_at_rest = self._rest is not None and self._moved > self._floor()
            if is_at_rest and self._is_away():
                self.finding = None
            else:
                self._end_at_limit(self._judge_rest())
            return
        # Norms over half a window are insensitive to the zeros of an oscillating motion.
        early, late = (np.linalg.norm(half, axis=0) for half in np.split(sizes, 2))
        steps = self._stop - self._start
        divisors = np.maximum(early[:2], 1e-300)
        ratios = late[:2] / divisors
        measured, predicted = (float(ratio) for ratio in ratios ** (2.0 / steps))
        total, _, apart = np.hypot(early, late)
        # Fast modes can hide a wrong slow one, which changes the motion by only steps * speed.
        visible = min(1.0, max(steps * self._speed, 1e-6))
        slower = abs(measured - predicted) / max(self._speed, 1e-6 / steps)
        self._error = float(max(apart / total / visible, slower))
        window = f"steps {self._start} to {self._stop}"
        text = f"rate per step ({window}; relative to 1 - rate)"
        self.latest = Check(text, measured, predicted, self._error, self._tolerance)
        motion = float(sizes[:, 0].max())
        if self.latest:
            self._record(Finding(self._stop, self.latest))
            self.is_final = prediction.rate > 1.0 or motion < _SMALL * self._peak * self._decay
        elif prediction.rate > 1.0 and ratios[0] >= 1.0 - self._tolerance * visible:
            # Away from an unstable limit, the linearization says only that the motion goes on.
            text = f"motion around an unstable limit ({window}; second half over first)"
            check = Check.at_least(text, float(ratios[0]), 1.0, self._tolerance)
            self._record(self.finding or Finding(self._stop, check))
            self.is_final = True
        elif measured < 1.0 and self._has_settled(float(sizes[len(sizes) // 2 :, 0].max())):
            self._end_at_limit(self._judge_limit())
        elif self.finding is not None:
            # Rounding error spoils the last windows of every run.
            if not self.is_final and self._error > _LEFT * self._tolerance and self._is_away():
                self.finding = None
        elif self._refuted is None and self._is_linear(motion):
            self._refuted = self.latest

    def _is_away(self) -> bool:
        """Return whether the iterates are farther from the predicted limit than its error."""
        apart = float(np.linalg.norm(self._x - self._prediction.limit.x.ravel()))
        return apart > self._allowed()

    def _allowed(self) -> float:
        """Return the error that the predicted limit may have."""
        size = max(float(np.linalg.norm(self._x)), self._peak)
        first_order = _FIRST_ORDER * self._bias() if self._rest is None else 0.0
        return max(first_order, self._resolution(), 1e-7 * size)

    def _is_linear(self, motion: float) -> bool:
        """Return whether the motion is too small for curvature, and too large for rounding."""
        warm = self._start >= len(self._prediction._found.first) - 1
        return warm and 100.0 * self._floor() < motion < _SMALL * self._peak * self._decay

    def _bias(self) -> float:
        prediction = self._prediction
        return float(np.linalg.norm(self._x.reshape(prediction.x0.shape) - prediction._origin))

    def _has_settled(self, motion: float) -> bool:
        """Return whether the rest of the way is negligible beside the distance to the optimum."""
        decay = min(self._decay, 1.0 - self.latest.measured**self._period)
        near = self._tolerance * decay * self._bias()
        is_first_order = not self._prediction.exact and self._rest is None
        return is_first_order and motion <= near and self._bias() > self._resolution()

    def _resolution(self) -> float:
        """Return the distance from the limit at which the motion falls to the floor."""
        return 100.0 * self._floor() / max(self._decay, 1e-6)

    def _judge_rest(self) -> Finding:
        """Judge iterates that have come to rest although no window confirmed the rate."""
        unbiased = self._bias() <= self._resolution()
        if self._refuted is not None and (unbiased or self._prediction.exact or self._rest):
            obstacle = (
                "the run follows the algorithm's recursion, but not its linearization, however "
                "close to the limit; the step or the problem may not be smooth there"
            )
            return Finding(self._stop, self._refuted, obstacle)
        return self._judge_limit()

    def _judge_limit(self) -> Finding:
        prediction, bias = self._prediction, self._bias()
        apart = float(np.linalg.norm(self._x - prediction.limit.x.ravel()))
        if self._rest is not None:
            text = f"distance from the predicted limit (step {self._stop})"
            check = Check(text, apart, 0.0, apart, self._allowed())
            obstacle = (
                f"the iterates come to rest {apart:.3g} from the predicted limit; the step may "
                "have several fixed points, so start closer to the one that you expect"
            )
            return Finding(self._stop, check, "" if check else obstacle)
        error = apart / max(bias, self._resolution(), 1e-300)
        text = f"bias, to first order (step {self._stop}; relative)"
        check = Check(text, bias, prediction.bias, error, _FIRST_ORDER)
        if check and not prediction.limit.attracts and bias > self._resolution():
            text = f"rate per step, near an unstable limit (step {self._stop})"
            check = Check(text, self.latest.measured, prediction.rate, math.inf, self._tolerance)
        obstacle = (
            f"the iterates end {bias:.3g} from the optimum, where the linearization does not hold; "
            "reduce the bias with a smaller lr, or start closer to the optimum"
        )
        return Finding(self._stop, check, "" if check else obstacle)

    def _judge_divergence(self, step: int) -> Finding:
        text = f"rate per step, of iterates that overflow (step {step})"
        rate = self._prediction.rate
        if rate > 1.0:
            return Finding(step, Check.at_least(text, math.inf, 1.0))
        obstacle = (
            "the iterates diverge before they come near the limit, where the prediction holds; "
            "start closer to the optimum, or use a smaller lr"
        )
        return Finding(step, Check(text, math.inf, rate, math.inf, self._tolerance), obstacle)

    def _record(self, finding: Finding) -> None:
        if self.finding is None:
            self.since = finding.step
        self.finding = finding

    def _end_at_limit(self, finding: Finding) -> None:
        """End with this finding, unless an earlier one holds because the limit is as predicted."""
        is_away = self._is_away()
        self._end(self._judge_limit() if is_away else finding, refutes=is_away)

    def _end(self, finding: Finding, *, refutes: bool) -> None:
        if refutes:
            self.finding = None
        self._record(self.finding or finding)
        self._ended = self.is_final = True
