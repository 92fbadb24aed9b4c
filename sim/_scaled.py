"""Collectives of a simulated rank on a scaled network.

A rank first rehearses the collective by itself, on the full-size value without data, and notes the
size of each message and computation. The real ones then take those sizes in turn, so faults, traces
and fabrics see the messages of the full-size run.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NoReturn, cast, final

from dectool.communicator import Channel, Message, Pending
from dectool.communicator.arrays._packing import Buffer, Layout, row_bytes, segment
from dectool.communicator.operations._rounds import Round, Rounds
from dectool.communicator.operations._scaled_network import Collective, FullSize
from dectool.sim._calibrated import Calibrated, CollectiveClock, narrow_bytes

if TYPE_CHECKING:
    from dectool.sim._operations import SimOperations


@final
class ScaledMessage(Message):
    """A message whose size is that of a full-size one over a factor, and so may be fractional."""

    __slots__ = ("factor", "full")

    def __init__(self, message: Message, full: Message, factor: int) -> None:
        super().__init__(message.buffers, message.layout, message.sequence)
        self.full = full
        self.factor = factor
        self.nbytes = cast(int, full.nbytes / factor)


def count_narrow(message: Message, layout: Layout) -> int:
    """Return the size of a message of partial sums if half precision is not widened [byte]."""
    if type(message) is ScaledMessage:
        return cast(int, narrow_bytes(message.full.buffers, layout) / message.factor)
    return narrow_bytes(message.buffers, layout)


@final
class Script:
    """What a rank does in a collective at full size, in order.

    Attributes:
        factor: How many times larger that value is.
        messages: What the rank sends.
        work: The bytes of each compression, decompression and sum, by that name.
        selecting_bytes: The size that selects the algorithm [byte].
    """

    def __init__(self, factor: int) -> None:
        self.factor = factor
        self.messages: deque[Message] = deque()
        self.work: defaultdict[str, deque[int]] = defaultdict(deque)
        self.selecting_bytes = 0.0
        self._full_bytes = 0
        self._counted = 0

    def resize(self, message: Message, *, is_counted: bool) -> ScaledMessage:
        """Return the rank's next message with the size that it stands for."""
        full = self.messages.popleft()
        if is_counted:
            self._full_bytes += full.nbytes
            self._counted += full.nbytes // self.factor
        return ScaledMessage(message, full, self.factor)

    def take_work(self, what: str) -> float:
        """Return the size of the next compression, decompression or sum [byte]."""
        return self.work[what].popleft() / self.factor

    @property
    def uncounted(self) -> int:
        """The rounded sum of the fractions of a byte that the counters have dropped [byte]."""
        return round(self._full_bytes / self.factor) - self._counted


def rehearse(ops: SimOperations, collective: Collective, full: FullSize) -> Script:
    """Return what a rank would do in a collective of the full-size value."""
    script = Script(full.factor)
    collective(_Rehearsal(ops, script), full.buffers, full.layout)
    return script


def _refuse(*arguments: Any, **options: Any) -> NoReturn:
    raise AssertionError("a collective only sends, receives, compresses and sums")


@final
class _RehearsalClock(CollectiveClock):
    calibrated = False

    def __init__(self, real: CollectiveClock, script: Script) -> None:
        super().__init__(real.seed, real._me)
        self.times_sums = real.times_sums
        self._script = script

    def spend(self, what: str, nbytes: Any) -> None:
        self._script.work[what].append(nbytes)

    now = elapse = compute = observe = join = leave = _refuse
    bytes_sent = 0


@final
class _Rehearsal(Calibrated):
    """Notes what a rank sends, and answers at once with messages of the expected sizes."""

    backend = "sim"

    def __init__(self, real: SimOperations, script: Script) -> None:
        super().__init__(real.rank, real.size, _RehearsalClock(real.clock, script))
        self.local_size = real.local_size
        self.placement = real.placement
        self._script = script
        self._remaining_scale = real._scale / script.factor

    def _selecting_bytes(self, buffers: Sequence[Buffer]) -> float:
        self._script.selecting_bytes = super()._selecting_bytes(buffers) * self._remaining_scale
        return self._script.selecting_bytes

    def post(self, message: Message, dest: int, channel: Channel) -> None:
        self._script.messages.append(message)

    def exchange(
        self,
        sends: Sequence[tuple[int, Message]],
        likes: Sequence[tuple[int, Message]],
        channel: Channel,
        mine: Message,
    ) -> list[Pending]:
        super().exchange(sends, (), channel, mine)
        return [cast(Pending, message) for _, message in likes]

    def round(
        self,
        data: Sequence[Buffer],
        steps: Sequence[Round],
        layout: Layout | None,
        channel: Channel,
    ) -> list[Any]:
        self._expected = Message(_cut(data, [step.receive for step in steps]), layout)
        return super().round(data, steps, layout, channel)

    def expect(self, source: int, channel: Channel) -> Pending:
        return cast(Pending, self._expected)

    def wait(self, pending: Sequence[Pending]) -> list[Any]:
        return list(pending)

    ready = background = _refuse


def _cut(data: Sequence[Buffer], spans: Sequence[tuple[Any, Any]]) -> list[Buffer]:
    pairs = zip(data, spans, strict=True)
    return [segment(buffer, int(start), int(stop)) for buffer, (start, stop) in pairs]


@final
class UnscaledValues:
    """Gives an all-reduce the bits of the algorithm that the value's own size selects.

    Args:
        ops: Operations of the rank.
        take_time: Runs the all-reduce that the scaled size selects, without data.
    """

    lead: tuple[int, ...] = ()

    def __init__(self, ops: SimOperations, take_time: Callable[[], object]) -> None:
        self.size = ops.size
        self.placement = ops.placement
        self._ops = ops
        self._take_time = take_time

    def _selecting_bytes(self, buffers: Sequence[Buffer]) -> float:
        return row_bytes(buffers)

    def run_rounds(
        self,
        rounds: Rounds,
        buffers: Sequence[Buffer],
        dtypes: Sequence[str],
        op: str | None,
        operation: str,
        layout: Layout | None = None,
        cuts: Sequence[Any] | None = None,
    ) -> Sequence[Buffer]:
        """Return the result of the rounds, which run outside the network."""
        ops = self._ops
        channel = ops._next_channel(f"values of {operation}")
        return ops.meet(channel, buffers, self._take_time).read(rounds, buffers, dtypes, op, cuts)
