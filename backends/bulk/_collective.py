"""The rounds of a collective on one large array, reduced frame by frame as they arrive.

The sender alone decides whether a round is streamed, and the receiver takes both kinds of message.
So ranks with and without streams between them can take part in one collective.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import TYPE_CHECKING, final

import numpy as np

from dectool._kernels import combine, divide
from dectool._utils._types import Array, Bytes
from dectool.backends.bulk._frames import FRAME
from dectool.backends.bulk._sending import OutgoingTransfer
from dectool.backends.bulk._streams import SMALLEST, BorrowedMessage, StreamedMessage
from dectool.communicator import Channel, Message
from dectool.communicator.arrays._joined import Joined
from dectool.communicator.arrays._packing import Layout, same_layout
from dectool.communicator.operations._membership import Reliable
from dectool.communicator.operations._rounds import Round
from dectool.errors import ContractError

if TYPE_CHECKING:
    from dectool.backends.bulk._operations import StreamingOperations

_Span = tuple[int, int]

_EAGER_BYTES = 2 * FRAME
"""Bytes that a rank sends to a near partner before it knows that the partner is ready."""


def _with_python_ints(step: Round) -> Round:
    """Return a round without NumPy scalars."""
    send, receive = ((int(start), int(stop)) for start, stop in (step.send, step.receive))
    return Round(int(step.dest), int(step.source), send, receive, step.reduces)


def _overlap(a: _Span, b: _Span) -> bool:
    return max(a[0], b[0]) < min(a[1], b[1])


@final
class _WorkingArray:
    """The array of a collective: the result where a round has written, and else the input."""

    def __init__(self, x: Array | Joined, *, in_place: bool) -> None:
        self._input = x if isinstance(x, Joined) else Joined([x])
        self.result = x if in_place and isinstance(x, np.ndarray) else self._input.find_room()
        # Ranges (start, stop) of elements whose present values are still in the input.
        self._unwritten = [] if self.result is x else [(0, self._input.size)]

    def read(self, span: _Span) -> Joined:
        """Return the present values of a segment, without a copy.

        ``span`` is (start, stop) in elements. The value is a chain of views: of the input for
        ranges that no round has written yet, and of the result for the rest.
        """
        position, stop = span
        pieces = list[Array]()
        for first, last in self._unwritten:
            if _overlap((first, last), span):
                pieces.append(self.result[position : max(first, position)])
                pieces += self._input.slice(max(first, position), position := min(last, stop))
        return Joined([*pieces, self.result[position:stop]])

    def is_input(self, span: _Span) -> bool:
        """Return whether all of a segment is read from the input, which never changes."""
        return any(first <= span[0] and span[1] <= last for first, last in self._unwritten)

    def mark_written(self, span: _Span) -> None:
        """Read a segment from the result from now on."""
        # What remains of each unwritten range is its part before the span, and its part after.
        rest = [((a, min(b, span[0])), (max(a, span[1]), b)) for a, b in self._unwritten]
        self._unwritten = [part for pair in rest for part in pair if part[0] < part[1]]

    def complete(self) -> Array:
        """Return the result, after copying the parts that no round has written."""
        for start, stop in self._unwritten:
            np.concatenate(self._input.slice(start, stop), out=self.result[start:stop])
        return self.result


@final
class StreamedCollective:
    """The rounds of one rank. A segment is forwarded to the same rank while it still arrives.

    The arguments are those of :meth:`Operations.run_rounds`, for one buffer.
    """

    def __init__(
        self,
        ops: StreamingOperations,
        x: Array | Joined,
        dtype: str,
        op: str | None,
        operation: str,
        layout: Layout | None,
        in_place: bool,
    ) -> None:
        """Prepare one rank's part in a collective on ``x``; an ``op`` of ``None`` only copies."""
        self._ops = ops
        self._values = _WorkingArray(x, in_place=in_place)
        self._dtype = dtype
        self._op = op
        self._operation = operation
        self._layout = layout
        # Each call gets a channel of its own, from the number of earlier calls of this operation.
        self._channel: Channel = (*ops.context, operation, ops.count(operation))
        # The first error in a reduction, which is raised only after all rounds have run.
        self._error: Exception | None = None
        # Every transfer that has been started, with the round that sends it.
        self._outgoing: list[tuple[Round, OutgoingTransfer]] = []

    def run(self, steps: Sequence[Round], divisor: int = 1) -> Array:
        """Run this rank's rounds of the collective, and return the result.

        Each round sends one segment of the array and receives one; a ``dest`` or ``source`` of -1
        means none. The result of the last round that reduces is divided by ``divisor``. Afterwards
        no stream refers to the result or the input: ``release`` lets a transfer send its frames,
        and ``detach`` copies those that it still needs.
        """
        ops = self._ops
        sent_ahead = None
        steps = [*map(_with_python_ints, steps)]
        last_reduction = max((k for k, step in enumerate(steps) if step.reduces), default=-1)
        try:
            for k, step in enumerate(steps):
                # The previous round may have begun this send, to forward frames as they arrived.
                sending = sent_ahead
                if sending is None:
                    sending = self._send(step) if step.dest >= 0 else []
                # In a pairwise reduction, only the first bytes go to a nearby partner until its
                # message arrives. That shows that it is in this round, and can reduce the frames
                # without storing them.
                awaits_partner = step.dest == step.source and self._op is not None
                for transfer in sending:
                    is_held = awaits_partner and not transfer.is_distant
                    transfer.release(_EAGER_BYTES if is_held else None)
                message = None
                sent_ahead = None
                if step.source >= 0:
                    (message,) = ops.wait([ops.expect(step.source, self._channel)])
                for transfer in sending:
                    transfer.release()
                    # `detach` copies the frames in flight, so that a round may write there.
                    if self._is_overwritten(step.send, steps[k:]):
                        transfer.detach()
                if message is not None:
                    following = steps[k + 1] if k + 1 < len(steps) else None
                    sent_ahead = self._receive(
                        message, step, following, divisor if k == last_reduction else 1
                    )
            # Wait for the sends only now, so that they overlap with the later rounds.
            for step, transfer in self._outgoing:
                ops.await_transfer(transfer, step.dest, self._channel)
        finally:
            for _, transfer in self._outgoing:
                # On a Reliable channel, a failed attempt is repeated by all surviving ranks, so its
                # frames are dropped. Otherwise the peer may still complete, if the transfer was
                # released in full.
                if type(self._channel[0]) is Reliable or not transfer.is_released:
                    transfer.cancel()
                transfer.detach()
        if self._error is not None:  # only now, so that no other rank is left waiting
            raise self._error
        return self._values.complete()

    def _is_overwritten(self, sent: _Span, steps: Sequence[Round]) -> bool:
        """Return whether the segment ``sent`` may be overwritten while it is still being sent.

        ``steps`` are the round that sends it and all later ones. If so, the caller copies the
        frames that are in flight.
        """
        if self._values.is_input(sent):
            return False
        # In a reduction only this round matters: a value that later overwrites an element is
        # computed from it, so the element has arrived by then.
        writers = steps if self._op is None else steps[:1]
        return any(step.source >= 0 and _overlap(step.receive, sent) for step in writers)

    def _is_streamed(self, step: Round) -> bool:
        size = (step.send[1] - step.send[0]) * self._values.result.itemsize
        return size >= SMALLEST and self._ops.can_stream(step.dest)

    def _send(self, step: Round) -> list[OutgoingTransfer]:
        """Post the message of a round, and return its transfers, which the caller must release.

        A small segment, or one for a rank without a stream, is copied into an ordinary message, and
        the list is empty.
        """
        segment = self._values.read(step.send)
        if not self._is_streamed(step):
            self._ops.post(Message((segment.copy(),), self._layout), step.dest, self._channel)
            return []
        message = BorrowedMessage((segment,), self._layout, is_streamed=True)
        self._ops.post(message, step.dest, self._channel)
        self._outgoing += [(step, transfer) for transfer in message.transfers]
        return message.transfers

    def _receive(
        self, message: Message, step: Round, following: Round | None, divisor: int
    ) -> list[OutgoingTransfer] | None:
        """Receive the segment of a round into the result, reducing it if the round says so.

        If this message and the ``following`` round are both streamed, and that round sends to the
        same rank as this one, its send starts here, so that frames are forwarded as they are
        completed. Its transfers are then returned, and otherwise ``None``. An error in the
        reduction is kept in ``_error`` until all rounds have run.
        """
        ops = self._ops
        values = self._values
        description = f"rank {ops.rank} and rank {step.source} in {self._operation}"
        # Raise if the sender has passed arrays of other shapes or dtypes.
        if self._layout is not None and message.layout is not self._layout:
            same_layout(self._layout, message.layout, description)
        target = values.result[slice(*step.receive)]
        if message.nbytes != target.nbytes:
            raise ContractError(f"{description} passed arrays of different sizes")
        local_operand = values.read(step.receive) if step.reduces and self._op is not None else None
        # The sink stores or reduces each frame as it arrives. The lower rank's values are the left
        # operand, so that two partners get bitwise identical results.
        sink = _SegmentSink(
            target, local_operand, self._op or "", self._dtype, step.source < ops.rank, divisor
        )
        # From here on, this segment is read from the result instead of the input.
        values.mark_written(step.receive)
        # An ordinary message has the whole segment already.
        if type(message) is not StreamedMessage:
            sink.take(0, target.nbytes, np.ascontiguousarray(message.buffers[0]).view(np.uint8))
            self._error = self._error or sink.error
            return None
        forwarded = None
        # Frames are forwarded only to the same rank. To another, they would compete with this
        # round's for the link, and arrive before they are needed.
        if following and following.dest == step.dest >= 0 and self._is_streamed(following):
            forwarded = self._send(following)
            # The offset is where the received segment begins within the one that is sent next.
            sink.forward(forwarded, (step.receive[0] - following.send[0]) * target.itemsize)
        transfer = message.transfer
        try:
            transfer.attach(sink)
            if (missing := ops.await_transfer(transfer, step.source, self._channel)) is not None:
                raise missing.error()
        finally:
            # After this no receiving thread writes to the result, even if the wait has failed.
            transfer.abandon()
        self._error = self._error or transfer.error or sink.error
        return forwarded


@final
class _SegmentSink:
    """The sink of a round.

    Args:
        target: The segment of the result.
        own: This rank's values if the round reduces, which may be the target.
        op: The reduction.
        dtype: The logical dtype.
        is_left: Whether the received values are the left operand, as those of a lower rank are.
        divisor: Divides the result.
    """

    def __init__(
        self, target: Array, own: Joined | None, op: str, dtype: str, is_left: bool, divisor: int
    ) -> None:
        """Create the consumer of a round's frames, which stores or reduces them into ``target``.

        ``own`` has this rank's operand, or is ``None`` if the round only stores. ``is_left`` makes
        the received values the left operand of ``op``, and the result is divided by ``divisor``.
        """
        self._target = target
        self._own = own
        self._op = op
        self._dtype = dtype
        self._is_left = is_left
        self._divisor = divisor
        # NumPy's error handling is set per thread, and receiving threads must use the program's.
        self._numpy_errstate = np.geterr()
        self.error: Exception | None = None
        self._lock = threading.Lock()
        # The byte positions of the finished frames, and the size of their prefix without gaps.
        self._frame_starts = set[int]()
        self._contiguous_bytes = 0
        # The next round's sends of this segment, and the byte at which it begins in them.
        self._forwarded: Sequence[OutgoingTransfer] = ()
        self._offset = 0

    def forward(self, transfers: Sequence[OutgoingTransfer], offset: int) -> None:
        """Release the frames of transfers in which this segment starts at byte ``offset``."""
        self._forwarded = transfers
        self._offset = offset

    def find_target(self, start: int, stop: int) -> Bytes | None:
        return self._target.view(np.uint8)[start:stop] if self._own is None else None

    def take(self, start: int, stop: int, data: Bytes | None) -> None:
        """Store a frame, or reduce it into the result; then release what it completes for sending.

        ``start`` and ``stop`` are byte positions in the segment. ``data`` is ``None`` if the frame
        was received in place.
        """
        target = self._target
        position = start // self._target.itemsize
        # `_own` is this rank's operand of the reduction; a round without one only stores.
        if data is not None and self._own is None:
            target.view(np.uint8)[start:stop] = data
        elif data is not None and self._own is not None:
            received = data.view(target.dtype)
            with np.errstate(**self._numpy_errstate):  # those of the program, in any thread
                # This rank's values may consist of several arrays.
                for local_piece in self._own.slice(position, stop // target.itemsize):
                    peer_piece = received[: len(local_piece)]
                    received = received[len(local_piece) :]
                    left, right = (
                        (peer_piece, local_piece) if self._is_left else (local_piece, peer_piece)
                    )
                    self._combine(left, right, target[position : position + len(local_piece)])
                    position += len(local_piece)
                if self._divisor != 1:
                    total = target[start // target.itemsize : position]
                    # For some dtypes, `divide` returns a new array instead of writing to `total`.
                    if (mean := divide(total, self._divisor, self._dtype, total)) is not total:
                        total[:] = mean
        # Frames arrive in any order, but only a prefix without gaps can be forwarded.
        if self._forwarded:
            with self._lock:
                self._frame_starts.add(start)
                while self._contiguous_bytes in self._frame_starts:
                    self._contiguous_bytes += FRAME
                ready = self._offset + min(self._contiguous_bytes, target.nbytes)
            for transfer in self._forwarded:
                transfer.release(ready)

    def _combine(self, left: Array, right: Array, out: Array) -> None:
        """Reduce into ``out``; an overflow is kept in ``error``, as other ranks need the result."""
        try:
            combine(self._op, left, right, self._dtype, out)
        except (FloatingPointError, RuntimeWarning) as error:
            self.error = error
            if out.dtype.kind == "c":  # only real results are written before NumPy raises
                with np.errstate(all="ignore"):
                    combine(self._op, left, right, self._dtype, out)
