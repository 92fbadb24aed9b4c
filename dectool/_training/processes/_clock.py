"""The virtual clock of a rank's process.

The invariant: ``peer.state`` describes the program as the simulator will have it once it has
executed all calls so far, or says that this is unknown. A script waits for the simulator only when
it needs the values of other ranks, or reads a clock that is unknown.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, ClassVar, Self, cast, final

from dectool._gpu_work import StepLaunches
from dectool._training.processes._lookahead import Lookahead
from dectool._training.processes._remote_calls import ClockState, Proxy, RankPeer, call_method
from dectool.communicator import Pending, Settings
from dectool.communicator._timeline import Number, Stamp
from dectool.communicator.arrays._layout import is_meta
from dectool.compression import Compressor
from dectool.errors import ArgumentError
from dectool.sim._calibrated import CollectiveClock
from dectool.sim._operations import SimClock, SimOperations
from dectool.sim.compute import _ComputeTimes
from dectool.sim.fabric._calibration import compressor_name
from dectool.sim.fabric._collective_calls import CollectiveCall


@final
class RemoteClock(CollectiveClock):
    """The virtual clock of a task.

    Args:
        peer: The process's end of the connection.
        stand_in: The rank's :class:`StandIn` in the simulator.
        mirror: The simulator's clock.
        rank: The rank.
        settings: Those of the run.

    Attributes:
        stopwatch: The work of the process that the clock does not show yet.
    """

    virtual: ClassVar[bool] = True

    def __init__(
        self, peer: RankPeer, stand_in: Proxy, mirror: Proxy, rank: int, settings: Settings
    ) -> None:
        super().__init__(settings.seed, rank)
        self.peer = peer
        self.stand_in = stand_in
        self.mirror = mirror
        self.stopwatch = peer.stopwatch
        self.times_sums, self.calibrated, self.has_device = peer.apply(_read_traits, mirror)
        self._rank = rank
        self._has_faults = bool(settings.faults)
        self._is_program = True
        self._times = _ComputeTimes(settings.compute, settings.size, settings.seed)
        self._draw_all = functools.lru_cache(1)(self._times.drawn)  # each is needed twice
        self._draws: int | None = None  # their number, if this process makes them
        self._lookahead = Lookahead()
        # Set where a script's operators are timed, which includes the host's time for them.
        self.on_launches: Callable[[StepLaunches], None] | None = None

    def of(self, mirror: Proxy) -> Self:
        """Return the clock of a background task."""
        clock = copy.copy(self)
        clock.mirror = mirror
        clock._is_program = False
        return clock

    # -- running ahead -----------------------------------------------------------------------------

    def run_ahead(self, directory: str) -> None:
        """Let a script compute in parallel with others; its output passes through a directory.

        Not with faults, since a rank must do nothing after the simulated time of its crash. Rank 0
        runs alone until it first waits for another: it fills the caches that the others read,
        reports a wrong argument once, and shows how much memory the others will need.
        """
        if not self._has_faults:
            self.peer.runs_ahead = True
            self.peer.overlaps = self._rank > 0
            self.peer.output.redirect(directory)
            self.timeline = self.peer.timeline
            self._draws = 0
            self.peer.synchronize()  # the simulator learns that it can start the next rank

    def keep_in_step(self) -> None:
        """Wait for the simulator in every call from now on."""
        self.peek()  # from which on its time is known
        self.peer.runs_ahead = False
        self.peer.overlaps = False

    @property
    def _is_ahead(self) -> bool:
        """Whether the running task is a program that runs ahead of the simulator."""
        peer = self.peer
        return peer.runs_ahead and self._is_program and peer.conversation() == peer.main

    def tell(self, target: Proxy, method: str, *args: Any) -> None:
        """Call a method in the simulator; a rank that runs ahead does not wait for it."""
        if self.peer.runs_ahead:
            self.peer.tell(call_method, target, method, args)
            self.stopwatch.resume()
        else:
            target.call(method, *args)

    def create(self, target: Proxy, method: str, *args: Any) -> Proxy:
        """Do :meth:`tell` for a method whose result stays in the simulator."""
        if not self.peer.runs_ahead:
            return cast(Proxy, target.call(method, *args))
        result = self.peer.promise()
        self.peer.tell(call_method, target, method, args, result=result)
        self.stopwatch.resume()
        return result

    def predict(self, seconds: float | None) -> None:
        """Note how long the call that was just told takes [s]; ``None`` if that is unknown."""
        if self._is_ahead and seconds != 0.0:
            self._lookahead.note_work(seconds or 0.0)
            state = self.peer.state
            if seconds is not None and state.is_exact:
                self.peer.state = state._replace(now=state.now + seconds)
            else:
                self.peer.state = ClockState(state.now)

    def begin_forward(self, flops: float | None) -> None:
        """Let other ranks start while this one computes, if it has waited to learn its time."""
        if not self._is_ahead or self._draws is None:
            return
        if self.stopwatch.measured:
            seconds = self._lookahead.begin_forward(self.stopwatch.read_pace())
        else:
            try:
                duration = self._compute_duration(self._draws, flops)
            except ArgumentError:  # the model needs the FLOP count
                return
            seconds = self._lookahead.begin_forward(duration, longest=duration)
        if seconds and self.peer.state.is_known:
            with self.stopwatch.set_aside():
                self.peer.tell(_look_ahead, self.mirror, seconds)
                self.peer.flush()

    def note_overlap(self) -> None:
        """Note communication that overlaps with the program, and may slow its computations."""
        if self._is_ahead and self.has_device:
            self.peer.state = self.peer.state._replace(is_exact=False)

    def publish(self) -> None:
        """Show the simulator the program's progress, up to which other ranks may then run."""
        if self._is_ahead:
            self.peer.flush()
        self.stopwatch.resume()

    def report_progress(self) -> None:
        """Let ranks start whose measured clocks are only just ahead of this one's last report."""
        if self.stopwatch.times_host and self._is_ahead:
            self._publish_work()

    def _publish_work(self) -> None:
        if self.stopwatch.peek():
            self.charge()
            self.publish()

    def note_waiting_thread(self) -> None:
        """Let other ranks run if the program is blocked; a thread calls it while it needs them."""
        self.peer.report_stall()

    def charge(self) -> None:
        """Pause the stopwatch, and add its time to the clock with the next message."""
        if seconds := self.stopwatch.collect():
            self.peer.tell(_charge, self.mirror, seconds)
            self.predict(seconds)

    def after_work(self, target: Proxy, method: str, *args: Any) -> Any:
        """Advance the clock by the work done so far, then call a method in the simulator."""
        self.charge()
        return target.call(method, *args)

    def prepare_send(self) -> None:
        """Advance the clock by the work done so far, before a message or a task starts."""
        self.charge()
        if self._is_ahead:
            self._lookahead.end_silence()

    def prepare_wait(self) -> None:
        """Advance the clock by the work done so far, before a wait for other ranks."""
        self.peer.overlaps = self.peer.runs_ahead
        self.prepare_send()

    # -- time --------------------------------------------------------------------------------------

    @property
    def latest(self) -> float:
        """The last known virtual time, without the work that is yet to be reported [s]."""
        return self.peer.state.now

    def estimate(self) -> float:
        """Return a lower bound of the program's virtual time [s]; any thread may ask."""
        return self.latest + self.stopwatch.peek()

    def peek(self) -> float:
        """Return the program's virtual time [s], without charging its work."""
        if self._is_ahead and not self.peer.state.is_known:
            self.peer.synchronize()
        return self.estimate()

    def peek_deferred(self) -> Number:
        """Do :meth:`peek` for bookkeeping, without a wait."""
        if not self._is_ahead:
            return self.estimate()
        return self._defer_stamp().time + self.stopwatch.peek()

    def stamp(self) -> Stamp:
        """Return the time and the bytes sent, without a wait if the rank runs ahead."""
        if not self._is_ahead:
            return super().stamp()
        self._publish_work()
        return self._defer_stamp()

    def _defer_stamp(self) -> Stamp:
        self.peer.tell(call_method, self.stand_in, "read_stamp", (self.mirror,))
        return self.peer.timeline.stamp()

    def catch_up(self) -> None:
        """Let the ranks run whose clocks are behind this one."""
        self.peer.apply(_catch_up, self.mirror, self.stopwatch.collect())

    def give_way(self) -> None:
        """Let all other events up to this clock happen; the ranks that await others then look."""
        self.peer.apply(_give_way, self.mirror)

    def await_others(self, deadline: float) -> bool:
        """Advance to the next instant at which something happens, but not past a time [s].

        Returns:
            Whether nothing can happen, since all ranks wait; the clock then stays.
        """
        return cast(bool, self.peer.apply(_await_others, self.mirror, deadline))

    @contextmanager
    def taking_turn(self) -> Iterator[None]:
        """Run a block at the rank's time, before or after those of other ranks, never with them."""
        peer = self.peer
        overlaps = peer.overlaps
        peer.overlaps = False
        try:
            self.catch_up()
            yield
        finally:
            peer.overlaps = overlaps and peer.runs_ahead
        self.publish()

    def now(self) -> float:
        """Return the virtual time [s]."""
        if not self._is_ahead:
            return cast(float, self.after_work(self.mirror, "now"))
        self._publish_work()
        if not self.peer.state.is_known:
            self.peer.synchronize()
        return self.latest

    def elapse(self, seconds: float) -> None:
        """Advance the clock."""
        self.charge()
        self.tell(self.mirror, "elapse", seconds)
        self.predict(seconds)
        self.publish()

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
        self._draws += 1
        return self._compute_duration(self._draws - 1, flops)

    def _compute_duration(self, number: int, flops: float | None) -> float:
        model = self._times.model
        if model is None:
            return 0.0
        return float(model.seconds(self._draw_all(number), flops)[self._rank])

    def spend(self, what: str, nbytes: int, compressor: str = "") -> None:
        """Advance the clock by the modeled time of a codec."""
        if self.has_device:
            self.stopwatch.pause()
            self._tell_unpredicted("spend", what, nbytes, compressor)

    def spend_on(self, compressor: Compressor, what: str, nbytes: int) -> None:
        """Advance the clock by the modeled time of this compressor."""
        if self.has_device:
            self.spend(what, nbytes, compressor_name(compressor))

    def _charge_launches(self, count: Callable[[], StepLaunches]) -> None:
        """Advance the clock by the time of a strategy's launches and waits on a modeled GPU."""
        model = self._times.model
        if self.on_launches is not None:
            self.on_launches(count())
        elif model is not None and model.gpu(self._rank) is not None:
            launches = count()
            self.spend("launch", launches.operators)
            self.spend("wait", launches.waits)

    def _tell_unpredicted(self, method: str, *args: Any) -> None:
        self.tell(self.mirror, method, *args)
        self.predict(None)
        self.publish()

    def join(self, call: CollectiveCall) -> Pending | None:
        """Enter a collective; return what :meth:`leave` needs."""
        self.prepare_send()
        if not self.peer.runs_ahead or any(map(is_meta, call.layout.leaves if call.layout else ())):
            # Whether meta tensors need messages depends on the answer.
            return cast("Pending | None", self.mirror.call("join", call))
        self.predict(None)
        return cast(Pending, self.create(self.mirror, "join", call))

    def leave(self, receipt: Pending | None) -> None:
        """Wait for the end of a measured collective."""
        self.charge()
        self._tell_unpredicted("leave", receipt)

    @property
    def bytes_sent(self) -> int:
        """Payload bytes that this rank has sent."""
        return cast(int, self.mirror.get("bytes_sent"))

    def _discount(self, nbytes: int, messages: int = 1) -> None:
        self.mirror.call("_discount", nbytes, messages)

    def observe(self, step: int, value: Any) -> None:
        """Pass a value to the run's observer."""
        self.mirror.call("observe", step, value)


# -- in the simulator ------------------------------------------------------------------------------


def describe_clock(ops: SimOperations) -> ClockState:
    """Return the state of a rank's program."""
    task = ops.task
    device = ops.clock.device
    is_exact = not task.untimed and (device is None or device.is_free(task))
    return ClockState(float(task.clock), is_known=True, is_exact=is_exact)


def _read_traits(clock: SimClock) -> tuple[bool, bool, bool]:
    return clock.times_sums, clock.calibrated, clock.device is not None


def _charge(clock: SimClock, seconds: float) -> None:
    if not clock._task.untimed:  # the time of a calibrated collective includes its work
        clock.elapse(seconds)


def _look_ahead(clock: SimClock, seconds: float) -> None:
    clock._engine.look_ahead(clock._task, seconds)


def _give_way(clock: SimClock) -> None:
    clock._engine.give_way(clock._task)


def _await_others(clock: SimClock, deadline: float) -> bool:
    is_idle = clock._engine.await_others(clock._task, deadline)
    if (seconds := clock._engine.env.now - clock._task.clock) > 0.0:
        clock.elapse(seconds)
    return is_idle


def _catch_up(clock: SimClock, seconds: float) -> None:
    clock.elapse(seconds)
    clock._engine.catch_up(clock._task)
