"""The virtual clock of a rank's process.

The invariant: ``peer.state`` describes the program as the simulator will have it once it has
executed all calls so far. A script waits only for calls whose effect on that state it cannot
predict, so it computes from one receive to the next without the simulator.
"""

from __future__ import annotations

import copy
import itertools
from collections.abc import Iterator
from typing import Any, ClassVar, Self, cast, final

from dectool.communicator import Channel, Message, Pending, Settings
from dectool.compression import Compressor
from dectool.sim._calibrated import CollectiveClock
from dectool.sim._operations import SimClock, SimOperations
from dectool.sim.compute import ComputeTimes
from dectool.sim.fabric._calibration import compressor_name
from dectool.sim.fabric._meetings import CollectiveCall
from dectool.sim.processes._peer import ClockState, Proxy, RankPeer, Reference, call_method


@final
class RemoteClock(CollectiveClock):
    """The virtual clock of a task.

    Args:
        peer: The process's end of the connection.
        mirror: The simulator's clock.
        rank: The rank.
        settings: Those of the run.

    Attributes:
        stopwatch: The work of the process that the clock does not show yet.
    """

    virtual: ClassVar[bool] = True

    def __init__(self, peer: RankPeer, mirror: Proxy, rank: int, settings: Settings) -> None:
        super().__init__(settings.seed, rank)
        self._peer, self.mirror, self.stopwatch = peer, mirror, peer.stopwatch
        self.times_sums, self.calibrated, self._has_device = peer.apply(_read_traits, mirror)
        self._rank, self._has_faults, self._is_program = rank, bool(settings.faults), True
        self._times = ComputeTimes(settings.compute, settings.size, settings.seed)
        self._draws: Iterator[int] | None = None

    def of(self, mirror: Proxy) -> Self:
        """Return the clock of a background task."""
        clock = copy.copy(self)
        clock.mirror, clock._is_program = mirror, False
        return clock

    # -- running ahead -----------------------------------------------------------------------------

    def run_ahead(self, directory: str) -> None:
        """Let a script compute beside other ranks; its output passes through a directory.

        Not with faults, since a rank must do nothing after the simulated time of its crash.
        """
        if not self._has_faults:
            self._peer.runs_ahead, self._draws = True, itertools.count()
            self._peer.output.redirect(directory)

    def keep_in_step(self) -> None:
        """Wait for the simulator in every call from now on."""
        self._peer.runs_ahead = self._peer.overlaps = False

    def _is_predicted(self) -> bool:
        """Return whether ``peer.state`` describes the running task."""
        peer = self._peer
        return peer.runs_ahead and self._is_program and peer.conversation() == peer.main

    def _tell_work(self, overhead: float = 0.0) -> bool:
        """Tell the work so far, and predict an overhead [s] after it; return whether it could."""
        peer = self._peer
        is_predicted = self._is_predicted() and peer.state.is_exact
        if not (is_predicted or (peer.runs_ahead and not self._is_program)):
            return False
        seconds = self.charge()
        if is_predicted:  # the simulator's additions, in its order
            peer.state = peer.state._replace(now=peer.state.now + seconds + overhead)
        self.stopwatch.resume()
        return True

    def _publish(self) -> None:
        """Show the simulator the program's progress, up to which other ranks may then run."""
        self._peer.flush()
        self.stopwatch.resume()

    def report_progress(self) -> None:
        """Let ranks start whose measured clocks are only just ahead of this one's last report."""
        if self.stopwatch.times_host and self._is_predicted() and self._peer.state.is_exact:
            self.now()

    def note_waiting_thread(self) -> None:
        """Let other ranks run if the program is blocked; a thread calls it while it needs them."""
        self._peer.report_stall()

    def charge(self) -> float:
        """Pause the stopwatch, add its time to the clock with the next message, and return it."""
        if seconds := self.stopwatch.collect():
            self._peer.tell(_charge, self.mirror, seconds)
        return seconds

    def after_work(self, target: Proxy, method: str, *args: Any) -> Any:
        """Advance the clock by the work done so far, then call a method in the simulator."""
        self.charge()
        return target.call(method, *args)

    def block(self, target: Proxy, method: str, *args: Any) -> Any:
        """Call a method that waits for other ranks, as :meth:`after_work` does.

        Until its first such call, a script runs alone: rank 0 reports a wrong argument once, and
        shows how much memory the others will need.
        """
        self._peer.overlaps = self._peer.runs_ahead
        return self.after_work(target, method, *args)

    def post(
        self, ops: Proxy, message: Message, dest: int, channel: Channel, overhead: float
    ) -> None:
        """Send a message, which takes the sender an overhead [s]."""
        if not self._tell_work(overhead):
            self.after_work(ops, "post", message, dest, channel)
            return
        self._peer.tell(call_method, ops, "post", (message, dest, channel))
        if (sent := self._peer.state.sent) is not None:
            # On GPUs, the simulator counts the partial sums of half precision in 16 bits.
            is_sum = any(str(part).startswith("allreduce") for part in channel)
            sent = None if is_sum else sent + message.nbytes
            self._peer.state = self._peer.state._replace(sent=sent)

    def expect(self, ops: Proxy, source: int, channel: Channel) -> Any:
        """Return the receipt of a message."""
        if not self._peer.runs_ahead:
            return ops.call("expect", source, channel)
        if self._has_device:  # the transfer slows computations
            self._peer.state = self._peer.state._replace(is_exact=False)
        return self._peer.promise(call_method, ops, "expect", (source, channel))

    def start_background(self, ops: Proxy, run: Reference) -> Any:
        """Start a task, and return its receipt."""
        if not self._tell_work():
            self.charge()
            return self._peer.apply(_start_background, ops, run)
        now, _, is_exact = self._peer.state
        self._peer.state = ClockState(now, None, is_exact and not self._has_device)
        return self._peer.promise(_start_background, ops, run)

    # -- time --------------------------------------------------------------------------------------

    @property
    def latest(self) -> float:
        """The program's virtual time without the work that it has yet to report [s]."""
        return self._peer.state.now

    def peek(self) -> float:
        """Return the program's virtual time [s] without a call; any thread may ask."""
        return self.latest + self.stopwatch.peek()

    def catch_up(self) -> None:
        """Let the ranks run whose clocks are behind this one."""
        self._peer.apply(_catch_up, self.mirror, self.stopwatch.collect())

    def now(self) -> float:
        """Return the virtual time [s]."""
        before = self.latest
        if self._is_predicted() and (not self.stopwatch.peek() or self._tell_work()):
            if self.latest > before:
                self._publish()
            return self.latest
        return cast(float, self.after_work(self.mirror, "now"))

    def elapse(self, seconds: float) -> None:
        """Advance the clock."""
        if self._is_predicted() and self._tell_work(seconds):
            self._peer.tell(call_method, self.mirror, "elapse", (seconds,))
            self._publish()
        else:
            self.after_work(self.mirror, "elapse", seconds)

    def compute(self, flops: float | None) -> None:
        """Advance the clock by one computation."""
        self.elapse(self.draw(flops))

    def draw(self, flops: float | None) -> float:
        """Return the measured or modeled duration of the next computation [s]."""
        return self.stopwatch.take(lambda: self.modeled(flops))

    def modeled(self, flops: float | None = None) -> float:
        """Return the next duration of the compute model [s]."""
        if self._draws is None or self._times.model is None:
            return cast(float, self.mirror.call("draw", flops))
        return float(self._times.all_ranks(next(self._draws), flops)[self._rank])

    def spend(self, what: str, nbytes: int) -> None:
        """Advance the clock by the modeled time of a codec."""
        if self._has_device:
            self.mirror.call("spend", what, nbytes)

    def spend_on(self, compressor: Compressor, what: str, nbytes: int) -> None:
        """Advance the clock by the modeled time of this compressor."""
        if self._has_device:
            self.mirror.call("spend", what, nbytes, compressor_name(compressor))

    def join(self, call: CollectiveCall) -> Pending | None:
        """Enter a collective; return its receipt if it is measured."""
        return cast("Pending | None", self.after_work(self.mirror, "join", call))

    def leave(self, receipt: Pending | None) -> None:
        """Wait for the end of a measured collective."""
        self.after_work(self.mirror, "leave", receipt)

    @property
    def bytes_sent(self) -> int:
        """Payload bytes that this rank has sent."""
        if self._is_predicted() and (sent := self._peer.state.sent) is not None:
            return sent
        return cast(int, self.mirror.get("bytes_sent"))

    def observe(self, step: int, value: Any) -> None:
        """Pass a value to the run's observer."""
        self.mirror.call("observe", step, value)


# -- in the simulator ------------------------------------------------------------------------------


def describe_clock(ops: SimOperations) -> ClockState:
    """Return the state of a rank's program."""
    task, device = ops.task, ops.clock.device
    sent = task.state.bytes if task.state.tasks == 1 else None
    is_exact = not task.untimed and (device is None or device.is_free(task))
    return ClockState(float(task.clock), sent, is_exact)


def _read_traits(clock: SimClock) -> tuple[bool, bool, bool]:
    return clock.times_sums, clock.calibrated, clock.device is not None


def _start_background(ops: SimOperations, run: Proxy) -> Pending:
    return ops.background(lambda twin: run(twin, twin.clock, twin.context, twin.first))


def _charge(clock: SimClock, seconds: float) -> None:
    if not clock._task.untimed:  # the time of a calibrated collective includes its work
        clock.elapse(seconds)


def _catch_up(clock: SimClock, seconds: float) -> None:
    clock.elapse(seconds)
    clock._engine.catch_up(clock._task)
