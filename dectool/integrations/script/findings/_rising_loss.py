"""Warns when the training loss rises under a strategy with an outer step, which can overshoot.

Only rank 0's loss is read, so no message is added.
"""

from __future__ import annotations

import math
import warnings
import weakref
from typing import Any, NamedTuple, final

import numpy as np
import torch
from numpy.typing import ArrayLike

from dectool.integrations.script import _losses, _state
from dectool.integrations.script.clock import _clock
from dectool.optim import AsynchronousLocalSGD, DecoupledDiLoCo, SlowMo, SparseLoCo
from dectool.optim.strategies._base import OuterSteps

_WINDOW = 8
"""Steps whose losses are judged together."""
_LASTS = 2
"""Consecutive windows in which the loss must be high; they must also span a round."""
_RISE = 0.1
_PROGRESS = 0.25
"""The least rise as a share of the lowest level, and of the fall until then.

The second keeps quiet about a loss that has come close to zero, where any wobble is a multiple.
"""


class _Level(NamedTuple):
    """The quartiles of the losses in the window that ends with a step."""

    step: int
    low: float
    median: float
    high: float


@final
class LossTrend:
    """Decides whether a series of losses has clearly risen.

    Args:
        period: Steps of a round, within which a loss may rise and fall again.
        first: Steps before the series begins.

    Attributes:
        best: The lowest level, which is the upper of two consecutive windows; one alone can be low
            by chance.
        last: The latest level.
    """

    def __init__(self, period: int, first: int = 0) -> None:
        """Start an empty series, which is judged in windows of ``_WINDOW`` steps."""
        self._first_step = first
        # The number of consecutive high windows that count as a rise; they must span a round.
        self._needed = max(_LASTS, math.ceil(period / _WINDOW))
        self._pending: list[float] = []  # losses that do not fill a window yet
        self._first: _Level | None = None  # the quartiles of the first window
        self._high_windows = 0  # consecutive high windows, up to the latest
        self.best: _Level | None = None
        self.last: _Level | None = None

    @property
    def has_risen(self) -> bool:
        """Whether the latest windows lie clearly above the best."""
        return self._high_windows >= self._needed

    def extend(self, losses: ArrayLike) -> None:
        """Add the losses of some steps; one that is not finite counts as high.

        Each full window of ``_WINDOW`` losses is reduced to its quartiles, and compared with the
        best.
        """
        self._pending += np.nan_to_num(np.asarray(losses, np.float32), nan=3e38).tolist()
        while len(self._pending) >= _WINDOW:
            window = sorted(self._pending[:_WINDOW])
            del self._pending[:_WINDOW]
            step = _WINDOW + (self.last.step if self.last else self._first_step)
            quarter = _WINDOW // 4
            median = (window[2 * quarter - 1] + window[2 * quarter]) / 2
            self._add(_Level(step, window[quarter - 1], median, window[-quarter]))

    def _add(self, level: _Level) -> None:
        """Compare the quartiles of a new loss window with the best so far, and update the best.

        The window counts as high if its median has risen by more than each of three thresholds, and
        its lower quartile lies above the best window's upper one.
        """
        self._first = self._first or level
        best = self.best or level
        # A share of the best loss, and a share of the progress that training had made until then.
        min_rise = max(_RISE * abs(best.median), _PROGRESS * (self._first.median - best.median))
        # The spread within the best window is the noise of the batches.
        min_rise = max(
            min_rise, 2 * (best.high - best.low) if best.step > self._first.step else 0.0
        )
        is_high = level.median - best.median > min_rise and level.low > best.high
        self._high_windows = self._high_windows + 1 if is_high else 0
        # One window can be low by chance, so the higher of two consecutive ones is the candidate.
        upper = max(level, self.last or level, key=lambda window: window.median)
        self.best = min(best, upper, key=lambda window: window.median)
        self.last = level


@final
class _LossWatch:
    """Follows the loss of each optimizer that has backward passes of its own.

    It warns only if all of them have risen, since one loss of a GAN rises as the other falls.
    """

    def __init__(self, strategy: Any) -> None:
        """Watch the training loss, to warn if the strategy's outer learning rate is too large."""
        self._strategy = strategy
        self._period = int(np.max(strategy.every))  # steps of the longest round
        self._first_step = 0  # steps before the series begin, in a resumed run
        self._passes: list[torch.Tensor] = []  # losses since the last optimizer step
        # By optimizer: its trend, and the losses of the steps that are not yet added to it.
        self._series = weakref.WeakKeyDictionary[
            torch.optim.Optimizer, tuple[LossTrend, list[torch.Tensor]]
        ]()

    def record_losses(self, losses: list[torch.Tensor]) -> None:
        self._passes += losses

    def restart(self, position: int) -> None:
        self._first_step = position
        self._passes = []
        self._series.clear()

    def end_step(self, optimizer: torch.optim.Optimizer | None) -> None:
        """Add a step's loss to its optimizer's trend, and warn once if all have risen."""
        passes = self._passes
        self._passes = []
        # None stands for GradScaler.update; the losses of a step that it has skipped are dropped.
        if optimizer is None or not passes:
            return
        if optimizer not in self._series:
            self._series[optimizer] = LossTrend(self._period, self._first_step), []
        trend, pending = self._series[optimizer]
        with _clock.pause_timing():
            pending.append(sum(passes[1:], passes[0]))
            # Reading a loss waits for the GPU, so it is done rarely there.
            if len(pending) < (_WINDOW if passes[0].is_cpu else _losses.PENDING):
                return
            # The loss under tensor parallelism may be a DTensor, whose tolist() raises.
            trend.extend([loss.item() for loss in pending])
        pending.clear()
        trends = [other for other, _ in self._series.values() if other.last is not None]
        if all(other.has_risen for other in trends):
            # Unsubscribe, so that the warning is given only once.
            _losses.readers[:] = [reader for reader in _losses.readers if reader is not self]
            warnings.warn(_describe(trend, self._strategy), RuntimeWarning, stacklevel=1)


def _describe(trend: LossTrend, strategy: Any) -> str:
    """Return the warning."""
    assert trend.best is not None
    assert trend.last is not None
    # LossTrend stores a loss that is not finite as a number near the largest float32.
    now = f"{trend.last.median:.4g}" if trend.last.median < 1e38 else "infinity or NaN"
    momentum = getattr(strategy, "momentum", 0)
    given = f"lr={strategy.lr:g}" + (f" with momentum={momentum:g}" if momentum else "")
    lower = f"lr={strategy.lr / 2:g}" + (f",momentum={momentum / 2:g}" if momentum else "")
    return (
        f"the training loss of rank 0 has risen from {trend.best.median:.4g} at step "
        f"{trend.best.step} to {now} at step {trend.last.step}. The outer learning rate of "
        f"{strategy.name}, {given}, may be too large for this optimizer and these rounds; lower it "
        f"by adding {lower} to the options of --strategy, or use local_sgd, which has no outer step"
    )


def start(rank: _state.RankContext) -> None:
    """Watch the loss of a rank, if it is rank 0 and its strategy takes outer steps."""
    # A strategy that acts between nodes keeps the inner one in `between`.
    strategy = getattr(rank.options.strategy, "between", rank.options.strategy)
    kinds = OuterSteps, SlowMo, SparseLoCo, DecoupledDiLoCo, AsynchronousLocalSGD
    if rank.comm.rank == 0 and isinstance(strategy, kinds):
        _losses.install()
        _losses.readers.append(_LossWatch(strategy))
