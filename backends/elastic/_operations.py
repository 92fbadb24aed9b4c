"""The communicator's operations and clock on one worker.

Invariant: in a run that survives losses, operations are numbered by step, as in the simulator, so a
real failure can be replayed there. Ranks are those of the group here, and those of the whole run in
the mailbox.
"""

from __future__ import annotations

import contextvars
import math
import threading
import time
from collections.abc import Callable, Collection, Hashable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, ClassVar, NoReturn, Self, cast, final

from dectool._utils._scopes import set_attribute
from dectool.backends._jobs._deadlock_probe import is_programs_thread
from dectool.backends._jobs._deadlock_report import deadlock
from dectool.backends._jobs._records import Alarm, WallClock
from dectool.backends.bulk._operations import StreamingOperations
from dectool.backends.bulk._receiving import IncomingTransfer
from dectool.backends.bulk._sending import Transfer
from dectool.backends.devices._device import DeviceCollective
from dectool.backends.elastic._devices import run_collective
from dectool.backends.elastic._peers import PENDING, WorkerReceipt
from dectool.backends.elastic._stalls import OPERATION
from dectool.backends.elastic._windows import MessageStore
from dectool.backends.elastic._wire import decode_channel, encode_channel
from dectool.communicator import Channel, Clock, Message, Pending, StopRun
from dectool.communicator.arrays._devices import all_of_host, are_on_device
from dectool.communicator.arrays._packing import Buffer, Layout, pack
from dectool.communicator.operations import Missing
from dectool.communicator.operations._membership import (
    STEP,
    Lives,
    MembershipError,
    Numbered,
    Reliable,
    Ticket,
    first_number,
)
from dectool.communicator.operations._restart_interface import Training
from dectool.communicator.operations._survivors import Fallible, Survivors
from dectool.communicator.windows._cells import Opening, Store
from dectool.errors import DeadlockError

if TYPE_CHECKING:
    from dectool.backends.elastic._worker import Worker

_RING = 5e-3
"""Time between two rings of a worker that sleeps or waits [s]."""


@final
class ElasticClock(WallClock):
    """Wall-clock time since the beginning of the run.

    Args:
        worker: The worker.
    """

    def __init__(self, worker: Worker) -> None:
        """Start at the beginning of the run, converted from wall-clock time to ``perf_counter``."""
        super().__init__(worker.mailbox.settings, worker.mailbox.me.rank)
        self._worker = worker
        # The offset between the two clocks. An interruption between the two readings makes it too
        # small, so take the largest of three.
        offset = max(time.perf_counter() - time.time() for _ in range(3))
        # The origin may come from a machine whose clock is ahead, but must not lie in the future.
        self.start = offset + min(time.time(), worker.mailbox.origin)

    def elapse(self, seconds: float) -> None:
        """Sleep, except in the dry steps of a rank that catches up."""
        if self._worker.is_replaying:
            return
        if self.alarm is None:
            time.sleep(seconds)
            return
        end = self.now() + seconds
        self.ring()
        while (left := end - self.now()) > 0.0:
            time.sleep(min(left, _RING))
            self.ring()

    @property
    def sent(self) -> tuple[int, int]:
        """Messages and payload bytes that this worker has sent."""
        return self._worker.mailbox.messages, self._worker.mailbox.bytes

    def keep_work(self, steps: int, gradients: int, rounds: int) -> None:
        """Write the counters to the file that the launcher reads when this worker has ended."""
        self._worker.host.record_work(steps, gradients, rounds, *self.sent)

    @property
    def has_stopped(self) -> bool:
        """Whether the launcher has ended the run; a peer that has finished has heard so first."""
        mailbox = self._worker.mailbox
        with mailbox.lock:
            is_told = self._worker.host.has_stopped()
            return is_told or any(peer.has_finished for peer in mailbox.peers.values())

    @contextmanager
    def ringing(self, alarm: Alarm) -> Iterator[None]:
        """Ring in the waits of a block."""
        mailbox = self._worker.mailbox
        mailbox.before_count = alarm.hold_costs
        mailbox.on_wait = self._ring_in_wait
        with set_attribute(self, "alarm", alarm):
            yield

    def ring(self, missing: Callable[[], Sequence[WorkerReceipt]] = tuple) -> None:
        """Take the records that are due; ``missing`` returns what the program waits for."""
        if self.alarm is None or self._is_ringing or not is_programs_thread():
            return
        with set_attribute(self, "_is_ringing", True):
            self._note_wait(missing)
            self.alarm.take_records()
            if self.alarm.is_over:
                self._worker.mailbox.block(lambda: self.has_stopped, timeout=math.inf)
            if self.has_stopped:
                raise StopRun

    def _ring_in_wait(self, missing: Callable[[], Sequence[WorkerReceipt]]) -> float:
        if threading.current_thread().name == OPERATION and self.has_stopped:
            raise StopRun  # its peers may never begin this operation
        # Transfers and requests end by themselves, and so does the wait for a silent peer.
        is_served = any(one.convert and one.channel[-1] != "lock" for one in missing())
        may_end = is_served or any(peer.is_suspect for peer in self._worker.mailbox.others)
        self.ring(tuple if may_end else missing)
        return _RING

    def _discount(self, nbytes: int, messages: int = 1) -> None:
        mailbox = self._worker.mailbox
        with mailbox.lock:  # not by `count`, in which a record could keep the message
            mailbox.messages -= messages
            mailbox.bytes -= nbytes

    def observe(self, step: int, value: object) -> None:
        """Pass ``value`` to the run's observer; the time this takes is subtracted."""
        mailbox = self._worker.mailbox
        with self.paused():
            now = self.now()
            earliest = self._worker.host.observe(step, value, now, *self.get_sent(step))
        # The clock of a restarted worker includes the pauses before its start.
        if earliest is not None and not mailbox.survives:
            self.delay = now - earliest

    @contextmanager
    def uncounted(self) -> Iterator[None]:
        """Leave the messages of a block out of the run's counts."""
        mailbox = self._worker.mailbox
        messages, nbytes = mailbox.messages, mailbox.bytes
        yield
        mailbox.count(messages - mailbox.messages, nbytes - mailbox.bytes)


class ElasticOperations(StreamingOperations):
    """Operations in a run that ends when a worker is lost."""

    backend: ClassVar[str] = "elastic"
    has_windows: ClassVar[bool] = True
    has_thread = True
    has_streams = True

    def __init__(self, worker: Worker, clock: Clock, *, local_size: int) -> None:
        """Run the communicator's operations on a worker's mailbox, for the group of all ranks."""
        self.worker = worker
        self.mailbox = worker.mailbox
        size = self.mailbox.settings.size
        super().__init__(self.mailbox.me.rank, size, clock, local_size=local_size)
        self.in_background = False  # true in the copy that runs a non-blocking operation
        self.site = worker.site  # agrees on the steps at which to save or stop

    @property
    def training(self) -> Training:  # type: ignore[override]
        """The training of this worker."""
        return self.worker.training

    @property
    def rejoining(self) -> bool:
        """Whether this rank runs dry, up to a peer's step or to that of the run's checkpoint."""
        return not self.mailbox.me.has_joined or self.worker.training.is_restoring

    def post(self, message: Message, dest: int, channel: Channel) -> None:
        """Send a message; blocks only while the queue to ``dest`` is full."""
        self.mailbox.post(message, self.world(dest), channel)

    def post_uncounted(self, message: Message, dest: int, channel: Channel) -> None:
        """Send a message that the counters leave out."""
        self.mailbox.post(message, self.world(dest), channel, counted=False)

    def expect(self, source: int, channel: Channel) -> Pending:
        """Return a receipt for the next message from ``source`` on ``channel``."""
        return self.mailbox.expect(self.world(source), channel)

    def wait(self, pending: Sequence[Pending]) -> list[Any]:
        """Block until all are complete; return the results."""
        mailbox = self.mailbox
        receipts = cast("Sequence[WorkerReceipt]", pending)
        contents = mailbox.wait(receipts)
        # In a run that tolerates no missing messages, one means a deadlock, unless the loss of a
        # peer has already set an error.
        if not self.loses and (absent := [r for r in receipts if type(r.content) is Missing]):
            text = deadlock([mailbox.describe_wait(absent)], mailbox.settings.size)
            raise mailbox.attach_line(mailbox.error or DeadlockError(text), absent)
        return contents

    def ready(self, pending: Sequence[Pending]) -> bool:
        """Return whether all receipts are complete."""
        cast(WallClock, self.clock).ring()
        if self.mailbox.error is not None:
            raise self.mailbox.error
        if all(map(self.arrived, pending)):
            return True
        time.sleep(0)  # a loop that polls would keep the GIL from the receiving thread
        return False

    def arrived(self, pending: Pending) -> bool:
        """Return whether a receipt is complete."""
        return cast(WorkerReceipt, pending).content is not PENDING

    def background(self, work: Callable[[Self], object]) -> Pending:
        """Run a blocking operation in a thread.

        ``work`` gets a copy of these operations with channels of its own, so that its messages
        cannot be confused with later ones. The receipt completes with its result or exception.
        """
        background_ops, number = self.twin()
        mailbox = self.mailbox
        running = self.worker.running
        background_ops.in_background = True
        if mailbox.recorder is not None:
            work = mailbox.recorder.timed_work(work, f"operation {number}")
        receipt = WorkerReceipt(self.me, ("a non-blocking operation",))

        def run() -> None:
            try:
                result = work(background_ops)
            except BaseException as error:
                result = error
            with mailbox.lock:
                running.discard(receipt)
                receipt.complete(result)

        running.add(receipt)  # before the thread, which removes it
        context = contextvars.copy_context()  # which has NumPy's error state
        threading.Thread(target=context.run, args=(run,), name=OPERATION, daemon=True).start()
        return receipt

    def open_window(self, opening: Opening) -> Store:
        """Create this rank's part of a window."""
        return MessageStore(self, opening, self.worker.windows)

    # -- large arrays ----------------------------------------------------------------------------

    def can_stream(self, dest: int) -> bool:
        """Return whether a message to a rank may borrow the caller's arrays."""
        return dest != self.rank

    def await_transfer(self, transfer: Transfer, peer: int, channel: Channel) -> Missing | None:
        """Block until a transfer to or from a rank is done, or return why it never will be.

        A transfer carries the large arrays of a message on separate streams.
        """
        mailbox = self.mailbox
        rank = self.world(peer)
        missing: Missing | None = None
        if not transfer.is_done:
            (missing,) = self.wait([mailbox.expect_transfer(transfer, rank, channel)])
        # The trace matches arrivals by the channel in the form that it has after the wire.
        if mailbox.recorder is not None and type(transfer) is IncomingTransfer:
            mailbox.recorder.arrived(decode_channel(encode_channel(channel)), rank)
        return missing

    # -- GPUs of one machine ---------------------------------------------------------------------

    def pack_collective(
        self, x: object, dtypes: Collection[str], rows: int = 0
    ) -> tuple[tuple[Buffer, ...], Layout]:
        """Flatten ``x`` for a collective, and leave it on its GPU if NCCL can serve the group.

        NCCL can neither lose a rank nor take one back. So the group must be on one machine, and
        either fail together or be in a run that survives no loss. Only arrays of ``dtypes`` stay;
        all else goes to the host. ``rows`` is the number of leading axes to keep.
        """
        session = self.worker.devices
        mailbox = self.mailbox
        if not (session.direct and session.native) or self.size == 1 or self.rejoining:
            return self.pack(x, rows)
        peers = [mailbox.peers.get(self.world(rank)) for rank in range(self.size)]
        machines = {peer and peer.address and peer.address.machine for peer in peers}
        cannot_shrink = not mailbox.survives or all(
            peer and peer.rank in mailbox.unit for peer in peers
        )
        return pack(x, rows, dtypes if cannot_shrink and len(machines) == 1 else ())

    def start_collective(
        self, work: Callable[[Self, Sequence[Buffer]], object], buffers: Sequence[Buffer]
    ) -> Pending:
        """Start a collective; on devices from this thread, which keeps NCCL's calls in order."""
        if not are_on_device(buffers):
            return super().start_collective(work, buffers)
        # Run it now, on a copy of these operations with its own channels; the receipt is complete.
        receipt = WorkerReceipt(self.me, self.context)
        receipt.content = work(self.twin()[0], cast("Sequence[Buffer]", buffers))
        return receipt

    def allreduce(
        self, buffers: Sequence[Buffer], layout: Layout, op: str, algorithm: str
    ) -> Sequence[Buffer]:
        """Return the reduction over all ranks.

        Buffers on a GPU use NCCL if ``algorithm`` is "auto" and NCCL connects all ranks. Otherwise
        they are copied to the host, and reduced by messages.
        """
        call = DeviceCollective("all_reduce")
        name = f"allreduce({op})"
        results = run_collective(self, call, name, buffers, layout) if algorithm == "auto" else None
        return results or super().allreduce(_on_host(buffers), layout, op, algorithm)

    def broadcast(self, buffers: Sequence[Buffer], layout: Layout, root: int) -> Sequence[Buffer]:
        """Return the value of rank ``root``.

        Buffers on a GPU use NCCL if it connects all ranks, and otherwise go through the host.
        """
        call = DeviceCollective("broadcast", root=root)
        results = run_collective(self, call, f"broadcast(root={root})", buffers, layout)
        return results or super().broadcast(_on_host(buffers), layout, root)

    def allgather(self, buffers: Sequence[Buffer], layout: Layout) -> Sequence[Buffer]:
        """Return one row per rank, with its value.

        Buffers on a GPU use NCCL if it connects all ranks, and otherwise go through the host.
        """
        results = run_collective(self, DeviceCollective("all_gather"), "allgather", buffers, layout)
        return results or super().allgather(_on_host(buffers), layout)

    def reduce_scatter(
        self, buffers: Sequence[Buffer], layout: Layout, op: str
    ) -> Sequence[Buffer]:
        """Return the reduction of all ranks' rows for this one.

        Buffers on a GPU use NCCL if it connects all ranks, and otherwise go through the host.
        """
        call = DeviceCollective("reduce_scatter")
        results = run_collective(self, call, f"reduce_scatter({op})", buffers, layout)
        return results or super().reduce_scatter(_on_host(buffers), layout, op)

    def synchronize_devices(self) -> None:
        """Wait for the program's work on its device; raise if a transfer has failed."""
        self.worker.devices.synchronize()

    def check_devices(self) -> None:
        """Raise if a transfer between devices has failed."""
        self.worker.devices.watchdog.check()


@final
class FallibleOperations(ElasticOperations, Fallible):
    """Operations in a run that goes on without lost workers, and takes them back.

    Neighbor operations are numbered as in the simulator, by the step that they belong to.
    """

    shares_memory: ClassVar[bool] = False

    def __init__(self, worker: Worker, clock: Clock, *, local_size: int) -> None:
        """Add the state with which operations go on after a loss, and ranks rejoin."""
        super().__init__(worker, clock, local_size=local_size)
        self._admission = worker.admission  # counts steps, and admits restarted workers
        self._arbiter = worker.arbiter  # decides who is left out
        # Its state in the agreement on collectives; `late` marks a rank that has yet to join.
        self.survivors = Survivors(late=not self.mailbox.me.has_joined, training=worker.training)
        # Joiners ask for this position, to learn how far they are behind.
        self._admission.get_position = lambda: worker.training.position
        self._base = 0  # the first operation number of the current optimizer step
        self._announced: set[str] = set()  # the tags whose revocation it has broadcast

    @property
    def restarts(self) -> int:
        """Number of earlier workers in this slot."""
        return self.mailbox.me.start

    @property
    def earlier_steps(self) -> int:
        """The steps that those have taken at their own pace."""
        return self.worker.host.earlier_steps

    def reach_step(self, steps: int) -> None:
        """Keep the number of such steps for the next worker."""
        self.worker.host.record_own_steps(steps)

    @property
    def gone(self) -> tuple[int, ...]:
        """Ranks without a member; one that has finished is not gone."""
        peers = [self.mailbox.peers.get(self.world(rank)) for rank in range(self.size)]
        return tuple(
            rank
            for rank, peer in enumerate(peers)
            if rank != self.rank and not (peer and (peer.is_member or peer.has_finished))
        )

    # -- numbers ---------------------------------------------------------------------------------

    def enter(self, step: int) -> int:
        """Begin a step; return it, or the step at which a restarted rank continues."""
        # Once a distributed optimizer exists, its steps number the operations instead.
        if self._admission.trained >= 0 or step == self._admission.step:
            return step
        if self.rejoining:
            # A joiner first settles its lost links, since one of them may mean that it must leave.
            self._arbiter.await_verdicts()
        step = self._admission.enter(step)
        if not self.rejoining:
            self.begin_step(step)
        self.worker.note_progress()
        return step

    def advance(self, steps: int) -> None:
        """Add ``steps`` to the count of optimizer steps, unless this rank is still rejoining.

        The first call has ``steps=0``, and changes the count from -1 (no optimizer) to 0. The later
        steps of a rejoining rank are dry: they have no effect, and its clock skips sleeps.
        """
        admission = self._admission
        admission.trained = max(admission.trained, 0) + (0 if self.rejoining else steps)
        self.worker.is_replaying = self.rejoining and steps > 0
        self.worker.note_progress()

    def numbered(self, operation: str, peer: int | None = None) -> tuple[Channel, int]:
        """Return a channel that ends in the number of the call, and that number.

        Neighbor operations are matched by number, and the numbers start anew from a base after each
        optimizer step. A rank that has rejoined thus agrees with the others without knowing how
        many calls they have made. With ``peer``, only the calls of that pair are counted.
        """
        admission = self._admission
        if operation != "background":
            admission.wait_if_early()
        base = first_number(self._admission.trained)
        # A non-blocking operation keeps the numbers of the step in which it was started.
        if self._base != base and not (self.rejoining or self.in_background):
            self._base = base
            self.counters.clear()
        # Before its first step, a restarted rank uses numbers that match nobody's.
        start = -STEP if self.rejoining else max(self.first, self._base, self.mailbox.me.floor)
        channel, number = self.count_call(operation, peer, lambda _: int(start))
        # Joiners ask for the highest number begun, to know which gossip they have missed.
        if operation != "background":
            with self.mailbox.lock:
                admission.highest = max(admission.highest, number)
        return (*channel, Numbered(number)), number

    # -- agreement -------------------------------------------------------------------------------

    @property
    def hazards(self) -> frozenset[str]:
        """Anything can happen to real workers; only a late join is known in advance."""
        is_complete = len(self.worker.generation.founders) == self.mailbox.settings.size
        usual = {"loss", "crash", "restart", "loss of rank 0"}
        return frozenset(usual if is_complete else {*usual, "join"})

    @property
    def can_shrink(self) -> bool:
        """Whether this group can lose a member while this rank lives."""
        unit = self.mailbox.unit
        return self.size > 1 and not all(self.world(rank) in unit for rank in range(self.size))

    def roster(self, context: Channel, after: int, number: int) -> dict[int, int]:
        """Return the latest incarnation of each rank with a first collective in (after, number].

        An incarnation numbers a rank's restarts. ``after`` and ``number`` are numbers of
        collectives in ``context``, and a worker's ticket has that of its first. The result thus has
        the ranks that become members between the two.
        """
        self._admission.wait_if_early()
        # The first incarnations (0) have no entry in `tickets`; they count as starting at -1.
        lives = dict.fromkeys(range(self.size), 0) if after < -1 else {}
        with self.mailbox.lock:
            for rank in range(self.size):
                for start, ticket in self._admission.tickets.get(self.world(rank), ()):
                    if after < ticket.start(context) <= number:
                        # `start` counts all earlier workers of the slot, an incarnation only this
                        # generation's.
                        lives[rank] = start - self.mailbox.bases[self.world(rank)]
        return lives

    def decide(self, key: Hashable, proposal: Lives | None, minority: bool) -> Lives | None:
        """Write a key unless it has a value, and return its value.

        The members agree on a collective this way. ``key`` ends in the number of the attempt, and
        ``proposal`` has the ranks and incarnations for the next one, or is ``None`` to commit.
        ``minority`` means that this rank has the votes of at most half of the members.
        """
        began = time.time()
        attempt = cast("tuple[Channel, int, int]", key)[-1]
        if attempt > 1 and proposal is not None and not minority:
            # Two others may have lost only each other, and a proposal with both cannot succeed.
            # Back off, so that one of theirs is written first.
            time.sleep(self.mailbox.options.collective_timeout / 20 * (attempt - 1))
        try:
            return self._arbiter.decide(key, proposal, minority)
        except MembershipError:
            if self.training.loop is None:
                raise
            # The store is unreachable. End the step alone (commit, or retry as the only member), so
            # that the state is consistent when `pause` raises the error.
            return proposal and ((self.rank, self.mailbox.me.life),)
        finally:
            self.mailbox.on_stall(began, time.time())

    def revoke(self, tag: Reliable) -> None:
        """End all ranks' receives under a tag.

        The tag names the members under which a collective runs. It is revoked when one is lost or
        a rank joins, so that no rank keeps waiting in that attempt. Each rank broadcasts this once.
        """
        self.mailbox.revoke(view := repr(tag))
        # Also if a peer was first: it may have died before it had told everyone.
        if view not in self._announced:
            self._announced.add(view)
            self.mailbox.broadcast("revoke", view)

    def leave(self) -> NoReturn:
        """End this worker; its launcher starts another."""
        if self._arbiter.stranded is not None:
            raise self._arbiter.stranded
        self._arbiter.leave("was left out of a collective")

    def fail_together(self, ranks: Sequence[int]) -> None:
        """Make some ranks a unit; leave if it has lost a rank already."""
        with self.mailbox.lock:
            self.mailbox.unit = [*map(self.world, ranks)]
            self.mailbox.publish(unit=self.mailbox.unit[0])

    def hold_shards(self) -> None:
        """Let each rank of the unit ask for and give its own state."""
        self.mailbox.publish(is_shard=True)

    def list_joiners(self) -> list[int]:
        """Return the ranks of this group that have accepted this one as their donor."""
        joiners = self._admission.list_joiners()
        return [rank for rank in range(self.size) if self.world(rank) in joiners]

    def allow_joiners(self, ranks: Sequence[int]) -> None:
        """Admit only these ranks."""
        self._admission.allowed = {*map(self.world, ranks)}

    # -- rejoining -------------------------------------------------------------------------------

    def is_behind(self, position: int) -> bool:
        """Return whether the others would wait too long for this rank's dry steps."""
        return self._admission.is_behind(position)

    def request_state(self, joins: bool) -> tuple[Ticket, Message | None]:
        """Block until a member sends its state; the worker ends if none is left."""
        self._arbiter.await_verdicts()
        return self._admission.request_state([*map(self.world, range(self.size))], joins=joins)

    def note_solo_collective(self) -> None:
        """Do nothing: the value of a rank that never rejoins is dropped anyway."""

    def resume(self) -> None:
        """Take part in the steps from here on."""
        self.worker.is_replaying = False
        self._admission.resume()

    def has_requests(self) -> bool:
        """Return whether a rank waits for this one's state."""
        self._capture_began = time.time()
        return self._admission.has_requests()

    def needs_state(self) -> bool:
        """Return whether the ranks that :meth:`has_requests` has found ask to join."""
        return self._admission.needs_state

    def admit(self, ticket: Ticket, state: Message) -> None:
        """Send this rank's state to those that wait for it."""
        self._admission.admit(ticket, state)
        self.mailbox.on_stall(self._capture_began, time.time())

    def pause(self) -> bool:
        """Block while this rank may be cut off, or fewer than ``min_workers`` are present.

        Returns whether it has waited for ``min_workers``, in which case the caller asks again.
        Raises ``MembershipError`` if the store was needed and could not be reached.
        """
        began = time.time()
        self._arbiter.await_verdicts(only_in_minority=True)
        if self._arbiter.stranded is not None:
            raise self._arbiter.stranded
        has_paused = self._admission.pause()
        # A noticeable wait for the store to confirm a loss counts as a stall too.
        if has_paused or time.time() > began + 0.05:
            self.mailbox.on_stall(began, time.time())
        return has_paused


def _on_host(buffers: Sequence[Buffer]) -> Sequence[Buffer]:
    """Fetch buffers of a device; return others as they are, since ``Scratch`` must stay such."""
    return all_of_host(buffers) if are_on_device(buffers) else buffers
