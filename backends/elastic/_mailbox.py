"""Matching messages and answers to receipts, and the rules for when one is missing.

Invariant: a receipt completes once: with its message, or with a :class:`Missing` as soon as
``_explain_absence`` has a reason. That is checked again whenever its peer changes or a view is
revoked.
"""

from __future__ import annotations

import itertools
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, final

from dectool._utils._text import format_size
from dectool._utils._types import T
from dectool.backends.bulk._sending import Transfer
from dectool.backends.bulk._streams import StreamedMessage
from dectool.backends.elastic import _wire
from dectool.backends.elastic._mesh import Mesh
from dectool.backends.elastic._options import ElasticOptions
from dectool.backends.elastic._peers import PENDING, ChannelLabel, Convert, Peer, WorkerReceipt
from dectool.communicator import Channel, Message, Settings, _stop
from dectool.communicator.operations import Missing
from dectool.communicator.operations._membership import Reliable
from dectool.errors import BackendError


@final
class WorkerMailbox(Mesh):
    """The messages of one worker.

    Attributes:
        on_stall: Called with the start and the end of a wait that a failure has prolonged [s].
        messages: Messages that the program has sent.
        bytes: Their payload.
    """

    def __init__(self, rank: int, options: ElasticOptions, settings: Settings) -> None:
        """Extend the mesh to match messages and answers with the receives that await them."""
        super().__init__(rank, options, settings)
        # Called with the start and the end of a wait that a failure has prolonged.
        self.on_stall: Callable[[float, float], None] = lambda start, end: None
        self.messages = 0  # sent by the program
        self.bytes = 0  # their payload
        self.before_count: Callable[[], None] | None = None
        self._unclaimed_bytes = 0  # of messages that have arrived before their receive
        self._revoked: set[str] = set()  # member sets (views) whose collectives were aborted
        self._calls = itertools.count()  # ids that match answers to requests
        self.handlers.update(
            data=self._on_data,
            answer=self._on_answer,
            revoke=lambda peer, message, view: self.revoke(view),
        )

    def update(self, peer: Peer) -> None:
        """Announce a change of a peer, and give up the messages that it will not send."""
        super().update(peer)
        self._give_up_awaited(peer)

    def _replace(self, peer: Peer) -> None:
        if (old := self.peers.get(peer.rank)) is not None:
            self.discard(old, lambda label: True)
        super()._replace(peer)

    # -- messages --------------------------------------------------------------------------------

    def find(self, rank: int, channel: Channel) -> Peer:
        """Return the worker at the other end of a channel; a lost one if there is none.

        The channel of a collective may name the incarnation (``life``) of each rank. If the known
        worker of ``rank`` is another one, or there is none, the result is a placeholder that is
        already lost, so sends to it are dropped and receives from it end at once.
        """
        tag = channel[0]
        peer = self.peers.get(rank)
        life = tag.lives[rank] if type(tag) is Reliable and tag.lives is not None else None
        if peer is not None and life in (None, peer.life):
            return peer
        # That incarnation may only be late with its hello. Exclude it, so that it does not wait for
        # messages that this worker has dropped.
        if life is not None:
            self.exclude(rank, self.bases[rank] + life)
        return Peer(rank, -1, None, lost="has no worker that takes part")

    def post(self, message: Message, dest: int, channel: Channel, *, counted: bool = True) -> None:
        """Send a message of the program, unless the peer cannot use it.

        ``counted`` adds it to the traffic counters and the trace. The call blocks only while too
        many bytes are in flight to ``dest``.
        """
        peer = self.find(dest, channel)
        label = ChannelLabel.of(channel)
        # A label with a view belongs to a collective, whose messages to itself are not traffic.
        is_internal = peer is self.me and label.view is not None
        if counted and not is_internal:
            self.count(1, message.nbytes)
            if self.recorder is not None:
                self.recorder.sent(dest, _wire.decode_channel(label.key), message.nbytes)
        # Collectives always go out. Other messages would pile up at a peer that is far behind.
        if peer is self.me or label.view is not None or (self.me.has_joined and peer.listens):
            self.throttle(peer, channel)
            self.send(peer, "data", *label, message=message)

    def count(self, messages: int, nbytes: int) -> None:
        """Count messages of the program, and their payload."""
        if self.before_count is not None:
            self.before_count()
        with self.lock:
            self.messages += messages
            self.bytes += nbytes

    def _on_data(
        self, peer: Peer, message: Message, key: str, view: str | None, number: int | None
    ) -> None:
        """Complete the receipt that awaits a message, or keep the message if it is of use.

        ``key`` identifies its channel. ``view`` names the membership under which a collective runs,
        and ``number`` is that of a neighbor operation. A message of a revoked view, or from before
        this worker joined, is dropped. Too many unclaimed bytes fail the worker.
        """
        label = ChannelLabel(key, view, number)
        # The arrays of a streamed message are still in transit; `await_transfer` records their
        # arrival.
        if self.recorder is not None and type(message) is not StreamedMessage:
            self.recorder.arrived(_wire.decode_channel(label.key), peer.rank)
        with self.lock:
            if label.key in peer.abandoned:  # too late: its receive has ended with a `Missing`
                _pop(peer.abandoned, label.key)
            elif label.key in peer.awaited:
                receipt = _pop(peer.awaited, label.key)
                receipt.complete(message)
            elif label.view not in self._revoked and not self.is_stale(label):
                self._unclaimed_bytes += _estimate_bytes(message)
                peer.early.setdefault(label.key, deque()).append((label, message))
                # The latest message does not count, so that a single one may exceed the limit.
                if self._unclaimed_bytes - _estimate_bytes(message) > self.options.queue_bytes:
                    self.fail(self._describe_overflow(peer))

    def _describe_overflow(self, peer: Peer) -> BackendError:
        """Return the error for more than ``queue_bytes`` of messages that nobody has received."""
        return BackendError(
            f"rank {self.me.rank} holds {format_size(self._unclaimed_bytes)} of messages that it "
            f"has not received, the latest from rank {peer.rank}; receive them sooner, or raise "
            f"queue_bytes={self.options.queue_bytes}"
        )

    def is_stale(self, label: ChannelLabel) -> bool:
        """Return whether a message is gossip from before this worker's first operation."""
        return label.number is not None and label.number < self.me.floor < math.inf

    def discard(self, peer: Peer, chosen: Callable[[ChannelLabel], bool]) -> None:
        """Drop some of a peer's early messages; the caller holds the lock.

        Early messages have arrived before their receive. Each channel has a queue of labels and
        messages, which is dropped as a whole if ``chosen`` is true for its first label.
        """
        for key in [key for key, queue in peer.early.items() if chosen(queue[0][0])]:
            self._unclaimed_bytes -= sum(
                _estimate_bytes(message) for _, message in peer.early.pop(key)
            )

    def expect(self, source: int, channel: Channel) -> WorkerReceipt:
        """Return the receipt of the next message from a rank on a channel."""
        receipt = WorkerReceipt(source, channel, ChannelLabel.of(channel))
        with self.lock:
            peer = self.find(source, channel)
            if receipt.label.key in peer.early:  # it has arrived before this receive
                _, receipt.content = _pop(peer.early, receipt.label.key)
                self._unclaimed_bytes -= _estimate_bytes(receipt.content)
            else:
                self._register(peer, receipt)
        return receipt

    def _register(self, peer: Peer, receipt: WorkerReceipt) -> None:
        """Let a receipt wait for a peer, unless its message is already known to be missing."""
        if not self._give_up(peer, receipt):
            peer.awaited.setdefault(receipt.label.key, deque()).append(receipt)
            # Waiting for a peer that is still catching up is reported as a stall.
            receipt.was_late = not peer.has_joined

    def expect_transfer(self, transfer: Transfer, rank: int, channel: Channel) -> WorkerReceipt:
        """Return a receipt for the end of a transfer to or from a rank, on a channel.

        The transfer is treated like a call that its own end answers, so the wait also ends if the
        peer is lost or the collective is revoked.
        """
        label = ChannelLabel(str(next(self._calls)), ChannelLabel.of(channel).view)
        receipt = WorkerReceipt(rank, channel, label)
        # `convert` marks it as an answer, which may come after the peer's program has returned.
        receipt.convert = lambda values, message: None
        with self.lock:
            self._register(peer := self.find(rank, channel), receipt)
        transfer.call_when_done(lambda: self._on_answer(peer, None, label.key, ()))
        return receipt

    def call(
        self,
        peer: Peer,
        kind: str,
        *args: object,
        message: Message | None = None,
        channel: Channel = ("the start of the run",),
        convert: Convert = lambda values, message: values,
        is_urgent: bool = False,
    ) -> WorkerReceipt:
        """Send a request to a peer's handler for ``kind``; return the receipt of the answer.

        The handler gets the id of the call before ``args``, and passes it to :meth:`answer`.
        ``convert`` makes the receipt's content from that answer, and ``channel`` names the wait in
        error messages. An urgent call is given up as soon as the peer is silent.
        """
        receipt = WorkerReceipt(peer.rank, channel, ChannelLabel(str(next(self._calls))))
        receipt.convert = convert
        receipt.is_urgent = is_urgent
        with self.lock:  # first, since the answer may arrive before `send` returns
            self._register(peer, receipt)
        if receipt.content is PENDING:
            self.send(peer, kind, receipt.label.key, *args, message=message)
        return receipt

    def answer(
        self, peer: Peer, call: str, *values: object, message: Message | None = None
    ) -> None:
        """Answer a :meth:`call`."""
        self.send(peer, "answer", call, values, message=message)

    def _on_answer(self, peer: Peer, message: Message | None, call: str, values: object) -> None:
        """Complete the receipt of a call with its converted answer."""
        with self.lock:
            if call in peer.awaited:  # else the call has been given up
                receipt = _pop(peer.awaited, call)
                assert receipt.convert is not None
                receipt.complete(receipt.convert(values, message))

    # -- missing messages ------------------------------------------------------------------------

    def revoke(self, view: str) -> None:
        """End all present and future receives of a view.

        A view is the set of members under which collectives run. It is revoked when an attempt
        fails, as after a loss, or when a rank joins: its receives end with a :class:`Missing`, and
        its messages are dropped.
        """
        with self.lock:
            if view in self._revoked:
                return
            self._revoked.add(view)
            for peer in [*self.peers.values()]:
                self.discard(peer, lambda label: label.view == view)
                self._give_up_awaited(peer)

    def _give_up_awaited(self, peer: Peer) -> None:
        """Give up a peer's receipts whose messages will not come, oldest first for each key."""
        for key in [*peer.awaited]:
            while key in peer.awaited and self._give_up(peer, peer.awaited[key][0]):
                _pop(peer.awaited, key).was_late = not peer.has_finished

    def _give_up(self, peer: Peer, receipt: WorkerReceipt) -> bool:
        """Complete a receipt with :class:`Missing` if its message will not come in time.

        Returns whether it has done so. The caller holds the lock.
        """
        if (reason := self._explain_absence(peer, receipt)) is None:
            return False
        label = receipt.label
        # If the peer is silent, this starts the grace period after which it is lost.
        self.mark_needed(peer)
        # A peer that is only slow or silent still sends this gossip, which nobody will claim.
        if label.number is not None and peer.lost is None and peer.listens and self.me.has_joined:
            peer.abandoned.setdefault(label.key, deque()).append(label)
        key = peer.rank, self.me.rank, receipt.channel
        receipt.complete(Missing(key, reason, time.time() - self.origin, peer=True))
        return True

    def _explain_absence(self, peer: Peer, receipt: WorkerReceipt) -> str | None:
        """Return why the message of a receipt will not come, or ``None`` while it may.

        The reason is a clause that follows the peer's rank in an error message. The order of the
        checks matters: collectives with a ``view`` wait out a silent peer. Gossip and urgent calls
        do not, if the run can go on without that peer. The last checks apply to the program's
        messages without a view, including gossip.
        """
        label = receipt.label
        # Only the receipts of `call` and `expect_transfer` have a `convert`.
        is_answer = receipt.convert is not None
        if label.view in self._revoked:
            return "whose group has lost a member"
        # After its program, a worker still answers calls and takes part in a closing report.
        still_sends = is_answer or peer.status.get("reported") is False
        if peer.has_finished and (peer.lost or not still_sends) and peer is not self.me:
            return "whose program has returned"
        if peer.lost is not None:
            return f"which {peer.lost}"
        if peer is self.me or label.view is not None:
            return None  # a collective waits until its view is revoked or the peer is lost
        if receipt.is_urgent and peer.is_suspect and self.survives and peer.rank not in self.unit:
            return f"which has been silent for {self.options.gossip_timeout:g} s"
        if is_answer:
            return None
        if not self.me.has_joined:
            return "whose step this rank has not reached"
        # The peer has joined after this operation, or began it before this worker listened.
        number = label.number
        # `floor` is the peer's first gossip number, and `missed` the last that it did not send
        # here. A peer without a ticket has not been admitted yet.
        is_unsent = number is not None and (number < peer.floor or number <= peer.missed)
        if peer.ticket is None or is_unsent:
            return "which only participates in later operations"
        return None

    # -- waiting ---------------------------------------------------------------------------------

    def wait(self, receipts: Sequence[WorkerReceipt], timeout: float | None = None) -> list[Any]:
        """Block until all receipts are complete; return their contents, or raise one of them.

        A content that is an exception is raised. A wait that a failure or a rejoin has prolonged is
        reported to ``on_stall``.
        """
        # Reversed, so that the earliest receipt is popped from the end.
        pending = [receipt for receipt in reversed(receipts) if receipt.content is PENDING]
        if pending:
            start = time.time()
            waiter = threading.Condition(self.lock)

            def done() -> bool:
                """Return whether all are complete; if not, let the next one wake this thread."""
                while pending and pending[-1].content is not PENDING:
                    pending.pop()
                for receipt in pending[-1:]:  # only the next one wakes this thread
                    receipt.waiter = waiter
                return not pending

            def missing() -> list[WorkerReceipt]:
                return [receipt for receipt in reversed(pending) if receipt.content is PENDING]

            self.block(done, missing, timeout, waiter)
            if any(receipt.was_late for receipt in receipts) and self.me.has_joined:
                self.on_stall(start, time.time())
        contents = [receipt.content for receipt in receipts]
        for content in contents:
            if isinstance(content, BaseException):
                raise content
            # If a signal has asked the run to stop, that explains the missing message: unwind.
            if isinstance(content, Missing) and not self.survives:
                _stop.abandon_wait()
        return contents

    def list_unreceived(self) -> list[tuple[int, int, Channel]]:
        """Return source, destination and channel of each message that was never received."""
        with self.lock:
            return [
                (peer.rank, self.me.rank, _wire.decode_channel(key))
                for peer in self.peers.values()
                for key, queue in peer.early.items()
                for _ in queue
            ]


def _estimate_bytes(message: Message) -> int:
    """Return the memory of a message, with an estimate of its objects; meta tensors have none."""
    if type(message) is StreamedMessage:
        return message.nbytes
    return 512 + sum(buffer.nbytes for buffer in message.buffers if hasattr(buffer, "dtype"))


def _pop(queues: dict[str, deque[T]], key: str) -> T:
    """Return the first item of a key's queue, and remove the queue once it is empty."""
    first = queues[key].popleft()
    if not queues[key]:
        del queues[key]
    return first
