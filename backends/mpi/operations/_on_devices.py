"""Messages whose buffers are in device memory.

With NCCL, the data move on a side stream that the program's stream waits for, and
`_transfer_checks.py` checks that the ranks agree. With CUDA IPC, a host message carries a handle to
the data. Staged messages are copied to the host and sent as ordinary messages.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, cast, final

from dectool._utils._scopes import set_attribute
from dectool._utils._text import listing
from dectool._utils._unpickling import unpickle
from dectool.backends.devices._device import TRANSFER, DeviceCollective
from dectool.backends.devices._ipc import IpcMailbox
from dectool.backends.devices._links import IPC, NCCL, STAGED, Links
from dectool.backends.devices._streams import Branch, Streams
from dectool.backends.mpi.messages._objects import post_object
from dectool.backends.mpi.messages._receipts import DerivedReceipt, MPIReceipt
from dectool.backends.mpi.operations._transfer_checks import Ledger, announcement, mark_layout
from dectool.communicator import Channel, Message, NeighborPlan, Pending, describe_channel
from dectool.communicator.arrays._devices import MeanSpec, OnDevice, all_of_host
from dectool.communicator.arrays._packing import Layout, Scratch, own, same_layout
from dectool.communicator.operations._rounds import Round

if TYPE_CHECKING:
    from dectool.backends.mpi.operations._clock import MPIClock
    from dectool.backends.mpi.operations._operations import MPIOperations

_Addressed = Sequence[tuple[int, Any]]
"""Ranks, each with a message."""


@final
class ProcessRanks:
    """The processes of a communicator, as :class:`dectool.backends.devices._device.Ranks`."""

    def __init__(self, ops: MPIOperations) -> None:
        """Give the GPU transports a way to exchange small objects between ranks on the host."""
        self._engine = ops.engine
        self._world = ops.world  # maps a rank of the communicator to its world rank
        self._channel = (*ops.context, "devices")
        self.rank = ops.rank
        self.size = ops.size
        self.node = min(ops.engine.shared_buffers.near)  # a node is named by its lowest rank
        self.members = ops.members
        self.is_world = ops.size == ops.engine.comm.size

    def _channel_of(self, topic: Hashable) -> Channel:
        return (TRANSFER,) if topic == TRANSFER else (*self._channel, topic)

    def tell(self, content: Any, dest: int, topic: Hashable) -> None:
        post_object(self._engine, content, self._world(dest), self._channel_of(topic))

    def listen(self, source: int, topic: Hashable) -> MPIReceipt:
        return self._engine.expect(self._world(source), self._channel_of(topic))

    def hear(self, receipts: Sequence[Any]) -> list[Any]:
        return [
            unpickle(message.buffers[0], "communicator") for message in self._engine.wait(receipts)
        ]

    def settled(self, receipts: Sequence[Any]) -> bool:
        """Return whether each message has arrived, or never will since its source has ended."""
        return all(
            receipt.complete or self._engine.has_received_all(receipt.source)
            for receipt in receipts
        )

    def idle(self, until: Callable[[], bool]) -> None:
        with self._engine.suspend_background():
            while not until():
                self._engine.sleep(1e-4)

    def look(self) -> None:
        self._engine.ready(())

    def meanwhile(self, go_on: Callable[[], Sequence[Any]]) -> None:
        self._engine.meanwhile.append(go_on)


@final
class _SideStreamReceipt(DerivedReceipt):
    """A receipt for work on a side stream, which the program's stream joins after the checks.

    It is ``complete`` once the checks are, so that waiting for it does not block the host.
    """

    __slots__ = ("_branch", "_streams")

    def __init__(
        self, checks: Sequence[MPIReceipt], streams: Streams, branch: Branch, result: Any = None
    ) -> None:
        """Create a future for ``result``, which the work ``branch`` on a side stream computes.

        ``checks`` are futures that raise if a peer has started a different transfer.
        """

        def finish(*checked: Any) -> Any:
            """Make the program's stream wait for the side stream, once all checks have passed."""
            branch.join()
            return result

        super().__init__(checks, finish)
        self._streams = streams
        self._branch = branch

    def poll(self) -> bool:
        """Return whether the device has done the work of this complete receipt."""
        for check in self._parts:
            check.content  # noqa: B018 (raises on a mismatch, after which the work never ends)
        return self._streams.poll(self._branch)


def poll_devices(receipts: Sequence[Any]) -> bool:
    """Return whether the device has done the work behind receipts that are complete.

    A receipt of a GPU transfer is complete as soon as the host may continue, which can be before
    the transfer ends. Receipts that are derived from others are searched recursively.
    """
    return all(
        receipt.poll()
        if isinstance(receipt, _SideStreamReceipt)
        else poll_devices(receipt.task.waits)
        for receipt in receipts
        if isinstance(receipt, DerivedReceipt) and receipt.task is not None
    )


@final
class DeviceMessages:
    """Sends and receives device buffers; construction is collective over the communicator.

    Attributes:
        links: The transports.
    """

    def __init__(self, ops: MPIOperations) -> None:
        """Connect the GPUs of a communicator's ranks, each pair by NCCL, CUDA IPC or the host."""
        self._ops = ops
        engine = ops.engine
        self._session = session = engine.devices
        # All communicators of a rank share one ledger, which checks the order of NCCL transfers.
        self._ledger = engine.ledger = engine.ledger or Ledger(engine)
        # Communicators with the same members share their connections.
        if ops.members not in session.links:
            session.links[ops.members] = Links(session, ProcessRanks(ops))
        self.links = session.links[ops.members]
        # The run's outcome reports which transport each pair of ranks has used.
        for rank, transport in self.links.transports.items():
            # "torch" means that the transfers go through torch.distributed.
            name = "torch" if transport == NCCL and self.links.by_torch else transport
            session.transports.setdefault(ops.world(rank), name)

    def exchange(
        self,
        sends: _Addressed,
        likes: _Addressed,
        channel: Channel,
        targets: Mapping[int, Sequence[OnDevice]] | None = None,
    ) -> list[Pending]:
        """Send messages, and return a receipt for each (source, template message) in ``likes``.

        NCCL receives into the ``targets`` of a source, or by default into newly allocated memory.

        Each peer is reached by its own transport: NCCL, CUDA IPC, or staging through host memory. A
        template gives the layout and shapes of the expected message.
        """
        ops = self._ops
        transports = self.links.transports

        def by(transport: str, messages: _Addressed) -> _Addressed:
            """Return the messages whose peers are reached by this transport."""
            return [
                addressed
                for addressed in messages
                if transports.get(addressed[0], STAGED) == transport
            ]

        receipts = stage(ops, by(STAGED, sends), by(STAGED, likes), channel)
        receipts |= self._by_ipc(by(IPC, sends), by(IPC, likes), channel)
        receipts |= self._by_nccl(by(NCCL, sends), by(NCCL, likes), channel, targets or {})
        return [receipts[source] for source, _ in likes]

    def start(self, work: Callable[[Any, Any], Any], buffers: Sequence[Any]) -> Pending:
        """Enqueue an entire collective on the NCCL stream; return its receipt.

        Pending consistency checks run when the program waits, before it gets the result.

        ``work`` is the blocking form of the collective. It is called with a copy of the
        communicator's operations that has its own channels, and with copies of the buffers that it
        may overwrite.
        """
        background_ops, _ = self._ops.twin()
        # The copy starts with an empty cache; this makes it use the same device transport.
        background_ops.kept["devices"] = self
        copies = Scratch(own(buffers))
        streams = self._session.arrays.streams
        checks: list[MPIReceipt] = []
        # Collect the checks, since waiting for them inside `work` would block the host.
        with (
            set_attribute(self._ledger, "deferred", checks),
            streams.on_side_stream(buffers[0].package, self.links.stream) as branch,
        ):
            result = work(background_ops, copies)
        return _SideStreamReceipt(checks, streams, branch, result)

    def collective(
        self,
        call: DeviceCollective,
        buffers: Sequence[Any],
        layout: Layout,
        channel: Channel,
        *,
        mean: bool = False,
        results: Sequence[Any] | None = None,
    ) -> Sequence[Any]:
        """Run an NCCL collective and return its results; scratch buffers are used in place.

        For a ``mean``, the terms are divided first, so that half precision does not overflow.
        """
        ops = self._ops
        n = self._ops.size
        # A collective that NCCL runs in parts, such as one for each node, relies on these groups.
        if not self.links.has_collectives:
            self.links = Links(self._session, ProcessRanks(ops), must_connect=True)
            self._session.links[ops.members] = self.links
        if mean:
            scratch = type(buffers) is Scratch
            buffers = Scratch(x.scaled(1.0, n, out=x if scratch else None) for x in buffers)
        results = results or call.allocate(buffers, n)
        # `prepare` returns a function, which is called at once to enqueue the collective.
        started = self.prepare(call, buffers, results, layout, channel)()
        ops.engine.progress()  # raises if a peer has already announced a different transfer
        ops.wait([started])
        return results

    def prepare(
        self,
        call: DeviceCollective,
        buffers: Sequence[Any],
        results: Sequence[Any],
        layout: Layout,
        channel: Channel,
    ) -> Callable[[], MPIReceipt]:
        """Return a function that enqueues an NCCL collective, and returns its receipt.

        The function may be called repeatedly on the same buffers. Each call is also entered in the
        ledger, which checks that all ranks start the same NCCL operations in the same order.
        """
        ops = self._ops
        n = self._ops.size
        reduces = "reduce" in call.name
        # Only reductions depend on the dtype; other collectives move bytes.
        calls = [
            (call._replace(dtype=x.dtype) if reduces else call, out, x)
            for out, x in zip(results, buffers, strict=True)
        ]
        # The ledger compares this description (layout and size) with those of the other ranks.
        about = Message(buffers, layout)
        record_in_ledger = self._ledger.prepare_collective(ops, channel, about)
        launch = self.links.prepare_collective(f"{describe_channel(channel)} of {n} ranks", calls)
        count, nbytes = call.count_traffic(about.nbytes, ops.rank, n)

        def start() -> MPIReceipt:
            receipt = self._join_stream(record_in_ledger(), launch())
            # A collective's traffic is attributed to the next rank, as in a ring.
            self._count((ops.rank + 1) % n, nbytes, channel, count)
            return receipt

        return start

    def prepare_mean(
        self, specs: tuple[MeanSpec, ...], out: Any, layout: Layout, channel: Channel
    ) -> Callable[[Sequence[Any], Sequence[Any]], MPIReceipt]:
        """Return a function that enqueues a compressed mean into ``out``, and returns its receipt.

        The function takes ``z``, ``y`` and ``mean_error`` of :class:`MeanOperands`, and the random
        generators. Its kernels and both collectives are one transfer for the ledger and the
        watchdog.
        """
        ops = self._ops
        n = ops.size
        arrays = self._session.arrays
        # Ranks with other blocks or another compressor would send other sizes.
        code = f"{specs[0].compressor.name} of {layout}", tuple(spec.cuts for spec in specs)
        about = Message((out,), Layout(layout.leaves, None, code))
        record_in_ledger = self._ledger.prepare_collective(ops, channel, about)
        what = f"{describe_channel(channel)} of {n} ranks"
        result = arrays.memory(out)

        def start(given: Sequence[OnDevice], generators: Sequence[Any]) -> MPIReceipt:
            checks = record_in_ledger()
            with self.links._calling(what, (out, *given)) as (connection, branch):
                plan, tables = arrays.plan_mean(specs, out.package)
                slot = plan.slot_bytes
                room = arrays.allocate_workspace(2 * n * slot + plan.workspace_bytes, out)
                states = room.here(plan.pack_generators(generators)) if generators else room
                stream = arrays.streams.current(out.package, *tables)
                z, y, mean_error, random, memory = map(arrays.memory, (*given, states, room))
                sent, received = memory.part(0, n * slot), memory.part(n * slot, n * slot)
                workspace = memory.part(2 * n * slot, plan.workspace_bytes)
                others = result, sent, received, y, mean_error, random, workspace
                compress, reduce, decompress = (
                    (phase, z, (*others, arrays.memory(table)), stream)
                    for phase, table in zip(plan.phases, tables, strict=True)
                )
                arrays.device.launch(*compress)
                connection.collective(DeviceCollective("all_to_all"), received, sent, stream)
                arrays.device.launch(*reduce)
                local_slot = sent.part(ops.rank * slot, slot)
                connection.collective(DeviceCollective("all_gather"), sent, local_slot, stream)
                arrays.device.launch(*decompress)
            self._count((ops.rank + 1) % n, 2 * (n - 1) * slot, channel, 2 * (n - 1))
            return self._join_stream(checks, branch)

        return start

    def round(
        self,
        data: Sequence[OnDevice],
        steps: Sequence[Round],
        layout: Layout | None,
        channel: Channel,
        spare: dict[int, OnDevice],
    ) -> list[Any]:
        """Send and receive the device data of one round of a collective; return what was received.

        ``steps`` has the spans to send and receive for each buffer in ``data``. Spans are sent
        without a copy. NCCL receives in place if that is safe, and else into ``spare``, a cache of
        temporary device memory by buffer index that later rounds reuse.
        """

        def address_spans(rank: Any, spans: Sequence[Any]) -> list[tuple[int, Message]]:
            """Return a message of these spans of the data with its rank; nothing for rank -1."""
            parts: Any = [d[int(a) : int(b)] for d, (a, b) in zip(data, spans, strict=True)]
            return [(int(rank), Message(parts, layout))] if rank >= 0 else []

        def target(index: int, part: Any) -> Any:
            """Return where to receive: in place, unless the round reduces or sends that span."""
            step = steps[index]
            send_start, send_stop = step.send
            start, stop = step.receive
            if not step.reduces and (not sends or send_stop <= start or stop <= send_start):
                return part
            if index not in spare or spare[index].size < part.size:
                spare[index] = part.empty((part.size + 8,))  # later blocks may be a little larger
            return spare[index][: part.size]

        # All buffers of a round have the same peers. `likes` are templates of the expected
        # messages.
        sends = address_spans(steps[0].dest, [step.send for step in steps])
        likes = address_spans(steps[0].source, [step.receive for step in steps])
        # Only NCCL needs memory to receive into; the other transports provide their own.
        targets = {
            source: [target(*indexed) for indexed in enumerate(like.buffers)]
            for source, like in likes
            if self.links.transports[source] == NCCL
        }
        return self._ops.wait(self.exchange(sends, likes, channel, targets))

    def average(
        self, mine: Message, received: Sequence[Any], plan: NeighborPlan, out: Any = None
    ) -> list[Any]:
        """Return the weighted sum; by default in the memory of a received message.

        ``mine`` is this rank's message, and ``received`` has those of ``plan.sources``. The local
        term is inserted at ``plan.place``, so that the terms are summed in the order of ranks.
        """
        for source, other in zip(plan.sources, received, strict=True):
            self._ops.check(mine, other, source)
        terms = [message.buffers for message in received]
        # A message received by IPC is the sender's memory, and must not be overwritten.
        writable = [k for k, j in enumerate(plan.sources) if self.links.transports.get(j) != IPC]
        if out is None:
            out = terms[writable[0]] if writable else [x.empty() for x in mine.buffers]  # type: ignore[union-attr]
        if plan.place is not None:
            terms.insert(plan.place, mine.buffers)
        arrays = self._session.arrays
        return [arrays.sum(x, plan.weights, column) for x, *column in zip(out, *terms, strict=True)]

    def _get_mailbox(self) -> IpcMailbox:
        """Return the rank's mailbox, by world rank; groups share it, so its memory is reused."""
        ops = self._ops
        if ops.engine.ipc_mailbox is None:
            world = ProcessRanks(type(ops)(ops.engine, cast("MPIClock", ops.clock), local_size=1))
            ops.engine.ipc_mailbox = IpcMailbox(self._session.arrays, self._session.sharing, world)
        return ops.engine.ipc_mailbox

    def _by_ipc(
        self, sends: _Addressed, likes: _Addressed, channel: Channel
    ) -> dict[int, MPIReceipt]:
        """Send through shared device memory; return a receipt for each source in ``likes``.

        Each message is written once to device memory that its destinations map with CUDA IPC, and a
        host message announces where it is. ``likes`` has a template of each expected message.
        """
        ops = self._ops
        mailbox = self._get_mailbox()
        for message, dests in _by_message(sends).items():
            announced = announcement(
                message, mailbox.write(message.buffers, [*map(ops.world, dests)])
            )
            for dest in dests:
                # The device data count as traffic, and their announcement does not.
                ops.engine.post(announced, ops.world(dest), channel, counted=False)
                self._count(dest, message.nbytes, channel)

        def receipt(source: int, like: Any) -> MPIReceipt:
            def read(announced: Any) -> Message:
                """Check the sender's announcement, and return views of its memory."""
                same_layout(
                    mark_layout(like.layout), announced.layout, f"rank {ops.rank} and rank {source}"
                )
                # Both ranks must also be at the same call on this channel (`sequence`).
                ops.check(Message((), None, like.sequence), announced, source)
                handle = announced.buffers[0].tobytes()
                buffers: Any = mailbox.read(ops.world(source), handle, like.buffers)
                return Message(buffers, like.layout, like.sequence)

            return DerivedReceipt([ops.engine.expect(ops.world(source), channel)], read)

        return {source: receipt(source, like) for source, like in likes}

    def _by_nccl(
        self,
        sends: _Addressed,
        likes: _Addressed,
        channel: Channel,
        given_targets: Mapping[int, Any],
    ) -> dict[int, MPIReceipt]:
        """Start the transfers as one NCCL group; return a receipt for each source in ``likes``.

        ``likes`` has a template of each expected message, which is received into ``given_targets``
        or new memory. The ledger's checks confirm that both ends have started the same transfer.
        """
        if not (sends or likes):
            return {}
        ops = self._ops
        checks = []
        first_contacts = []
        for sending, ends in ((True, sends), (False, likes)):
            for peer, message in ends:
                due_checks = self._ledger.enter(ops, peer, channel, message, sending=sending)
                checks += due_checks
                if (peer, sending) not in self.links.connected:
                    self.links.connected.add((peer, sending))
                    first_contacts += due_checks
        # The first transfer with a peer blocks in NCCL until both ends connect. Waiting for its
        # check here gives a deadlock report, should the peer never come.
        if first_contacts:
            # A CUDA graph cannot capture this wait. Any buffer tells the array library.
            self._session.arrays.streams.refuse_capture((sends or likes)[0][1].buffers[0].package)
            ops.wait(first_contacts)
        targets = {
            j: given_targets.get(j) or [x.empty() for x in like.buffers] for j, like in likes
        }
        peers = listing([str(peer) for peer in sorted({*dict(sends), *targets})], most=8)
        # The transfers run on a side stream, which the program's stream joins later.
        branch = self.links.transfer(
            [(dest, message.buffers) for dest, message in sends],
            list(targets.items()),
            f"{describe_channel(channel)} of rank {ops.rank} with rank {peers}",
        )
        for dest, message in sends:
            self._count(dest, message.nbytes, channel)
        ops.engine.progress()  # raises if a peer has already announced a different transfer
        joined = self._join_stream(checks, branch)
        # The caller gets no receipt to wait for, so the program's stream joins the sends here.
        if not likes:
            ops.wait([joined])

        def receipt(source: int, like: Message) -> MPIReceipt:
            return DerivedReceipt(
                [joined], lambda _: Message(targets[source], like.layout, like.sequence)
            )

        return {source: receipt(source, like) for source, like in likes}

    def _join_stream(self, checks: list[MPIReceipt], branch: Branch) -> MPIReceipt:
        """Return a receipt that makes the program's stream wait for a transfer after the checks.

        ``branch`` is the transfer's work on the side stream. Inside a non-blocking collective, the
        checks are moved to ``deferred``, and run when the program waits for that collective.
        """
        if self._ledger.deferred is not None:
            self._ledger.deferred += checks
            checks = []
        return _SideStreamReceipt(checks, self._session.arrays.streams, branch)

    def _count(self, dest: int, nbytes: int, channel: Channel, messages: int = 1) -> None:
        """Add a transfer between devices to the counters and to the trace."""
        ops = self._ops
        ops.engine.count(messages, nbytes)
        if (recorder := ops.engine.recorder) is not None:
            # The host sees only the start of a transfer between devices.
            recorder.record_transfer(ops.me, ops.world(dest), nbytes, time.perf_counter(), channel)


def stage(
    ops: MPIOperations, sends: _Addressed, likes: _Addressed, channel: Channel
) -> dict[int, MPIReceipt]:
    """Send messages through host memory; return receipts for the incoming ones, by source.

    This is the fallback for device buffers without NCCL or CUDA IPC. ``likes`` has each source with
    a template message, to whose device the received data are copied.
    """
    for message, dests in _by_message(sends).items():
        on_host = Message(all_of_host(message.buffers), message.layout, message.sequence)
        for dest in dests:
            ops.post(on_host, dest, channel)

    def receipt(source: int, like: Any) -> MPIReceipt:
        def upload(got: Any) -> Any:
            """Copy a staged message to the device."""
            if got.layout.signature != like.layout.signature:
                return got  # the caller reports the mismatch
            buffers = [
                template.here(b) for template, b in zip(like.buffers, got.buffers, strict=True)
            ]
            return Message(buffers, got.layout, got.sequence)

        return DerivedReceipt([ops.engine.expect(ops.world(source), channel)], upload)

    return {source: receipt(source, like) for source, like in likes}


def _by_message(sends: _Addressed) -> dict[Any, list[int]]:
    """Return the destinations of each distinct message."""
    dests: dict[Any, list[int]] = {}
    for dest, message in sends:
        dests.setdefault(message, []).append(dest)
    return dests
