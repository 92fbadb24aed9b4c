"""Logs a rank's training loss at ``backward()``, with the costs and the output of each step.

Invariant: logging changes neither the results nor the simulated time of a script; its work is
untimed.
"""

from __future__ import annotations

import functools
import os
import random
import sys
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import final

import numpy as np
import torch

from dectool._training._script_patches import SEEDS
from dectool._training.studies._logs import RankLog
from dectool.communicator._timeline import maximum
from dectool.integrations.script import _losses, _state
from dectool.integrations.script.clock import _clock
from dectool.optim._params._parameters import parameters_of
from dectool.optim._params._timing import Spent, costs_of

type _Loss = torch.Tensor | float | None

_SEED_STRIDE = 1_000_003
"""Distance between the seeds of two runs, far above that between the seeds of two ranks."""


@final
class CurveRecorder:
    """The log of one rank.

    The loss of a step is the sum over its backward passes, which is their mean if the script
    divides for gradient accumulation. Several optimizers that step in turn make one step. The log
    of a run that has resumed begins after its last dry step.
    """

    def __init__(self, rank: _state.RankContext) -> None:
        """Start to record a rank's loss, costs and output for each training step."""
        self._rank = rank
        self._costs = costs_of(rank.comm)
        # A list here makes each strategy that is created from now on add its timing to it.
        self._costs.timings = []
        self._timings = self._costs.timings
        # A rank that has restarted after a crash returns no log.
        self._is_late = rank.comm._operations.rejoining
        self._first = 0  # steps before the log begins
        # The cumulative time, bytes and exposed communication: before the first step, and after
        # each.
        self._marks: list[Spent] = []
        # One for each step; None if it had no scalar loss.
        self._losses: list[_Loss] = []
        self._loss: torch.Tensor | None = None  # the sum over the current step's passes so far
        # A hash of each optimizer's parameters, so that one which replaces another has its key.
        self._keys = weakref.WeakKeyDictionary[torch.optim.Optimizer, int]()
        self._stepped: set[int] = set()  # the keys of those that have stepped in this iteration
        # Those of the previous iteration, if a new optimizer has begun this one.
        self._superseded: set[int] = set()
        self._offsets = [0]  # where the output begins, and where each step ends in it
        self._file: int | None = None  # the descriptor of the file that captures the output
        self._output = b""  # that file's contents, once the capture has ended

    @property
    def steps(self) -> int:
        """Number of steps taken."""
        return self._first + len(self._losses)

    def record_losses(self, losses: list[torch.Tensor]) -> None:
        """Add the losses from which a backward pass starts to the loss of the current step."""
        # Only now is the strategy certain to have finished the previous step.
        self._complete_mark()
        if not self._marks:
            # The costs before the first step.
            self._marks.append(self._spent())
        with _clock.pause_timing():
            for loss in losses:
                self._loss = loss if self._loss is None else self._loss + loss

    def restart(self, position: int) -> None:
        """Discard the log and the output so far, and continue at the run's step ``position``.

        It is called after a dry step, which a resumed rank runs without effect to catch up.
        """
        # The position is behind if other optimizers have stepped before the model was wrapped.
        self._first = max(self._first + len(self._losses), position)
        self._marks = []
        self._losses = []
        self._loss = None
        self._superseded = set()
        self._offsets = [0 if self._file is None else _measure_output(self._file)]

    def end_step(self, optimizer: torch.optim.Optimizer | None) -> None:
        """Log the loss and the cumulative costs of the step that has just ended.

        ``optimizer`` is ``None`` for ``GradScaler.update``, which ends a step only if the optimizer
        was skipped and so has left a loss pending. Optimizers that step in turn share one entry.
        A new optimizer with its own loss begins another phase of the training, and so an entry,
        unless the earlier optimizers go on stepping.
        """
        # _marks has the cumulative costs before the first step and after each, so it is empty until
        # training begins. _stepped has the optimizers that have stepped in this iteration.
        if not self._marks or (optimizer is None and self._loss is None):
            return
        with _clock.pause_timing():
            loss: _Loss = self._loss
            self._loss = None
            is_new = optimizer is not None and optimizer not in self._keys
            keys = set() if optimizer is None else {self._identify(optimizer)}
            is_turn = bool(self._stepped) and not keys <= self._stepped
            if keys & self._superseded:  # they take turns after all, so the last entry was a part
                self._losses[-2:] = [_add(*self._losses[-2:])]
                del self._marks[-2]
                del self._offsets[len(self._losses) + 1 :]
                self._superseded = set()
                self._begin_entry()
            elif not is_turn:
                self._superseded = set()
                self._begin_entry()
            elif is_new and loss is not None and len(self._losses) > 1 and not self._superseded:
                self._superseded = self._stepped
                self._begin_entry()
            elif self._losses:  # another optimizer of the same iteration extends the last entry
                loss = _add(self._losses.pop(), loss)
                self._marks.pop()
            else:  # that step was a replay to catch up, and was discarded
                self._stepped |= keys
                return
            self._stepped |= keys
            self._losses.append(loss)
            # Reading a loss waits for the GPU, so they are converted in batches.
            if len(self._losses) % _losses.PENDING == 0:
                self._losses[-_losses.PENDING :] = map(_to_float, self._losses[-_losses.PENDING :])
        self._marks.append(self._spent())

    def _identify(self, optimizer: torch.optim.Optimizer) -> int:
        if optimizer not in self._keys:
            self._keys[optimizer] = hash(frozenset(map(id, parameters_of(optimizer))))
        return self._keys[optimizer]

    def _begin_entry(self) -> None:
        self._stepped = set()
        if self._file is not None:
            self._offsets.append(_measure_output(self._file))

    def _spent(self) -> Spent:
        spent = self._costs.spent()
        return spent._replace(exposed=spent.exposed + sum(self._rank.waited.values()))

    def _complete_mark(self) -> None:
        """Add to the last step's costs what the strategy has done after ``optimizer.step``.

        The costs are cumulative, so the latest value of each is the maximum over this log and the
        strategies' own records.
        """
        # The first mark precedes all steps, so there is nothing to add to it.
        if len(self._marks) > 1:
            strategy_marks = [timing.marks[-1] for timing in self._timings if timing.steps]
            columns = zip(self._marks[-1], *strategy_marks, strict=True)
            self._marks[-1] = Spent(*(functools.reduce(maximum, column) for column in columns))

    @contextmanager
    def capturing(self, path: Path) -> Iterator[None]:
        """Send all output of the process to a file, also that of loggers and of C code."""
        _flush()
        saved = {descriptor: os.dup(descriptor) for descriptor in (1, 2)}
        with path.open("wb") as file:
            for descriptor in saved:
                os.dup2(file.fileno(), descriptor)
            sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
            self._file = file.fileno()
            try:
                yield
            finally:
                _flush()
                self._file = None
                for descriptor, before in saved.items():
                    os.dup2(before, descriptor)
                    os.close(before)
        self._output = path.read_bytes()

    def log(self) -> RankLog | None:
        """Return the log; ``None`` without a step, and for a rank that restarted after a crash."""
        _losses.forget_dry_steps()
        if self._is_late or not self._losses:
            return None
        self._complete_mark()
        numbered = enumerate(self._losses, self._first + 1)
        losses = {k: float(loss) for k, loss in numbered if loss is not None}
        marks = np.array(self._marks, np.float64)
        timeline = self._rank.comm._clock.timeline
        # The tape records how the marks were computed, to recompute them for another network.
        tape = None
        if timeline is not None and timeline.keeps_tape:
            tape = timeline.export(number for mark in self._marks for number in mark)
        return RankLog(marks, {"loss": losses} if losses else {}, self._first, tape)

    def output(self) -> dict[int, str]:
        """Return what was printed, by the number of steps taken until then."""
        bounds = [*self._offsets, len(self._output)]
        parts = (self._output[a:b] for a, b in zip(bounds, bounds[1:], strict=False))  # noqa: RUF007
        numbered = enumerate(parts, self._first)
        return {k: part.decode(errors="replace") for k, part in numbered if part}


def _add(first: _Loss, second: _Loss) -> _Loss:
    return second if first is None else first if second is None else first + second


def _to_float(loss: _Loss) -> float | None:
    return None if loss is None else float(loss)


def _measure_output(file: int) -> int:
    """Return the size of the file that takes the output [byte]."""
    _flush()
    return os.fstat(file).st_size


def _flush() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(AttributeError, OSError, ValueError):  # the script may have replaced it
            stream.flush()


active: CurveRecorder | None = None
"""Set when a script starts whose curve is wanted."""


def install(*, shifts_seeds: bool) -> None:
    """Report losses and steps to the recorder, and optionally patch the functions that set seeds.

    With ``shifts_seeds``, the repetitions of a study differ even if the script hard-codes its seed.
    """
    _losses.install()
    seeders = (torch, "manual_seed"), (torch.random, "manual_seed"), (np.random, "seed")
    of_gpus = (torch.cuda, "manual_seed"), (torch.cuda, "manual_seed_all")
    for module, name in (*seeders, *of_gpus, (random, "seed")) if shifts_seeds else ():
        SEEDS.set(module, name, _shift_seeds(getattr(module, name)))


def _shift_seeds(set_seed: Callable[..., object]) -> Callable[..., object]:
    """Wrap a function that sets a seed, so that each run of a study gets other seeds."""

    @functools.wraps(set_seed)
    def call(*args: object, **named: object) -> object:
        """Set the seed plus this run's offset, modulo NumPy's limit of 2**32.

        Only integers are shifted, and not the ``version`` argument of ``random.seed``.
        """
        rank = _state.rank  # also in a loader's worker, which seeds itself
        isolation = None if active is None or rank is None else rank.options.isolation
        if isolation is None or not (shift := _SEED_STRIDE * isolation.seed):
            return set_seed(*args, **named)
        if sys._getframe(1).f_globals is vars(torch.random):  # it passes a shifted seed to the GPUs
            return set_seed(*args, **named)

        def shifted(value: object) -> object:
            return (int(value) + shift) % 2**32 if isinstance(value, (int, np.integer)) else value

        return set_seed(
            *map(shifted, args[:1]),
            *args[1:],
            **{k: v if k == "version" else shifted(v) for k, v in named.items()},
        )

    return call
