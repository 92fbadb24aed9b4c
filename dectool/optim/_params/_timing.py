"""Step times, exposed communication and traffic of training, for reports and curves."""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import NamedTuple, final

from dectool._utils._scopes import set_attribute
from dectool.communicator import Clock, Communicator
from dectool.communicator._timeline import Number, Stamp

_IDLE = nullcontext()


class Spent(NamedTuple):
    """A rank's time [s], bytes sent and exposed communication [s] so far."""

    time: Number
    bytes: Number
    exposed: Number


class DryStep(NamedTuple):
    """A step that a rank has taken to catch up after a restart; its loss is not the run's.

    Attributes:
        taken: The dry steps of its optimizer in this process, including this one.
        position: Its number in the run, which is larger if the loop has skipped ahead.
    """

    taken: int
    position: int


class Recorded(NamedTuple):
    """The result of a call of ``Record.curves``.

    Attributes:
        curves: What it has returned.
        costs: This rank's time [s] and bytes sent in each of their records.
        steps: The optimizer steps until then.
    """

    curves: object
    costs: list[tuple[Number, Number]]
    steps: int


@final
class Costs:
    """What a rank has spent on training, without evaluation and the dry steps of a resumed run.

    Attributes:
        timings: Those of the rank's optimizers, if a comparison follows them; else ``None``.
        recorded: In a comparison, the curves that the rank has got, and so could act on.
        last_dry_step: Each dry step puts a new object here, so ``is`` tells whether there was one
            since a reader has last looked. ``comm.rejoining`` does not: in a run that resumes, it
            is false before the first dry step's ``optimizer.step()`` and after the last one's.
    """

    def __init__(self, clock: Clock) -> None:
        """Count a rank's training time and bytes: the clock's totals, less what is left out."""
        self._clock = weakref.proxy(clock)  # weak, since it is this object's key in _costs
        self._seconds: Number = 0.0  # left out so far, as for evaluations
        self._bytes: Number = 0.0  # left out so far
        self._paused: Stamp | None = None  # the clock at the start of a running pause
        self.timings: list[Timing] | None = None  # of each optimizer; None outside a comparison
        self.recorded: list[Recorded] = []  # results of Record.curves, in a comparison
        self.last_dry_step: DryStep | None = None  # the last step replayed after a restart

    def spent(self) -> Spent:
        """Return the totals until now."""
        now, sent = self._paused or self._clock.stamp()
        exposed = sum(timing.exposed for timing in self.timings or ())
        return Spent(now - self._seconds, sent - self._bytes, exposed)

    def rewind(self, earlier: Spent) -> None:
        """Leave out the time and the messages since :meth:`spent` has returned ``earlier``."""
        spent = self.spent()
        self._seconds += spent.time - earlier.time
        self._bytes += spent.bytes - earlier.bytes

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Leave out the time and the messages of a block."""
        # In nested blocks, the outermost does the accounting.
        if self._paused is not None:
            yield
            return
        start = self._clock.stamp()
        with set_attribute(self, "_paused", start):
            yield
        end = self._clock.stamp()
        self._seconds += end.time - start.time
        self._bytes += end.bytes - start.bytes


_costs: weakref.WeakKeyDictionary[Clock, Costs] = weakref.WeakKeyDictionary()


def costs_of(comm: Communicator) -> Costs:
    """Return the costs of a rank, which all of its communicators share."""
    if comm._clock not in _costs:
        _costs[comm._clock] = Costs(comm._clock)
    return _costs[comm._clock]


@final
class Timing:
    """Splits the time inside a strategy into computation and the rest.

    Args:
        comm: The rank's communicator.
        reported: Whether to record anything if no comparison follows the rank.

    Attributes:
        steps: Number of steps.
        durations: The latest times between two steps [s].
        exposed: Time inside the strategy, less the local step and simulated computation [s].
        costs: Those of the rank.
        marks: In a comparison, the rank's costs at the start, or after the last dry step, and after
            each later step.
    """

    def __init__(self, comm: Communicator, *, reported: bool) -> None:
        """Time a replica's steps, if it is ``reported`` or in a comparison of strategies.

        A comparison has set ``costs.timings`` to a list, and this object adds itself to it. Dry
        steps are those that a restarted rank replays without effect.
        """
        self.costs = costs_of(comm)
        # Reads the clock; None turns the timing off.
        self._stamp = comm._clock.stamp if reported or self.costs.timings is not None else None
        self._last: Number | None = None  # when the last step ended [s]
        self._inside = False  # whether the strategy runs, and no computation within it
        self.steps = 0
        self.durations: deque[Number] = deque(maxlen=100_000)  # of the latest steps [s]
        self.exposed: Number = 0.0  # communication time that no computation hid [s]
        self.marks: list[Spent] = []  # costs at the start and after each step, in a comparison
        self._dry_steps = 0
        if self.costs.timings is not None:
            if not (self.costs.timings or comm._operations.rejoining):
                # Start all clocks together; otherwise the first broadcast would give rank 0 a head
                # start.
                comm._among_survivors("the start of training", lambda ranks, _: ranks.barrier())
            self.costs.timings.append(self)
            self.marks.append(self.costs.spent())
        # The costs to rewind to after the dry steps of a resumed run. A rank that rejoins does not
        # rewind: it keeps the clock of the others, which have trained meanwhile.
        self._start = None
        if comm._operations.training is not None and not comm._operations.rejoining:
            self._start = self.costs.spent()

    def strategy(self) -> AbstractContextManager[None]:
        """Return a block in which the strategy runs."""
        return _IDLE if self._stamp is None else self._count_exposed(self._stamp, 1.0)

    def computation(self) -> AbstractContextManager[None]:
        """Return a block, inside the strategy's, in which the rank computes."""
        return self._count_exposed(self._stamp, -1.0) if self._stamp and self._inside else _IDLE

    @contextmanager
    def _count_exposed(self, stamp: Callable[[], Stamp], sign: float) -> Iterator[None]:
        """Add the time of a block to :attr:`exposed`, or subtract it if ``sign`` is -1.

        The strategy's block adds its time, and a computation nested in it subtracts its own. What
        remains is communication that the computation did not hide.
        """
        start = stamp().time
        self._inside = sign > 0
        yield
        # After a computation the rank is inside the strategy again; after the strategy it is not.
        self._inside = sign < 0
        self.exposed += sign * (stamp().time - start)

    @contextmanager
    def ending_dry_step(self, position: Callable[[], int]) -> Iterator[None]:
        """Wrap the end of a dry step, which a restarted rank takes without effect to catch up.

        In a resumed run, the costs of such steps are discarded. The block may restore the run's
        state, so ``position``, which returns the step's number in the run, is called after it.
        """
        if self._start is not None:  # before the block, in which a Record may load its costs
            self.costs.rewind(self._start)
        yield
        self._dry_steps += 1
        self.costs.last_dry_step = DryStep(self._dry_steps, position())
        # For a comparison, training starts only after the last dry step.
        for timing in self.costs.timings or ():
            timing.marks = [self.costs.spent()]

    def stepped(self) -> None:
        """Record the end of a step: its duration, and in a comparison the costs so far.

        It does nothing unless a report or a comparison has asked for timings.
        """
        if self._stamp is not None:
            last = self._last
            self._last = self._stamp().time
            self.steps += 1
            if last is not None:
                self.durations.append(self._last - last)
            if self.marks:  # only a comparison has put a first entry there
                self.marks.append(self.costs.spent())
