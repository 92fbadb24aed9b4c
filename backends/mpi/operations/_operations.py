"""The communicator's operations on one process of an MPI job.

Everything is inherited from the base class, which sends messages, except for blocking neighbor
averages, blocking collectives of ranks on one node, and messages between devices.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import Any, ClassVar, Self, cast, final

import numpy as np

from dectool._kernels import empty_like
from dectool._kernels._buffer_pool import empty_message
from dectool.backends.bulk._operations import StreamingOperations, is_large
from dectool.backends.bulk._sending import Transfer
from dectool.backends.devices._device import DeviceCollective
from dectool.backends.devices._links import NCCL
from dectool.backends.mpi.memory._shareable import shareable_like
from dectool.backends.mpi.memory._shared_buffers import BUSY, WAITING, describe
from dectool.backends.mpi.messages._engine import MPIEngine
from dectool.backends.mpi.messages._receipts import MPIReceipt
from dectool.backends.mpi.operations._cliques import LARGE, CliqueAverage, is_in_clique
from dectool.backends.mpi.operations._clock import MPIClock
from dectool.backends.mpi.operations._collectives import (
    SharedMemoryCollectives,
    open_shared_memory_collectives,
)
from dectool.backends.mpi.operations._in_place import NodeExchange, exchange_of
from dectool.backends.mpi.operations._on_devices import DeviceMessages, poll_devices, stage
from dectool.backends.mpi.operations._streaming_average import ArrivingAverage
from dectool.backends.mpi.windows._store import MPIStore
from dectool.communicator import Channel, Message, NeighborPlan, Pending
from dectool.communicator.arrays._devices import MeanSpec, Targets, all_of_host, are_on_device
from dectool.communicator.arrays._packing import Buffer, Layout, own, pack
from dectool.communicator.operations import Started
from dectool.communicator.operations._group import PAIR
from dectool.communicator.operations._rounds import Round, Rounds
from dectool.communicator.windows._cells import Opening, Store
from dectool.topology import Topology

_ALL_TO_ALL = DeviceCollective("all_to_all")
_ALL_GATHER = DeviceCollective("all_gather")
_ALL_REDUCE = DeviceCollective("all_reduce")
_REDUCE_SCATTER = DeviceCollective("reduce_scatter")


@final
class MPIOperations(StreamingOperations):
    """The operations of a rank that runs as an MPI process.

    Args:
        engine: The engine of this rank.
        clock: Its clock.
        local_size: Number of ranks on each node.
    """

    backend: ClassVar[str] = "mpi"
    has_windows: ClassVar[bool] = True

    def __init__(self, engine: MPIEngine, clock: MPIClock, *, local_size: int) -> None:
        super().__init__(engine.comm.rank, engine.comm.size, clock, local_size=local_size)
        self.engine = engine

    @property
    def one_by_one(self) -> bool:
        """Whether blocking averages are faster than background ones, which always use MPI."""
        return self.size <= self.local_size

    @property
    def has_thread(self) -> bool:
        """Whether a thread transfers messages between nodes while the program computes."""
        return self.engine.has_thread_between_hosts

    def post(self, message: Message, dest: int, channel: Channel) -> None:
        """Send a message without blocking."""
        self.engine.post(message, self.world(dest), channel)

    def post_uncounted(self, message: Message, dest: int, channel: Channel) -> None:
        """Send a message that the counters leave out."""
        self.engine.post(message, self.world(dest), channel, counted=False)

    def expect(self, source: int, channel: Channel) -> Pending:
        """Return a receipt for the next message from ``source`` on ``channel``."""
        return self.engine.expect(self.world(source), channel)

    def find_sender(self, channel: Channel, until: float) -> int | None:
        """Wait until a time [s] for a message that no receipt expects; return its source."""
        has_expired = None if until == math.inf else lambda: self.clock.now() >= until
        source = self.engine.find_sender(self.members, channel, has_expired)
        return None if source is None else self._find_member(source)

    def wait(self, pending: Sequence[Pending]) -> list[Any]:
        """Make progress on everything else until all are complete; return the results."""
        return self.engine.wait(pending)

    def ready(self, pending: Sequence[Pending]) -> bool:
        """Make progress without blocking; return whether all is complete, also on the device."""
        return self.engine.ready(pending) and poll_devices(pending)

    def background(self, work: Callable[[Self], Any]) -> Pending:
        """Run a blocking operation in the background, in a greenlet or on the progress thread.

        ``work`` gets a copy of these operations with its own channels, so that its messages cannot
        match those of other operations. On the progress thread, the copy uses that thread's engine.
        """
        background_ops, number = self.twin()
        if self.engine.recorder is not None:
            work = self.engine.recorder.timed_work(work, f"operation {number}")
        progress_thread = self.engine.progress_thread
        if progress_thread is None:
            return self.engine.background(lambda: work(background_ops))
        background_ops.engine = progress_thread.engine
        return progress_thread.start(lambda: work(background_ops))

    def open_window(self, opening: Opening) -> Store:
        """Create this rank's part of a window."""
        assert self.engine.windows is not None
        return MPIStore(self, opening, self.engine.windows)

    def arrived(self, pending: Pending) -> bool:
        """Return whether a receipt is complete."""
        return cast(MPIReceipt, pending).complete

    def can_stream(self, dest: int) -> bool:
        """Return ``False``, since MPI carries all arrays."""
        return False

    def await_transfer(self, transfer: Transfer, peer: int, channel: Channel) -> None:
        """Raise, since no transfer starts without :meth:`can_stream`."""
        raise AssertionError("the MPI backend has no TCP streams")

    # -- buffers on devices ----------------------------------------------------------------------

    def pack_resident(
        self, x: Any, dtypes: Collection[str], rows: int = 0
    ) -> tuple[tuple[Buffer, ...], Layout]:
        """Return buffers and layout; arrays of these dtypes stay on their device."""
        return pack(x, rows, dtypes)

    @property
    def members(self) -> tuple[int, ...]:
        """The world ranks of this communicator's members."""
        if "members" not in self.kept:
            self.kept["members"] = tuple(map(self.world, range(self.size)))
        return self.kept["members"]  # type: ignore[no-any-return]

    @property
    def _devices(self) -> DeviceMessages:
        """The device transport; its first use connects the devices of all ranks."""
        if "devices" not in self.kept:
            self.kept["devices"] = DeviceMessages(self)
        return self.kept["devices"]  # type: ignore[no-any-return]

    def all_have_devices(self) -> bool:
        """Return whether all ranks have a device, and may send its arrays directly."""
        return self.engine.devices.direct

    def devices_overlap(self) -> bool:
        """Return whether there are other ranks, and NCCL connects all."""
        return self.size > 1 and self._devices.links.by_themselves

    def prepare_backward(self) -> None:
        """Make this thread run its later backward passes itself."""
        import torch

        # With a thread for each device, the order of adjoints would depend on each rank's timing.
        torch.autograd.set_multithreading_enabled(False)

    def count_launches(self) -> int:
        """Return the ends of NCCL transfers that this rank has started."""
        return 0 if self.engine.ledger is None else self.engine.ledger.count

    def synchronize_devices(self) -> None:
        """Wait for the program's work on its device; raise if a transfer has failed."""
        self.engine.devices.synchronize()

    def check_devices(self) -> None:
        """Raise if a transfer between devices has failed."""
        self.engine.devices.watchdog.check()

    def has_native_collectives(self, buffers: Sequence[Buffer]) -> bool:
        """Return whether collectives on these buffers use NCCL's native implementation."""
        is_allowed = are_on_device(buffers) and self.engine.devices.native and self.size > 1
        return is_allowed and self._devices.links.has_collectives

    def native_in_place(self, rows: Sequence[Any], layout: Layout, *, reduces: bool) -> None:
        """Reduce-scatter (sum) into this rank's row, or all-gather into the other rows, by NCCL.

        Each buffer in ``rows`` is on a device and has one row for each rank.
        """
        local_rows = [buffer[self.rank] for buffer in rows]
        call, inputs, out = (
            (_REDUCE_SCATTER, rows, local_rows) if reduces else (_ALL_GATHER, local_rows, rows)
        )
        self._devices.collective(call, inputs, layout, (*self.context, call.name), results=out)

    def native_alltoall(
        self, rows: Sequence[Buffer], out: Sequence[Buffer], layout: Layout
    ) -> None:
        """Send row k of each device buffer to rank k, by NCCL."""
        self._devices.collective(
            _ALL_TO_ALL, rows, layout, (*self.context, "alltoall"), results=out
        )

    def prepare_native_sum(
        self, buffers: Sequence[Buffer], layout: Layout
    ) -> Callable[[], Pending]:
        """Return a function that starts NCCL's all-reduce in place, any number of times."""
        channel = (*self.context, "allreduce(sum, persistent)")
        return self._devices.prepare(_ALL_REDUCE, buffers, buffers, layout, channel)

    def prepare_native_mean(
        self, specs: tuple[MeanSpec, ...], out: Any, layout: Layout
    ) -> Callable[[Sequence[Any], Sequence[Any]], Pending]:
        """Return a function that starts a compressed mean over NCCL, any number of times."""
        channel = (*self.context, "allreduce(compressed, persistent)")
        return self._devices.prepare_mean(specs, out, layout, channel)

    def exchange(
        self,
        sends: Sequence[tuple[int, Message]],
        likes: Sequence[tuple[int, Message]],
        channel: Channel,
        mine: Message,
    ) -> list[Pending]:
        """Send and receive messages; device buffers use the transport of each pair of ranks.

        ``likes`` has each source with a template of its message, and the result has a receipt for
        each. ``mine``, this rank's message, tells whether the data are on a device.
        """
        if not are_on_device(mine.buffers):
            # If all ranks began with rank 0, its link would be congested while the others idle.
            sends = sorted(sends, key=lambda send: (send[0] - self.rank) % self.size)
            return super().exchange(sends, likes, channel, mine)
        # Only two ranks take part in a pairwise average, but connecting devices is collective. So
        # it goes through host memory, unless NCCL already connects the pair.
        if channel[-1] == PAIR:
            links = self.engine.devices.links.get(self.members)
            if links is None or any(links.transports.get(j) != NCCL for j, _ in likes):
                return list(stage(self, sends, likes, channel).values())
        targets = {j: like.buffers for j, like in likes if type(like.buffers) is Targets}
        return self._devices.exchange(sends, likes, channel, targets)

    def start_collective(
        self, work: Callable[[Self, Sequence[Buffer]], Any], buffers: Sequence[Buffer]
    ) -> Pending:
        """Start a collective: on the NCCL stream if NCCL connects all ranks, else on the host."""
        if not are_on_device(buffers):
            return super().start_collective(work, buffers)
        # `by_themselves` means that NCCL connects all ranks, so transfers need no help from the
        # host.
        if self._devices.links.by_themselves:
            return self._devices.start(work, buffers)
        on_host = all_of_host(buffers)
        return self.background(lambda ops: work(ops, on_host))

    def round(
        self, data: Sequence[Any], steps: Sequence[Round], layout: Layout | None, channel: Channel
    ) -> list[Any]:
        """Take part in a round of a collective."""
        if not are_on_device(data):
            return super().round(data, steps, layout, channel)
        return self._devices.round(data, steps, layout, channel, self.kept.setdefault("spare", {}))

    def _by_nccl(
        self,
        call: DeviceCollective,
        operation: str,
        buffers: Sequence[Any],
        layout: Layout,
        op: str = "",
    ) -> Sequence[Buffer] | None:
        """Run a native NCCL collective; return ``None`` if message rounds must be used."""
        if not self.has_native_collectives(buffers):
            return None
        channel = (*self.context, operation)
        return self._devices.collective(call, buffers, layout, channel, mean=op == "mean")

    def allreduce(
        self, buffers: Sequence[Buffer], layout: Layout, op: str, algorithm: str
    ) -> Sequence[Buffer]:
        """Return the reduction over all ranks.

        Device buffers use NCCL's all-reduce if it is available and no algorithm was specified.
        """
        nccl_result = None
        if algorithm == "auto" and are_on_device(buffers):
            nccl_result = self._by_nccl(_ALL_REDUCE, f"allreduce({op})", buffers, layout, op)
        return (
            super().allreduce(buffers, layout, op, algorithm)
            if nccl_result is None
            else nccl_result
        )

    def broadcast(self, buffers: Sequence[Buffer], layout: Layout, root: int) -> Sequence[Buffer]:
        """Return the value of rank ``root``."""
        nccl_result = None
        if are_on_device(buffers):
            call = DeviceCollective("broadcast", root=root)
            nccl_result = self._by_nccl(call, f"broadcast(root={root})", buffers, layout)
        return super().broadcast(buffers, layout, root) if nccl_result is None else nccl_result

    def _start_on_devices(
        self, buffers: Sequence[Any], layout: Layout, plan: NeighborPlan, out: Any = None
    ) -> Started:
        """Start a neighbor average of device buffers, which must not change until it is complete.

        Returns the receipts of the neighbors' messages, and a function that computes the weighted
        sum from these messages.
        """
        # Nothing is received, so the generic implementation suffices.
        if not plan.sources:
            return super().start_average(buffers, layout, plan)
        channel, number = self.next("neighbor_allreduce", plan)
        local_message = Message(buffers, layout, number)
        pending = self.to_neighbors(local_message, plan, channel)
        # Using `_devices` would connect all ranks, which is collective; a pair cannot do that.
        if plan.pair and self.members not in self.engine.devices.links:
            return pending, lambda received: self.reduce(local_message, received, plan)
        return pending, lambda received: self._devices.average(local_message, received, plan, out)

    # -- averages in shared memory ---------------------------------------------------------------

    def average(
        self,
        buffers: Sequence[Buffer],
        layout: Layout,
        plan: NeighborPlan,
        out: Sequence[Buffer] | None = None,
    ) -> Sequence[Buffer]:
        """Return the weighted sums over the in-neighbors; in ``out`` if they share memory.

        The first path that applies is taken: between devices, in the shared memory of a node,
        summing one large array from other nodes as it arrives, or ordinary messages.
        """
        if are_on_device(buffers):
            device_out = out if out is not None and are_on_device(out) else None
            return self.complete(self._start_on_devices(buffers, layout, plan, device_out))
        # Factors for each destination and pairwise averages have no fast path.
        if plan.factors or plan.pair:
            return super().average(buffers, layout, plan)
        # `number` counts the earlier calls on this channel.
        channel, number = self.numbered("neighbor_allreduce")
        engine = self.engine
        # The first call goes by MPI: many channels are used only once.
        if number and not engine.in_background:
            exchange = self._find_node_exchange(plan, layout, buffers, channel)
            # A receive that is already pending on the channel must get the next message first.
            if exchange is not None and not engine.expects(exchange.sources, channel):
                if out is None:
                    out = _allocate_like(cast("Sequence[np.ndarray[Any, Any]]", buffers))
                out = tuple(out)
                start = 0.0 if engine.recorder is None else time.perf_counter()
                state = exchange.start(engine, number, buffers, out)
                # WAITING: this rank has sent, but a neighbor's message is missing or differs.
                if state == WAITING:
                    out = self._await_exchange(exchange, buffers, layout, number, plan, out)
                # BUSY means that nothing was sent, since readers still use the memory; MPI takes
                # over.
                if state != BUSY:
                    if engine.recorder is not None:
                        exchange.record(engine.recorder, start)
                    return out
        if self._leaves_in_packets(buffers, plan):
            return self.complete(self._start_in_packets(buffers, layout, plan, channel, number))
        return self.average_by_message(buffers, layout, plan, channel, number)

    def room_to_average(self, zeros: Buffer) -> Buffer:
        """Return zeros that other ranks of the node can map, if the array is large."""
        if isinstance(zeros, np.ndarray) and zeros.nbytes >= LARGE:
            return shareable_like(zeros) if self.engine.shared_buffers.node else zeros
        return zeros

    def average_in_place(self, buffer: Buffer, layout: Layout, topology: Topology) -> bool:
        """Replace a large array by its average, if this rank is in a clique on its node.

        The clique must be isolated: its members all average with each other and with no other rank.
        Returns whether the array was averaged; if not, the caller must use :meth:`average`.
        """
        node_ranks = self.engine.shared_buffers.near
        if not (
            isinstance(buffer, np.ndarray)
            and buffer.nbytes >= LARGE
            and node_ranks.issuperset(map(self.world, self.plan(topology).sources))
            and is_in_clique(topology, self.rank)
        ):
            return False
        CliqueAverage(self, topology).replace(buffer, layout)
        return True

    def start_average(
        self, buffers: Sequence[Buffer], layout: Layout, plan: NeighborPlan
    ) -> Started:
        """Start a neighbor average; return its receipts and the function that finishes it.

        Device buffers are copied, since the caller may change them meanwhile. Scratch buffers,
        which the caller has given up, are only read, without a copy.
        """
        if are_on_device(buffers):
            return self._start_on_devices(own(cast("Any", buffers)), layout, plan)
        if self.engine.progress_thread is not None and is_large(buffers):
            self.engine.progress_thread.ensure_running()  # packets move only while MPI is called
        # One large array for other nodes is sent in packets, and summed while these arrive.
        if self._leaves_in_packets(buffers, plan):
            numbered = self.numbered("neighbor_allreduce")
            return self._start_in_packets(buffers, layout, plan, *numbered)
        return super().start_average(buffers, layout, plan)

    def _leaves_in_packets(self, buffers: Sequence[Buffer], plan: NeighborPlan) -> bool:
        """Return whether MPI carries one large array, and all neighbors are on other nodes.

        Such an average is sent in small packets and summed while they arrive. That does not apply
        with factors for each destination, or to a pairwise average.
        """
        if plan.factors or plan.pair or not is_large(buffers):
            return False
        peers = map(self.world, (*plan.destinations, *plan.sources))
        are_remote = bool(plan.sources) and self.engine.shared_buffers.near.isdisjoint(peers)
        return are_remote and type(buffers[0]) is np.ndarray and buffers[0].ndim == 1

    def _start_in_packets(
        self, buffers: Any, layout: Layout, plan: NeighborPlan, channel: Channel, number: int
    ) -> Started:
        """Send one large array as MPI's packets, and sum the neighbors' arrays as they arrive."""
        (values,) = buffers
        # The message starts uninitialized; `post_copy` fills it packet by packet as it sends.
        local_message = Message((empty_message(values.shape, values.dtype),), layout, number)
        self.engine.post_copy(local_message, values, [*map(self.world, plan.destinations)], channel)
        pending = [self.engine.expect(self.world(j), channel) for j in plan.sources]

        def finish(results: Sequence[Any]) -> Sequence[Buffer]:
            """Return the sum; if none was formed, ``reduce`` computes it or raises a mismatch."""
            if results[0] is None:
                return self.reduce(local_message, [receipt.content for receipt in pending], plan)
            return results

        return [ArrivingAverage(self.engine, local_message, layout, pending, plan)], finish

    def _find_node_exchange(
        self, plan: NeighborPlan, layout: Layout, buffers: Sequence[Buffer], channel: Channel
    ) -> NodeExchange | None:
        """Return the object that averages in shared memory; ``None`` if MPI must be used.

        All neighbors must be on this node and have mapped each other's buffers. The object is
        cached in ``plan.route``, and rebuilt when the buffers no longer fit it.
        """
        cached = cast("NodeExchange | None", plan.route)
        if cached is not None and cached.is_for(layout, channel):
            return cached
        described = describe(layout, buffers)
        # The C extension cannot sum these buffers.
        if described.kinds is None:
            return None
        # The cached object can take a new layout if that fits its shared memory.
        if cached is None or not cached.prepare(layout, described, buffers, channel):
            world_plan = replace(
                plan,
                destinations=tuple(map(self.world, plan.destinations)),
                sources=tuple(map(self.world, plan.sources)),
            )
            size = described.room(buffers)  # bytes that one message takes in shared memory
            plan.route = cached = exchange_of(self.engine, world_plan, channel, size)
            if cached is not None:
                cached.prepare(layout, described, buffers, channel)
        return cached

    def _await_exchange(
        self,
        exchange: NodeExchange,
        buffers: Sequence[Buffer],
        layout: Layout,
        number: int,
        plan: NeighborPlan,
        out: Sequence[Buffer],
    ) -> Sequence[Buffer]:
        """Finish an average in shared memory; if layouts differ, ``reduce`` raises the error.

        ``number`` is the call's sequence number, and the sums are written to ``out``.
        """
        mine = Message(buffers, layout, number)
        # `by_mpi` has the neighbors' messages that came by MPI instead of shared memory.
        is_summed, by_mpi = exchange.complete(self.engine, mine)
        if is_summed:
            return out
        try:
            return self.reduce(mine, exchange.received(by_mpi), plan)
        finally:
            # The sources may overwrite their messages only now, since `received` returns views.
            exchange.end()

    # -- collectives in shared memory ------------------------------------------------------------

    @property
    def _shared_collectives(self) -> SharedMemoryCollectives | None:
        """The collectives in shared memory; ``None`` if the ranks do not all share memory."""
        # `kept` is the communicator's cache, which also remembers a result of `None`.
        try:
            return self.kept["near"]  # type: ignore[no-any-return]
        except KeyError:
            near = self.kept["near"] = open_shared_memory_collectives(self)
            return near

    def _choose_path(
        self, buffers: Sequence[Any]
    ) -> tuple[Sequence[Any], SharedMemoryCollectives | None]:
        """Return a collective's buffers, and the shared-memory path unless they stay on GPUs.

        Device buffers stay on their GPUs if some pair of ranks has a direct transport (NCCL or CUDA
        IPC). Otherwise they are copied to the host once, and treated like host buffers.
        """
        if not are_on_device(buffers):
            return buffers, self._shared_collectives
        return (
            (buffers, None)
            if self._devices.links.direct
            else (all_of_host(buffers), self._shared_collectives)
        )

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
        """Run a collective, in shared memory if all ranks support it.

        ``rounds`` is its message-based algorithm, and ``cuts`` has the borders of the buffers'
        blocks if they are not the default.
        """
        buffers, shared_memory = self._choose_path(buffers)
        # A call with cuts is node-aware, or an `allgather` that has already tried shared memory.
        if shared_memory is not None and cuts is None:
            result = shared_memory.run_rounds(rounds, buffers, dtypes, op, operation, layout)
            if result is not None:
                return result
        data = super().run_rounds(rounds, buffers, dtypes, op, operation, layout, cuts)
        # Free the temporary device memory into which the rounds have received.
        self.kept.pop("spare", None)
        return data

    def allgather(self, buffers: Sequence[Buffer], layout: Layout) -> Sequence[Buffer]:
        """Gather each buffer into an array with one row per rank.

        It tries NCCL, then shared memory, then messages. Each fast path returns ``None`` if it does
        not apply.
        """
        if gathered := self._by_nccl(_ALL_GATHER, "allgather", buffers, layout):
            return gathered
        buffers, shared_memory = self._choose_path(buffers)
        # With a `placement` (several nodes, some with several ranks), the node-aware algorithm
        # runs.
        result = (
            None
            if shared_memory is None or self.placement
            else shared_memory.allgather(buffers, layout)
        )
        return super().allgather(buffers, layout) if result is None else result

    def alltoall(self, buffers: Sequence[Buffer], layout: Layout) -> Sequence[Buffer]:
        """Send row i to rank i; return the rows that all ranks have sent to this one."""
        if received := self._by_nccl(_ALL_TO_ALL, "alltoall", buffers, layout):
            return received
        buffers, shared_memory = self._choose_path(buffers)
        result = None if shared_memory is None else shared_memory.alltoall(buffers, layout)
        return super().alltoall(buffers, layout) if result is None else result

    def reduce_scatter(
        self, buffers: Sequence[Buffer], layout: Layout, op: str
    ) -> Sequence[Buffer]:
        """Return the reduction of the rows that all ranks send to this one.

        It tries NCCL, then shared memory, then messages. Each fast path returns ``None`` if it does
        not apply.
        """
        if reduced := self._by_nccl(_REDUCE_SCATTER, f"reduce_scatter({op})", buffers, layout, op):
            return reduced
        buffers, shared_memory = self._choose_path(buffers)
        result = (
            None if shared_memory is None else shared_memory.reduce_scatter(buffers, layout, op)
        )
        return super().reduce_scatter(buffers, layout, op) if result is None else result


def _allocate_like(buffers: Sequence[np.ndarray[Any, Any]]) -> tuple[np.ndarray[Any, Any], ...]:
    return (empty_like(buffers[0]),) if len(buffers) == 1 else tuple(map(empty_like, buffers))
