"""Selection of the transport between the devices of each pair of ranks in a communicator."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, final

from dectool._utils._text import listing
from dectool.backends.devices._device import (
    Device,
    DeviceCollective,
    DeviceConnection,
    DeviceInfo,
    Ranks,
)
from dectool.backends.devices._save_guard import guard_torch_save
from dectool.backends.devices._session import Session
from dectool.backends.devices._streams import Branch
from dectool.communicator.arrays._devices import OnDevice
from dectool.errors import BackendError

NCCL = "nccl"
IPC = "ipc"
STAGED = "staged"

Ends = Sequence[tuple[int, Sequence[OnDevice]]]
"""Peer ranks, each with the buffers to send to it or receive from it."""

MOST_CONNECTIONS = 6
"""Number of NCCL communicators after which a rank's further groups get none of their own.

Each holds buffers on the GPU until the run ends, and a program may draw new groups in every step.
"""

_FIRST = "the first operation on GPU arrays, which all ranks must call,"


def identify(device: Device) -> DeviceInfo:
    """Return what tells ranks whether they share a GPU; tests replace it to use NCCL on one."""
    return device.identity()


def transports(rank: int, everyone: Sequence[tuple[int, DeviceInfo]]) -> dict[int, str]:
    """Return the transport from ``rank`` to each other rank, given every rank's node and device.

    NCCL allows one rank per GPU, so it connects the first ranks of all GPUs, the second, and so on.

    Ranks on the same GPU use CUDA IPC where they can. All other pairs are *staged*: their data pass
    through host memory.

    Raises:
        BackendError: Ranks on different GPUs have incompatible versions.

    Example:
        >>> transports(0, [(0, DeviceInfo(bus, "H100", 12040, 22707)) for bus in "abab"])
        {1: 'nccl', 2: 'ipc', 3: 'staged'}
    """
    gpus = [(node, info.bus) for node, info in everyone]
    # Versions do not matter if all ranks share one GPU and access it through the same library.
    if len(set(gpus)) > 1 or len({info.by_torch for _, info in everyone}) > 1:
        _check_versions([info for _, info in everyone])
    counted: Counter[Any] = Counter()
    # For each rank, the number of lower ranks that use the same GPU.
    index_on_gpu = []
    for gpu in gpus:
        index_on_gpu.append(counted[gpu])
        counted[gpu] += 1
    local_info = everyone[rank][1]
    between_gpus = STAGED if local_info.nccl is None else NCCL

    def transport(other: int) -> str:
        if gpus[other] == gpus[rank]:  # MIG instances cannot access each other's memory
            return (
                IPC
                if everyone[other][1].mig == local_info.mig and not local_info.by_torch
                else STAGED
            )
        return between_gpus if index_on_gpu[other] == index_on_gpu[rank] else STAGED

    return {other: transport(other) for other in range(len(gpus)) if other != rank}


def check_spread(everyone: Sequence[tuple[int, DeviceInfo]]) -> None:
    """Raise if ranks share a GPU while another GPU of their node is idle.

    ``everyone`` has the node and the device of each rank. ``offered`` is the number of GPUs that a
    rank could choose from, and each MIG instance counts as a GPU.
    """
    nodes: dict[int, dict[int, DeviceInfo]] = {}
    for rank, (node, info) in enumerate(everyone):
        nodes.setdefault(node, {})[rank] = info
    for ranks in nodes.values():
        used = Counter((info.bus, info.mig) for info in ranks.values())
        offered = min(info.offered for info in ranks.values())
        if len(used) < min(len(ranks), offered):
            crowded = used.most_common(1)[0][0]
            sharing = [str(rank) for rank, info in ranks.items() if (info.bus, info.mig) == crowded]
            raise BackendError(
                f"ranks {listing(sharing, most=8)} share GPU {crowded[0]}, while only {len(used)} "
                f"of their node's {offered} GPUs are in use. Use 'cuda' instead of 'cuda:0'; in a "
                "script, call torch.cuda.set_device(int(os.environ['LOCAL_RANK'])) first. To "
                "share GPUs on purpose, list only those in CUDA_VISIBLE_DEVICES"
            )


def _check_versions(everyone: Sequence[DeviceInfo]) -> None:
    """Raise a ``BackendError`` unless all ranks have compatible libraries and drivers."""
    by_version: dict[Any, str] = {}
    for rank, info in enumerate(everyone):
        # CUDA encodes a version as 1000 * major + 10 * minor. Keep one example of each combination.
        by_version.setdefault(
            (info.driver // 1000, info.nccl, info.by_torch), f"rank {rank} has {info}"
        )
    if len(by_version) > 1:
        raise BackendError(
            "all ranks need the same version of NCCL and drivers of the same major version, but "
            f"{'; '.join(by_version.values())}. Install the same versions on all hosts, and CuPy "
            "on all or none, or set DECTOOL_TRANSPORT=staged"
        )


@final
class Links:
    """Connections between the devices of a group of ranks; construction is collective.

    Args:
        session: The device of this rank.
        ranks: The processes.
        must_connect: Whether to exceed :data:`MOST_CONNECTIONS`, as all ranks of the run do.

    Attributes:
        transports: The transport to each other rank; ``NCCL`` also covers ``torch.distributed``.
        by_torch: Whether ``torch.distributed`` is used.
        direct: Whether any pair of ranks uses a transport other than staging through the host.
        by_themselves: Whether NCCL connects all ranks, so that transfers do not involve the host.
        connected: The ranks that NCCL has sent to (``True``) or received from (``False``).
        has_collectives: Whether NCCL connects exactly these ranks, as its collectives require.
        stream: The stream for NCCL operations.
    """

    def __init__(self, session: Session, ranks: Ranks, *, must_connect: bool = False) -> None:
        """Choose the transport to each other rank, and connect those that use NCCL; collective."""
        self._session = session
        device = session.arrays.device
        others = [rank for rank in range(ranks.size) if rank != ranks.rank]
        # Until the ranks have compared their devices, everything goes through host memory.
        self.transports = dict.fromkeys(others, STAGED)
        # `direct` says that NCCL is available or ranks share a GPU, so that some pair may bypass
        # host memory. `by_themselves` says that NCCL connects all, so that transfers do not involve
        # the host. Both hold for a single rank.
        self.direct = self.by_themselves = not others
        # Whether NCCL is called through torch.distributed instead of CuPy.
        self.by_torch = False
        self.stream: Any = None
        self.has_collectives = False
        self._connection: DeviceConnection | None = None
        # The number that the connection has for each rank.
        self._places: Sequence[int] = range(ranks.size)
        # The peers that NCCL has already been used with, as (rank, whether this rank sent).
        self.connected: set[tuple[int, bool]] = set()
        # The session allows direct transfers if all ranks have a device and staging is not forced.
        if not (session.direct and others):
            return
        info = identify(device)
        self.by_torch = info.by_torch
        # An all-gather of each rank's node, device and number of connections, between the hosts.
        local_entry = ranks.node, info, session.watchdog.count_connections()
        for rank in others:
            ranks.tell(local_entry, rank, _FIRST)
        entries = ranks.hear([ranks.listen(rank, _FIRST) for rank in others])
        entries.insert(ranks.rank, local_entry)
        everyone = [(node, theirs) for node, theirs, _ in entries]
        # A subgroup cannot tell whether other ranks use the remaining GPUs.
        if ranks.is_world:
            check_spread(everyone)
        self.transports = transports(ranks.rank, everyone)
        # A GPU is identified by its node and PCI address. Ranks that share one can use CUDA IPC.
        some_share_a_gpu = len({(node, theirs.bus) for node, theirs in everyone}) < ranks.size
        self.direct = some_share_a_gpu or info.nccl is not None
        self.by_themselves = self.direct and not some_share_a_gpu
        # This rank has no entry in `transports`, so the default includes it.
        members = [rank for rank in range(ranks.size) if self.transports.get(rank, NCCL) == NCCL]
        if len(members) == 1:
            return
        has_room = all(count < MOST_CONNECTIONS for *_, count in entries)
        is_whole_run = ranks.is_world and list(ranks.members) == sorted(ranks.members)
        if has_room or must_connect or is_whole_run:
            self.stream = session.new_stream(info.nccl)
            self._connection = session.watchdog.connect(lambda: device.connect(ranks, members))
            self.has_collectives = self.by_themselves
            device.check = session.watchdog.check
        elif not self._borrow_connection(ranks.members):
            self.transports |= {rank: STAGED for rank in members if rank != ranks.rank}
            self.direct = some_share_a_gpu
            self.by_themselves = False

    def _borrow_connection(self, members: Sequence[int]) -> bool:
        """Use the sends and receives of a group that includes these world ranks, if there is one.

        Connecting is collective, so all of them have the same candidates, and choose the same.
        """
        known = self._session.links
        larger = [
            ranks for ranks in known if known[ranks].has_collectives and {*members} <= {*ranks}
        ]
        if larger:
            lender = min(larger)
            self._connection = known[lender]._connection
            self.stream = known[lender].stream
            self._places = [lender.index(member) for member in members]
        return bool(larger)

    def transfer(self, sends: Ends, receives: Ends, what: str = "a transfer") -> Branch:
        """Start the sends and receives of an operation, as one NCCL group; return the work.

        ``sends`` and ``receives`` are pairs of a peer and its buffers. ``what`` names the operation
        in errors. The work runs on a side stream, and the caller joins the returned branch to wait.
        """
        memory = self._session.arrays.memory
        used = [buffer for _, buffers in (*sends, *receives) for buffer in buffers]
        with self._calling(what, used) as (connection, branch), connection.group():
            for call, ends in ((connection.send, sends), (connection.receive, receives)):
                for rank, buffers in ends:
                    for buffer in buffers:
                        if buffer.size:
                            call(memory(buffer), self._places[rank], branch.stream)
        return branch

    def collective(
        self, what: str, calls: Sequence[tuple[DeviceCollective, OnDevice, OnDevice]]
    ) -> Branch:
        """Start NCCL's collectives, each with its output and input; return the work."""
        return self.prepare_collective(what, calls)()

    def prepare_collective(
        self, what: str, calls: Sequence[tuple[DeviceCollective, OnDevice, OnDevice]]
    ) -> Callable[[], Branch]:
        """Return a function that starts these NCCL collectives on a side stream, each time anew.

        ``calls`` has each collective with its output and input, whose addresses are looked up only
        once. ``what`` names the operation in errors.
        """
        memory = self._session.arrays.memory
        used = [buffer for _, *buffers in calls for buffer in buffers]
        regions = [(call, memory(out), memory(x)) for call, out, x in calls if x.size]

        def launch() -> Branch:
            with (
                self._calling(what, used) as (connection, branch),
                connection.group() if len(calls) > 1 else nullcontext(),
            ):
                for call, out, x in regions:
                    connection.collective(call, out, x, branch.stream)
            return branch

        return launch

    @contextmanager
    def _calling(
        self, what: str, used: Sequence[OnDevice]
    ) -> Iterator[tuple[DeviceConnection, Branch]]:
        """Yield the connection and a side stream that keeps ``used`` alive, under the watchdog."""
        session = self._session
        library = used[0].package
        streams = session.arrays.streams
        assert self._connection is not None
        if library == "torch":
            guard_torch_save()
        # A step of a background operation stays on the stream of that operation.
        with streams.on_side_stream(
            library, None if streams.is_on_side_stream else self.stream
        ) as branch:
            stream = streams.current(library, *used)
            # While a CUDA graph is captured nothing runs, so there is no work to watch.
            with session.watchdog.calling(what, None if branch.is_captured else stream):
                yield self._connection, branch
