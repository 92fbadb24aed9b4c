"""Sending the messages of a rank, and matching those that arrive to their receipts.

Nothing here blocks. Messages are received only while the engine (`_engine.py`) polls.
"""

from __future__ import annotations

import json
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool.backends._jobs._exit_states import (
    RETURNED,
    UNWOUND,
)
from dectool.backends.mpi.memory._shared_buffers import SharedBuffers
from dectool.backends.mpi.messages import _wire
from dectool.backends.mpi.messages._incoming import IncomingMessage, begin, receive_data
from dectool.backends.mpi.messages._receipts import (
    MPIReceipt,
)
from dectool.backends.mpi.messages._sends import SendQueue
from dectool.communicator import Channel, Message
from dectool.communicator._wait_report import is_point_to_point

if TYPE_CHECKING:
    from mpi4py import MPI

    from dectool.backends._jobs._trace import TraceRecorder
    from dectool.backends.mpi.messages._progress_thread import ProgressThread
    from dectool.backends.mpi.messages._send_flusher import SendFlusher


class MPIMailbox:
    """The messages of one rank, by MPI and in shared memory.

    Args:
        comm: A dedicated MPI communicator.
        shared_buffers: Messages in shared memory with the ranks of the node.
    """

    def __init__(self, comm: MPI.Intracomm, shared_buffers: SharedBuffers) -> None:
        """Set up a rank's queues, which match arriving messages with receipts (futures)."""
        from mpi4py import MPI

        self._mpi = MPI
        self.comm = comm
        self.shared_buffers = shared_buffers
        # At most one of these threads calls MPI while the program computes.
        self.progress_thread: ProgressThread | None = None
        self.send_flusher: SendFlusher | None = None
        self.recorder: TraceRecorder | None = None  # set if the run is traced
        self._status = MPI.Status()
        # By source and channel: messages that have arrived before their receipt, and receipts whose
        # message has not arrived.
        self.unclaimed: dict[Any, deque[Message]] = {}
        self._expected: dict[Any, deque[MPIReceipt]] = {}
        # By point-to-point channel: the source of each unclaimed message, under the message's id,
        # in order of arrival. These channels never use shared buffers, so none is left out.
        self._senders: dict[Channel, OrderedDict[int, int]] = {}
        self._incoming: dict[int, deque[IncomingMessage]] = {}  # partly received, by source
        self._received_packets = 0  # grows while data arrive, which restarts a wait's timeout
        self.sends = SendQueue(comm)
        # Called with the source and content of each control message of the deadlock detection.
        self.on_note: Callable[[int, Any], None] = lambda source, note: None
        # The step count of each rank that has told of its script's end.
        self.final_counts: dict[int, int] = {}
        # How each rank ended whose last message has arrived, such as RETURNED.
        self.ended: dict[int, int] = {}
        self.is_stopping = False  # whether the ranks have begun to agree on where to stop
        self.pauses = 0  # the number of pauses for records that ranks have asked for
        self.failed = False  # whether any rank has ended with an error
        self.messages = 0  # messages that the program has sent
        self.bytes = 0  # their payload
        self.before_count: Callable[[], None] | None = None

    # -- sending ---------------------------------------------------------------------------------

    def post(self, message: Message, dest: int, channel: Channel, *, counted: bool = True) -> None:
        """Send a message without blocking, in shared memory if possible.

        The buffers must not be modified afterwards.

        ``counted`` is whether the message is added to the program's traffic counters.
        """
        self._count(message, dest, channel, counted=counted)
        if dest == self.comm.rank:
            self._deliver(dest, channel, message)
            return
        # This rank's shared memory for the channel, if it has any.
        outbox = self.shared_buffers.written.get(channel)
        is_on_node = dest in self.shared_buffers.near
        packet_size = _wire.CUT if is_on_node else _wire.PIECE
        if outbox is None or not is_on_node:
            first, data_packets = _wire.encode(message, channel, packet_size)
        # `put` returns whether it could write the message to shared memory.
        elif outbox.put(message, dest):
            return
        else:
            # The message goes by MPI, with a number that orders it among those in shared memory.
            first, data_packets = _wire.encode(
                message, channel, packet_size, *outbox.count_mpi_message(dest)
            )
        self.sends.send(first, dest, _wire.FIRST)
        for piece in data_packets:
            self.sends.send(piece, dest, _wire.DATA)
        self._keep_sending()

    def post_copy(
        self, message: Message, values: np.ndarray[Any, Any], dests: Sequence[int], channel: Channel
    ) -> None:
        """Copy values to the one large buffer of a message, and send it to ranks on other hosts.

        Each packet leaves as soon as it is copied, to all ranks in turn. A connection that started
        ahead of the others would keep a larger share of the link, and leave it idle at the end.
        """
        first, packets = _wire.encode(message, channel, _wire.PIECE)
        for dest in dests:
            self._count(message, dest, channel, counted=True)
            self.sends.send(first, dest, _wire.FIRST)
        for packet, content in zip(packets, _wire.raw([values], _wire.PIECE), strict=True):
            np.copyto(packet, content)
            for dest in dests:
                self.sends.send(packet, dest, _wire.DATA)
        self._keep_sending()

    def count(self, messages: int, nbytes: int) -> None:
        """Count messages of the program, and their payload."""
        if self.before_count is not None:
            self.before_count()
        self.messages += messages
        self.bytes += nbytes

    def _count(self, message: Message, dest: int, channel: Channel, *, counted: bool) -> None:
        """Add a send to the trace and, if it is the program's (``counted``), to the counters."""
        if counted:
            self.count(1, message.nbytes)
        if self.recorder is not None:
            self.recorder.sent(dest, channel, message.nbytes if counted else None)

    def _keep_sending(self) -> None:
        """Let a thread advance the sends that are not complete.

        MPI moves them only while it is called, and the program may now compute for a long time.
        """
        is_pending = not self.sends.advance()
        if is_pending and self.progress_thread is not None:
            self.progress_thread.ensure_running()
        elif is_pending and self.send_flusher is not None:
            self.send_flusher.wake()

    def send_note(self, dest: int, note: object, tag: int = _wire.NOTE) -> None:
        """Send a small JSON control message, by default one of the deadlock detection.

        It arrives after the first packets of earlier messages, which that detection relies on.
        """
        self.sends.send(json.dumps(note).encode(), dest, tag)
        self._keep_sending()

    def send_note_to_others(self, note: object, tag: int) -> None:
        """Send a control message to every other rank."""
        for rank in set(range(self.comm.size)) - {self.comm.rank}:
            self.send_note(rank, note, tag)

    # -- receiving -------------------------------------------------------------------------------

    def expect(self, source: int, channel: Channel) -> MPIReceipt:
        """Return a receipt for the next message from ``source`` on ``channel``.

        The receipt is a future. It is complete at once if the message has already arrived.
        """
        receipt = MPIReceipt(source, channel, None, self)
        key = (source, channel)
        arrived = self.unclaimed.get(key)
        if arrived:
            receipt.content = arrived.popleft()
            if not arrived:
                del self.unclaimed[key]
            if (senders := self._senders.get(channel)) is not None:
                senders.pop(id(receipt.content), None)
                if not senders:
                    del self._senders[channel]
        else:
            self._expected.setdefault(key, deque()).append(receipt)
            if key in self.shared_buffers.read:
                self._read_shared_buffer(key)
        return receipt

    def get_first_sender(self, channel: Channel) -> int | None:
        """Return the source of the oldest unclaimed message on a point-to-point channel, if any."""
        senders = self._senders.get(channel)
        return None if senders is None else next(iter(senders.values()))

    def expects(self, sources: Sequence[int], channel: Channel) -> bool:
        """Return whether a receive from one of the sources is pending on the channel."""
        return bool(self._expected) and any((s, channel) in self._expected for s in sources)

    def peek(self, receipt: MPIReceipt) -> tuple[Message | None, int]:
        """Return the partly received message of a receipt, and a bound on its missing bytes.

        The missing bytes are at the end of the message, so the caller may use the rest already. The
        result is ``(None, 0)`` unless the message is complete or the next to arrive from its
        source.
        """
        if receipt.complete:
            return receipt.content, 0
        queue = self._incoming.get(receipt.source)
        is_next = self._expected[receipt.source, receipt.channel][0] is receipt
        if not (is_next and queue and queue[0].header.channel == receipt.channel):
            return None, 0
        return queue[0].message, queue[0].missing * queue[0].header.piece

    def has_received_all(self, source: int) -> bool:
        """Return whether a rank has ended and all its messages have arrived."""
        return source in self.ended and source not in self._incoming

    def _deliver(self, source: int, channel: Channel, message: Message) -> None:
        """Complete the oldest receipt that expects a message, or keep that for a later one."""
        if self.recorder is not None:
            self.recorder.arrived(channel, source)
        key = (source, channel)
        expected = self._expected.get(key)
        if expected is None:
            self.unclaimed.setdefault(key, deque()).append(message)
            if is_point_to_point(channel):
                self._senders.setdefault(channel, OrderedDict())[id(message)] = source
            return
        expected.popleft().content = message
        if not expected:
            del self._expected[key]

    def _read_shared_buffer(self, key: tuple[int, Channel]) -> bool:
        """Complete receipts from a neighbor's shared buffer; return whether there was a message."""
        reader = self.shared_buffers.read[key]
        progressed = False
        while key in self._expected and (message := reader.take()) is not None:
            self._deliver(*key, message)
            progressed = True
        return progressed

    def _receive_first_packet(self) -> bool:
        """Receive a packet of a message, or a rank's notice of its end; return whether one came.

        Control messages (notes of the deadlock detection, and final step counts) are handled on the
        way, and do not affect the result.
        """
        message = self.comm.Improbe(status=self._status)
        if message is None:
            return False
        source = self._status.Get_source()
        tag = self._status.Get_tag()
        if tag == _wire.DATA:
            receive_data(self._incoming[source], message)
            return True
        first = np.empty(self._status.Get_count(self._mpi.BYTE), np.uint8)
        message.Recv([first, self._mpi.BYTE])
        if tag in (_wire.NOTE, _wire.SCRIPT_ENDED):
            handle_note = self.on_note if tag == _wire.NOTE else self.final_counts.__setitem__
            handle_note(source, json.loads(first.tobytes()))
            # As progress, a note would keep a wait from timing out.
            return self._receive_first_packet()
        if tag == _wire.STOPPING:
            self.is_stopping = True
            return self._receive_first_packet()
        if tag == _wire.PAUSE:
            self.pauses = max(self.pauses, json.loads(first.tobytes()))
            return self._receive_first_packet()
        if tag == _wire.END:
            # The byte tells how the rank ended; UNWOUND means that it was asked to stop.
            self.ended[source] = int(first[0])
            self.failed = self.failed or first[0] not in (RETURNED, UNWOUND)
        else:
            self._begin_receive(source, first)
        return True

    def receive_final_counts(self) -> None:
        """Receive the step counts of ranks whose scripts have ended, into ``final_counts``.

        Any thread may call it, since it probes only for that tag and has its own status object.
        """
        status = self._mpi.Status()
        while (message := self.comm.Improbe(tag=_wire.SCRIPT_ENDED, status=status)) is not None:
            data = bytearray(status.Get_count(self._mpi.BYTE))
            message.Recv(data)
            self.final_counts[status.Get_source()] = json.loads(data)

    def probe_stop_notes(self) -> None:
        """Set ``is_stopping`` if a rank has called for that; any thread may ask."""
        # The note stays for the program's thread, which must see it before its sender's end.
        if self.comm.Iprobe(tag=_wire.STOPPING):
            self.is_stopping = True

    def _begin_receive(self, source: int, first: np.ndarray[Any, Any]) -> None:
        """Deliver a message, or start receiving its data packets, in the order of its source."""
        incoming = begin(self.comm, source, first)
        # Even a complete message is queued if an earlier one from its source is still arriving.
        if incoming.requests or source in self._incoming:
            self._incoming.setdefault(source, deque()).append(incoming)
        else:
            self._on_message_complete(source, incoming.header, incoming.message)

    def _on_message_complete(self, source: int, header: _wire.Header, message: Message) -> None:
        """Deliver a message that has arrived completely by MPI.

        If the sender also uses shared memory on this channel, ``header.number`` is the message's
        position among all its messages, and it is delivered in that order. Otherwise that is -1.
        """
        channel = header.channel
        if header.number < 0:
            self._deliver(source, channel, message)
        else:
            self.shared_buffers.arrive(source, channel, header.number, message, header.ticket)
            self._read_shared_buffer((source, channel))

    def _complete_incoming(self) -> bool:
        """Deliver the messages whose data have all arrived; return whether there were any."""
        progressed = False
        for source, queue in list(self._incoming.items()):
            missing_packets = queue[0].missing
            while queue and queue[0].advance():
                first = queue.popleft()
                self._on_message_complete(source, first.header, first.message)
                progressed = True
            if queue:
                # A partly received message that has advanced keeps the wait from timing out.
                self._received_packets += queue[0].missing != missing_packets
            else:
                del self._incoming[source]
        return progressed
