"""An engine, operations and a clock that write a run's log, and change nothing else."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import Any, Self, cast, final

from dectool._gpu_work import StepLaunches
from dectool._training.retiming._log import Call, Frame, RunLog
from dectool.communicator import Channel, Message, NeighborPlan, Pending
from dectool.communicator._timeline import Stamp, Timeline
from dectool.communicator.arrays._packing import Buffer, Layout
from dectool.communicator.operations._rounds import Rounds
from dectool.communicator.windows._cells import Opening, Store
from dectool.compression import Compressor
from dectool.sim._engine import Engine, is_allreduce
from dectool.sim._mailbox import Receipt
from dectool.sim._operations import SimClock, SimOperations
from dectool.sim._scaled import count_narrow
from dectool.sim._start import REQUESTED_LOG
from dectool.sim._task import Task
from dectool.sim.fabric._calibration import compressor_name
from dectool.sim.fabric._collective_calls import CollectiveCall

SIMULATOR_PACKAGES = (
    "dectool.communicator.",
    "dectool.sim.",
    "dectool._training.processes.",
    "dectool._training.retiming.",
)
"""Prefixes of the modules whose frames lie between a program and the simulator's engine."""


def read_traits(clock: SimClock) -> list[bool]:
    """Return the properties of a network by which a rank's process chooses its calls."""
    return [clock.times_sums, clock.calibrated, clock.device is not None]


def find_caller() -> FrameType:
    """Return the innermost frame outside the communicator and the simulator."""
    frame = sys._getframe(1)
    while frame.f_back and str(frame.f_globals.get("__name__")).startswith(SIMULATOR_PACKAGES):
        frame = frame.f_back
    return frame


def format_line(frame: FrameType) -> str:
    """Return the file and the line at which a frame is, as "train.py:12"."""
    return f"{frame.f_code.co_filename.rpartition('/')[2]}:{frame.f_lineno}"


@final
class LoggingEngine(Engine):
    """Logs where a task is suspended, since that decides the order of simultaneous events."""

    log: RunLog

    def _note(self, task: Task, method: str, *args: float) -> None:
        if task.frame is not None and not task.frame.is_busy:
            task.frame.add(Call.SUSPEND, method, *args)
            self.log.takes_turns |= method == "catch_up"

    def catch_up(self, task: Task) -> None:
        """Log the call, and make it."""
        self._note(task, "catch_up")
        super().catch_up(task)

    def give_way(self, task: Task) -> None:
        """Log the call, and make it."""
        self._note(task, "give_way")
        super().give_way(task)

    def look_ahead(self, task: Task, seconds: float) -> None:
        """Log the call, and make it."""
        self._note(task, "look_ahead", float(seconds))
        super().look_ahead(task, seconds)

    def stand_aside(self, task: Task) -> None:
        """Make the call, which happens when real time says so."""
        self.log.refuse("a thread of the script waits for other ranks")
        super().stand_aside(task)


class _Drawn(float):
    """A duration of the compute model [s], which knows the draw that it has come from."""

    __slots__ = ("frame", "number")

    frame: Frame
    number: int


@final
class LoggingClock(SimClock):
    """The clock of a task whose calls are logged."""

    def __init__(self, engine: LoggingEngine, task: Task) -> None:
        super().__init__(engine, task)
        self.log = engine.log
        if self.log.has_processes:
            self.log.traits = read_traits(self)
        else:
            self.on_read = self._refuse_reading
            self.timeline = Timeline(wait=lambda: None)  # each stamp is delivered at once
            self.timeline.keeps_tape = True
            # The operations then make these calls on any network, which may ignore them.
            self.times_sums = True
            self.calibrated = True

    @property
    def _frame(self) -> Frame:
        return cast(Frame, self._task.frame)

    def _refuse_reading(self, what: str) -> None:
        if not self.log.obstacle:
            self.log.refuse(f"{format_line(find_caller())} reads {what}")

    def now(self) -> float:
        """Return the time [s]. A process predicts it, and so must watch its own readers."""
        if self.on_read is not None:
            self.on_read("the clock")
        return super().now()

    @property
    def bytes_sent(self) -> int:
        """Payload bytes sent, which depend on how far background tasks have got."""
        if self.on_read is not None:
            self.on_read("the bytes sent")
        return super().bytes_sent

    def stamp(self) -> Stamp:
        """Return the time and the bytes sent, as numbers whose arithmetic is recorded."""
        assert self.timeline is not None
        stamp = self.timeline.stamp()
        self.timeline.deliver([self.read_stamp()])
        return stamp

    def read_stamp(self) -> tuple[float, int]:
        """Log a reading for dectool's own accounts, and return it."""
        if self._task.name:
            self.log.refuse("a background operation measures its time")
        self._frame.add(Call.STAMP)
        return super().read_stamp()

    def elapse(self, seconds: float) -> None:
        """Log a fixed duration, and let it pass."""
        self._frame.add(Call.ELAPSE, float(seconds))
        self._run(super().elapse, seconds)

    def compute(self, flops: float | None) -> None:
        """Log one computation, and let it pass."""
        self.elapse_share(self.draw(flops), 1.0)

    def draw(self, flops: float | None) -> float:
        """Log the work of a computation, and return its duration [s]."""
        if self.log.has_processes:  # the process reports the durations that result
            return super().draw(flops)
        if self._task.name:  # the order of a rank's draws would depend on the network
            self.log.refuse("a background operation computes")
        drawn = _Drawn(super().draw(flops))
        frame = self._frame
        operators = tuple(map(tuple, getattr(flops, "operators", None) or ()))
        count = None if flops is None else int(flops) if isinstance(flops, int) else float(flops)
        frame.add(Call.DRAW, count, operators)
        frame.draws += 1
        drawn.frame = frame
        drawn.number = frame.draws
        return drawn

    def elapse_share(self, drawn: float, share: float) -> None:
        """Log a share of a computation, and let it pass."""
        frame = self._frame
        if not (isinstance(drawn, _Drawn) and drawn.frame is frame):
            self.log.refuse("a computation is divided between tasks")
        else:
            age = frame.draws - drawn.number + 1
            self.log.reach = max(self.log.reach, age)
            frame.add(Call.ELAPSE_DRAWN, age, float(share))
        self._run(super().elapse, drawn * share)

    def _use_device(self, what: str, nbytes: float, compressor: str) -> None:
        """Log a compression or a sum, and let its time pass."""
        self._frame.add(Call.SPEND, what, _to_plain(nbytes), compressor)
        self._run(super()._use_device, what, nbytes, compressor)

    def add_bytes(self, nbytes: int) -> None:
        """Log bytes that belong to no single message, and count them."""
        self._frame.add(Call.ADD_BYTES, nbytes)
        super().add_bytes(nbytes)

    def _charge_launches(self, count: Callable[[], StepLaunches]) -> None:
        """Log launches and waits even without a GPU, since the run may be timed again on one."""
        launches = count()
        for what, number in (("launch", launches.operators), ("wait", launches.waits)):
            if number:
                self.spend(what, number)

    def spend_on(self, compressor: Compressor, what: str, nbytes: int) -> None:
        """Do :meth:`spend` with the compressor's name, which another network may have a use for."""
        self.spend(what, nbytes, compressor_name(compressor))

    def join(self, call: CollectiveCall) -> Pending | None:
        """Log the start of a collective, and enter it."""
        frame = self._frame
        frame.select(call.channel)
        receipt = None if self._engine.meetings is None else super().join(call)
        # A process makes other calls in a measured collective.
        measured = receipt is not None if self.log.has_processes else None
        ranks = tuple(map(int, call.ranks))
        frame.add(Call.JOIN, ranks, call.operation, int(call.nbytes), int(call.narrow), measured)
        return receipt

    def leave(self, receipt: Pending | None) -> None:
        """End a measured collective; without processes, the operations log the end of any."""
        if self.log.has_processes:
            self._frame.add(Call.LEAVE)
        super().leave(receipt)

    def note_collective_end(self, *, is_empty: bool) -> None:
        """Log the end of a collective that another network may have measured."""
        if is_empty:
            self.log.refuse("meta tensors send no messages in a measured collective")
        self._frame.add(Call.LEAVE)

    def _run(self, call: Callable[..., None], *args: object) -> None:
        frame = self._frame
        frame.is_busy = True
        call(*args)
        frame.is_busy = False


@final
class LoggingOperations(SimOperations):
    """The operations of a rank whose calls are logged."""

    def __init__(self, engine: LoggingEngine, task: Task, *, local_size: int) -> None:
        super().__init__(engine, task, local_size=local_size)
        self.clock = LoggingClock(engine, task)
        self._log = engine.log
        task.frame = self._log.programs[task.state.rank]

    @property
    def _frame(self) -> Frame:
        return cast(Frame, self.task.frame)

    def _post(self, message: Message, dest: int, channel: Channel) -> None:
        """Log a message, and send it."""
        frame = self._frame
        frame.select(channel)
        frame.add(Call.POST, int(self.world(dest)), *_measure(message, channel))
        frame.is_busy = True
        super()._post(message, dest, channel)
        frame.is_busy = False

    def expect(self, source: int, channel: Channel) -> Pending:
        """Log a receive, and return its receipt."""
        frame = self._frame
        frame.select(channel)
        frame.add(Call.EXPECT, int(self.world(source)))
        receipt = cast(Receipt, super().expect(source, channel))
        receipt.origin = frame.name_receipt()
        return receipt

    def find_sender(self, channel: Channel, until: float) -> int | None:
        """Wait for any rank; on another network, another one may be first."""
        self._log.refuse("the program calls recv_any, whose result depends on the network")
        return super().find_sender(channel, until)

    def wait(self, pending: Sequence[Pending]) -> list[Any]:
        """Log a wait, and block."""
        frame = self._frame
        frame.add(Call.WAIT, *[frame.find_age(getattr(p, "origin", None)) for p in pending])
        return super().wait(pending)

    def trade(self, message: Message, plan: NeighborPlan, channel: Channel) -> list[Any]:
        """Log an exchange with the neighbors, and make it."""
        frame = self._frame
        frame.select(channel)
        out = tuple([int(self.world(dest)) for dest in plan.destinations])
        into = tuple([int(self.world(source)) for source in plan.sources])
        frame.add(Call.TRADE, out, into, *_measure(message, channel))
        frame.is_busy = True
        received = super().trade(message, plan, channel)
        frame.is_busy = False
        return received

    def background(self, work: Callable[[Self], Any]) -> Pending:
        """Start a task that has a frame of its own."""

        def run(twin: Self) -> Any:
            twin.task.frame = child
            try:
                return work(twin)
            finally:  # also that of a task which still waits when the run ends
                child.end()

        frame = self._frame
        twin, number = self.twin()
        child = frame.begin(Call.BACKGROUND, twin.context)
        receipt = self.start_twin(twin, number, run)
        receipt.origin = frame.name_receipt()
        return receipt

    def follow_rounds(
        self,
        rounds: Rounds,
        data: Sequence[Buffer],
        dtypes: Sequence[str],
        op: str | None,
        channel: Channel,
        layout: Layout | None,
        cuts: Sequence[Any] | None,
    ) -> Sequence[Buffer]:
        """Run a collective, as one entry."""
        with self._collective_frame(channel):
            return super().follow_rounds(rounds, data, dtypes, op, channel, layout, cuts)

    def trade_rows(
        self, buffers: Sequence[Buffer], layout: Layout, channel: Channel
    ) -> list[Message]:
        """Run an all-to-all, as one entry."""
        with self._collective_frame(channel):
            return super().trade_rows(buffers, layout, channel)

    @contextmanager
    def _collective_frame(self, channel: Channel) -> Iterator[None]:
        """Log the calls within the block in a frame of their own."""
        outer = self._frame
        self.task.frame = outer.begin(Call.COLLECTIVE, channel)
        try:
            yield
        finally:
            self._frame.end()
            self.task.frame = outer

    def ready(self, pending: Sequence[Pending]) -> bool:
        """Test for completion, which depends on the network."""
        self._log.refuse("a rank tests whether an operation is complete")
        return super().ready(pending)

    def arrived(self, pending: Pending) -> bool:
        """Test for completion, which depends on the network."""
        self._log.refuse("a rank tests whether a message has arrived")
        return super().arrived(pending)

    def open_window(self, opening: Opening) -> Store:
        """Open a window, whose values depend on the network."""
        self._log.refuse("it communicates asynchronously, through a window")
        return super().open_window(opening)


def _to_plain(nbytes: float) -> float:
    """Return a size as JSON stores it; only that in a scaled collective has a fraction."""
    return float(nbytes) if nbytes % 1 else int(nbytes)


def _measure(message: Message, channel: Channel) -> tuple[float, float]:
    """Return the size of a message, and that between GPUs [byte]."""
    nbytes = _to_plain(message.nbytes)
    if message.layout is None:
        return nbytes, nbytes
    narrow = _to_plain(count_narrow(message, message.layout))
    return nbytes, narrow if narrow != nbytes and is_allreduce(channel) else nbytes


@final
class _OpenLog:
    """A log that a starting simulation has taken."""

    def __init__(self, log: RunLog) -> None:
        log.obstacle = ""
        self._log = log

    def refuse(self, reason: str) -> None:
        self._log.refuse(reason)

    def create_engine(self, seed: int, *args: Any) -> tuple[Engine, type[SimOperations]]:
        engine = LoggingEngine(*args)
        engine.log = self._log
        self._log.seed = seed
        self._log.programs = [Frame(self._log) for _ in range(engine.size)]
        return engine, LoggingOperations


@contextmanager
def logging_run(*, has_processes: bool) -> Iterator[RunLog]:
    """Yield the log of the first simulation that starts in the block."""
    log = RunLog(has_processes=has_processes)
    with REQUESTED_LOG.set(partial(_OpenLog, log)):
        yield log
