"""Trace events of real processes, timed by ``time.perf_counter``, and the trace of all ranks."""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from time import perf_counter
from typing import TYPE_CHECKING, Any, final

from dectool.backends._jobs._deadlock_report import Awaited
from dectool.communicator import Channel
from dectool.communicator._wait_report import ANY_RANK

if TYPE_CHECKING:
    from dectool.sim.trace import Trace


@final
class TraceRecorder:
    """Records when a rank is blocked, and when its messages are sent and received.

    Messages between two ranks on one channel arrive in order, so the k-th send of one process
    matches the k-th arrival at the other, and tracing adds nothing to a message. Threads only
    append to the lists. All ranks are world ranks.

    Attributes:
        offset: Clock of rank 0 minus the clock of this process [s].
        start: Start of the program.
        end: End of the program.
        spans: (kind, start, end, label) of each wait and background operation.
        sends: (destination, channel, bytes, time); bytes are ``None`` for a control message.
        arrivals: (sources, channel, time) of messages that were received together.
        transfers: (source, destination, bytes, start, end, channel) of each transfer that this
            process timed at both ends.
        uses: (source, time, age, window) of each use of a neighbor's value in a window.
    """

    def __init__(self) -> None:
        """Create an empty record of one rank's waits and messages, in ``perf_counter`` seconds."""
        # The clock of rank 0 minus that of this process.
        self.offset = 0.0
        # When the program began and ended; 0 until then.
        self.start = 0.0
        self.end = 0.0
        # (kind, start, end, label) of each wait and background operation.
        self.spans: list[tuple[str, float, float, str]] = []
        # (destination, channel, bytes, time); the bytes are None for a control message.
        self.sends: list[tuple[int, Channel, int | None, float]] = []
        # (sources, channel, time) of messages that were received together.
        self.arrivals: list[tuple[tuple[int, ...], Channel, float]] = []
        # (source, destination, bytes, start, end, channel) of transfers timed here at both ends.
        self.transfers: list[tuple[int, int, int, float, float, Channel]] = []
        # (source, time, age, window) of each use of a neighbor's value in a window.
        self.uses: list[tuple[int, float, float, str]] = []

    def record_wait(self, start: float, sources: Iterable[int]) -> None:
        """Record that the program was blocked on some ranks from ``start`` until now."""
        ranks = ", ".join("any rank" if j == ANY_RANK else str(j) for j in sorted(set(sources)))
        label = f"wait for {ranks}" if ranks else "wait"
        self.spans.append(("wait", start, perf_counter(), label))

    def timed_wait(
        self, done: Callable[[], bool], missing: Callable[[], Sequence[Awaited]]
    ) -> Callable[[], bool]:
        """Wrap ``done``, the polled condition of a wait, so that the wait is added to the trace.

        The span is recorded when the condition becomes true, unless it was from the start.
        ``missing`` returns the outstanding receives, whose sources at the first poll label the
        span.
        """
        start = perf_counter()
        sources: list[int] | None = None

        def timed() -> bool:
            nonlocal sources
            if not done():
                if sources is None:
                    sources = [receipt.source for receipt in missing()]
                return False
            if sources is not None:
                self.record_wait(start, sources)
            return True

        return timed

    def timed_work(self, work: Callable[[Any], Any], label: str) -> Callable[[Any], Any]:
        """Wrap a non-blocking operation, which is recorded when it completes."""
        start = perf_counter()

        def timed(ops: Any) -> Any:
            result = work(ops)
            self.spans.append(("background", start, perf_counter(), label))
            return result

        return timed

    def sent(self, dest: int, channel: Channel, nbytes: int | None, at: float = 0.0) -> None:
        """Record a send, by default at the current time."""
        self.sends.append((dest, channel, nbytes, at or perf_counter()))

    def arrived(self, channel: Channel, *sources: int) -> None:
        """Record that one message from each source is complete now."""
        self.arrivals.append((sources, channel, perf_counter()))

    def record_ages(
        self, ages: Mapping[int, float], world: Callable[[int], int], window: Any
    ) -> None:
        """Record the use of a window's slots, given their ages [s] by rank in its communicator."""
        now = perf_counter()
        self.uses += [(world(j), now, age, window) for j, age in ages.items() if age < math.inf]

    def record_transfer(
        self, source: int, dest: int, nbytes: int, start: float, channel: Channel
    ) -> None:
        """Record a transfer from ``start`` until now."""
        self.transfers.append((source, dest, nbytes, start, perf_counter(), channel))


def merged_trace(recorders: Sequence[TraceRecorder]) -> Trace:
    """Return the trace of all ranks; time 0 is the start of the first program.

    Each rank's times are shifted to the clock of rank 0. A message is reconstructed by matching the
    k-th send on a channel with the k-th arrival at its destination.
    """
    from dectool.sim.trace import Trace

    trace = Trace(len(recorders))
    # The recorder of a lost rank is empty, and has no end.
    origin = min(recorder.start + recorder.offset for recorder in recorders if recorder.end)
    shifts = [recorder.offset - origin for recorder in recorders]
    sends: dict[Any, deque[tuple[int | None, float]]] = defaultdict(deque)
    for rank, (recorder, shift) in enumerate(zip(recorders, shifts, strict=True)):
        for kind, start, end, label in _spans(recorder):
            trace.span(rank, kind, start + shift, end + shift, label)
        for dest, channel, nbytes, start in recorder.sends:
            sends[rank, dest, channel].append((nbytes, start + shift))
        for source, dest, nbytes, start, end, channel in recorder.transfers:
            trace.message(source, dest, nbytes, start + shift, end + shift, channel)
        for source, time, age, window in recorder.uses:
            trace.use(rank, source, time + shift, age, window)
    for rank, (recorder, shift) in enumerate(zip(recorders, shifts, strict=True)):
        for sources, channel, end in recorder.arrivals:
            matched_sends = {
                j: queue.popleft() for j in sources if (queue := sends[j, rank, channel])
            }
            # Values that are summed in shared memory are read once the last has been written.
            start = max((time for _, time in matched_sends.values()), default=0.0)
            for source, (nbytes, _) in matched_sends.items():
                # Control messages have no size, and are not shown.
                if nbytes is not None:
                    trace.message(source, rank, nbytes, start, max(start, end + shift), channel)
    trace.messages.sort(key=lambda message: message.start)
    return trace


def _spans(recorder: TraceRecorder) -> list[tuple[str, float, float, str]]:
    """Return the spans of a program: nested waits as one, and "compute" between the waits.

    A span is (kind, start, end, label). Background operations are passed on unchanged.
    """
    spans = []
    covered_until = recorder.start
    for kind, start, end, label in sorted(recorder.spans, key=lambda span: span[1]):
        if kind != "wait":
            spans.append((kind, start, end, label))
        elif end > covered_until and start < recorder.end:
            if start > covered_until:
                spans.append(("compute", covered_until, start, "compute"))
            spans.append((kind, max(start, covered_until), end, label))
            covered_until = end
    if recorder.end > covered_until:
        spans.append(("compute", covered_until, recorder.end, "compute"))
    return spans
