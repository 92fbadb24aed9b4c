"""Transfers through a ``torch.distributed`` process group, on NCCL or Gloo.

The group has its own store and is not registered, so a script can create, destroy or replace its
own groups at any time, or have none.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from dectool._utils import _torch_compat
from dectool.backends._interfaces import choose_interface, choose_route, find_host
from dectool.backends._jobs._tcp_store import serve_tcp_store
from dectool.backends.devices._device import DeviceCollective, DeviceConnection, MemoryRegion, Ranks
from dectool.errors import BackendError

if TYPE_CHECKING:
    from dectool.backends.devices._torch_device import TorchDevice

NO_TIMEOUT = timedelta(days=7)
"""Effectively infinite: dectool's watchdog enforces the timeout."""

Transfers = Sequence[tuple[bool, MemoryRegion, int]]
"""(is a send, memory, peer's rank in the group) for each transfer."""

_TOPIC = "the store of a process group"


class GroupConnection(DeviceConnection):
    """A process group.

    Args:
        device: The device of this rank.
        ranks: The processes.
        members: The ranks to connect, including this one.

    Raises:
        BackendError: The ranks cannot reach each other.
    """

    def __init__(self, device: TorchDevice, ranks: Ranks, members: Sequence[int]) -> None:
        """Connect the ranks in ``members`` by a new process group; collective among them."""
        self._device = device
        # The process group numbers the members from 0.
        self._places = {rank: place for place, rank in enumerate(members)}
        # The batch that `group` collects, as (whether this rank sends, memory, peer's number), and
        # the stream that it is to run on.
        self._transfers: list[tuple[bool, MemoryRegion, int]] = []
        self._stream: Any = None
        try:
            store = _create_store(ranks, members)
            place = self._places[ranks.rank]
            size = len(members)
            self._group = _torch_compat.new_group(store, place, size, device.place, NO_TIMEOUT)
            # PyTorch creates the communicator in the first call, which all ranks must make. NCCL
            # connects each algorithm at its first use; a broadcast always uses the ring. Gloo may
            # still refer to the tensor after the wait, so it is kept alive.
            self._keep(first := torch.zeros(1, device=device.place))
            self._group.allreduce([first]).wait()
            self._group.broadcast(first, 0).wait()
        except RuntimeError as error:
            raise BackendError(
                f"torch.distributed cannot connect the ranks: {error}; check that the hosts "
                "resolve each other's names, and select an interface with NCCL_SOCKET_IFNAME or "
                "GLOO_SOCKET_IFNAME; or set DECTOOL_TRANSPORT=staged"
            ) from error

    @contextmanager
    def group(self) -> Iterator[None]:
        """Batch sends and receives, and enqueue them on their stream on exit."""
        self._transfers = []
        yield
        transfers = self._transfers
        self._transfers = []
        if transfers:
            self._submit(self._stream, partial(self._transfer, transfers))

    def send(self, memory: MemoryRegion, rank: int, stream: Any) -> None:
        """Send as part of a group."""
        self._transfers.append((True, memory, self._places[rank]))
        self._stream = stream

    def receive(self, memory: MemoryRegion, rank: int, stream: Any) -> None:
        """Receive as part of a group."""
        self._transfers.append((False, memory, self._places[rank]))
        self._stream = stream

    def collective(
        self, call: DeviceCollective, out: MemoryRegion, x: MemoryRegion, stream: Any
    ) -> None:
        """Enqueue a collective on a stream."""
        self._submit(stream, partial(self._collective, call, out, x))

    def _submit(self, stream: Any, work: Any) -> None:
        self._device.submit(stream, work)

    # On NCCL, `wait` makes only the current stream wait.

    def _transfer(self, transfers: Transfers) -> None:
        tensors = [(sends, self._device.tensor(memory), peer) for sends, memory, peer in transfers]
        for work in _torch_compat.start_transfers(self._group, tensors):
            work.wait()

    def _collective(self, call: DeviceCollective, into: MemoryRegion, source: MemoryRegion) -> None:
        """Run a collective on the current stream; complex numbers count as pairs of reals."""
        dtype = getattr(torch, call.dtype).to_real()
        out = self._device.tensor(into).view(dtype)
        # The first two fields are the address and the size, so this detects an in-place call.
        x = out if source[:2] == into[:2] else self._device.tensor(source).view(dtype)
        # PyTorch has these two only in place.
        if call.name in ("all_reduce", "broadcast") and into.address != source.address:
            out.copy_(x)
        match call.name:
            case "all_reduce":
                work = self._group.allreduce([out])
            case "broadcast":
                work = self._group.broadcast(out, self._places[call.root])
            case "reduce_scatter":
                work = _torch_compat.start_reduce_scatter(self._group, out, x)
            case "all_gather":
                work = _torch_compat.start_all_gather(self._group, out, x)
            case "all_to_all":
                work = _torch_compat.start_all_to_all(self._group, out, x)
        work.wait()
        # Gloo may still refer to the tensors after the wait, so they are kept alive.
        self._keep(out, x)

    def _keep(self, *tensors: torch.Tensor) -> None:
        """On Gloo, keep the tensors of a collective alive until the next one has completed.

        Gloo's worker thread releases them after the wait has returned, and older versions of
        PyTorch crash if Python releases them at the same time.
        """
        self._kept = tensors if tensors[0].is_cpu else ()

    def failure(self) -> str | None:
        """Return ``None``: on an NCCL error, PyTorch's own watchdog terminates the process."""
        return None

    def close(self) -> None:
        """Abort the group."""
        _torch_compat.abort_group(self._group, self._device.place)


def _create_store(ranks: Ranks, members: Sequence[int]) -> Any:
    """Return a ``TCPStore`` on a free port of the first member, which sends out its address.

    Ranks of one machine that have a private ``directory`` use a file there, and open no port.
    """
    # `ranks` carries objects between the hosts: `tell` sends, `listen` posts a receive, and `hear`
    # waits for receives.
    if (directory := getattr(ranks, "directory", None)) is not None:
        path = os.path.join(directory, os.urandom(8).hex())
        if ranks.rank == members[0]:
            for rank in members[1:]:
                ranks.tell(path, rank, _TOPIC)
        else:
            (path,) = ranks.hear([ranks.listen(members[0], _TOPIC)])
        return torch.distributed.FileStore(path, len(members))  # type: ignore[attr-defined]
    # The first member sends its host name, and the others answer with the address that it resolves
    # to. From these it chooses the interface to listen on, and sends that with the port.
    first, *others = members
    if ranks.rank == first:
        for rank in others:
            ranks.tell(socket.gethostname(), rank, _TOPIC)
        interface = choose_interface(ranks.hear([ranks.listen(rank, _TOPIC) for rank in others]))
        store = serve_tcp_store(interface)
        for rank in others:
            ranks.tell((interface, store.port), rank, _TOPIC)
        return store
    (host,) = ranks.hear([ranks.listen(first, _TOPIC)])
    found_at = find_host(host)
    ranks.tell(found_at, first, _TOPIC)
    ((interface, port),) = ranks.hear([ranks.listen(first, _TOPIC)])
    connect: Any = torch.distributed.TCPStore  # type: ignore[attr-defined]
    return connect(choose_route(interface, host, found_at), port)
