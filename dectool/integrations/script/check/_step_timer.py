"""Times the steps of a study's probe on this machine, and decides when it has taken enough."""

from __future__ import annotations

import itertools
import math
import time
from statistics import median_low
from typing import Any, cast, final

from dectool._training import _torch_compat
from dectool.integrations.script import _loss_curve, _state
from dectool.integrations.script.clock import _clock
from dectool.integrations.script.distributed import _store


@final
class PaceRecorder:
    """The real times of one rank's steps, which include its waits for the other ranks."""

    def __init__(self, trial: _state.Trial) -> None:
        self._trial = trial
        self._starts: dict[int, float] = {}  # of each step [s], by the number of steps before it
        self._epoch_steps: int | None = None
        self._is_done = False

    def should_stop(self) -> bool:
        """Note that a step is running, and return whether the earlier ones are enough."""
        assert _loss_curve.active is not None
        assert self._trial.seconds is not None
        steps = _loss_curve.active.steps
        if steps in self._starts:
            return self._is_done
        with _clock.pause_timing():
            self._starts[steps] = time.monotonic()
            elapsed = self._starts[steps] - min(self._starts.values())
            is_done = steps >= self._trial.steps or elapsed > self._trial.seconds
            # All ranks must stop at the same step, so the first one to get here decides.
            decision = _store.shared().compare_set(f"probe/{steps}", "", str(is_done))
            self._is_done = decision == b"True"
            if steps in (1, 2) and _state.current().comm.rank == 0:
                self._epoch_steps = _estimate_epoch_steps(steps)
        return cast(bool, self._is_done)

    def collect(self) -> dict[str, Any]:
        """Return the findings in a form for JSON."""
        durations = [end - start for start, end in itertools.pairwise(self._starts.values())]
        return {
            "step_seconds": median_low(durations) if durations else None,
            "epoch_steps": self._epoch_steps,
            "has_stopped": self._is_done,
        }


def _estimate_epoch_steps(steps: int) -> int | None:
    """Return the steps of an epoch, if exactly one ``DataLoader`` has fed the steps so far."""
    loaders = [(used, size) for used, size in _torch_compat.find_loader_positions() if used > steps]
    if len(loaders) != 1:
        return None
    [(used, size)] = loaders
    batches_per_step = (used - 1) // steps  # one batch belongs to the running step
    return math.ceil(size / batches_per_step)
