"""NCCL communicators, through CuPy."""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, final

from dectool.backends.devices._device import DeviceCollective, DeviceConnection, MemoryRegion, Ranks
from dectool.communicator.arrays._layout import itemsize
from dectool.errors import BackendError

ADVICE = "set NCCL_DEBUG=WARN for details, or DECTOOL_TRANSPORT=staged to run without NCCL"

_PARTS = {"complex64": "float32", "complex128": "float64"}


def _module() -> Any:
    return importlib.import_module("cupy.cuda.nccl")  # CuPy does not import it automatically


def version() -> int | None:
    """Return the version of NCCL; ``None`` if it is not installed."""
    nccl = _module()
    return int(nccl.get_version()) if nccl.available else None


def _describe(error: Exception) -> str:
    """Return the text of NCCL's error; CuPy raises ``KeyError`` for a status that it lacks."""
    return f"status {error}" if isinstance(error, KeyError) else str(error)


@final
class NcclConnection(DeviceConnection):
    """An NCCL communicator.

    Args:
        ranks: The processes.
        members: The ranks to connect, including this one.
        on_gpu: Returns a context in which this rank's GPU is the current one. NCCL connects that
            GPU, and its calls may create a context on whichever is current.
    """

    def __init__(
        self,
        ranks: Ranks,
        members: Sequence[int],
        on_gpu: Callable[[], AbstractContextManager[None]],
    ) -> None:
        """Create an NCCL communicator of the ranks in ``members``; collective among them."""
        self._nccl = nccl = _module()
        self._on_gpu = on_gpu
        # NCCL numbers the members from 0.
        self._places = {rank: place for place, rank in enumerate(members)}
        # The first member creates the communicator's ID, and sends it to the others by the host.
        if ranks.rank == members[0]:
            with self._calling():
                unique_id = nccl.get_unique_id()
            for rank in members[1:]:
                ranks.tell(unique_id, rank, "NCCL initialization")
        else:
            (unique_id,) = ranks.hear([ranks.listen(members[0], "NCCL initialization")])
        with self._calling():
            place = self._places[ranks.rank]
            self._communicator = nccl.NcclCommunicator(len(members), unique_id, place)

    @contextmanager
    def _calling(self) -> Iterator[None]:
        """Return a context for calls of NCCL: on this rank's GPU, with errors explained."""
        try:
            with self._on_gpu():
                yield
        except (self._nccl.NcclError, KeyError) as error:
            reason = _describe(error)
            raise BackendError(f"NCCL cannot connect the GPUs: {reason}; {ADVICE}") from error

    @contextmanager
    def group(self) -> Iterator[None]:
        """Return a context that batches calls; NCCL connects new peers when it exits."""
        with self._calling():
            self._nccl.groupStart()
            try:
                yield
            finally:
                self._nccl.groupEnd()

    def send(self, memory: MemoryRegion, rank: int, stream: Any) -> None:
        """Send bytes."""
        self._communicator.send(*self._arguments(memory, rank, stream))

    def receive(self, memory: MemoryRegion, rank: int, stream: Any) -> None:
        """Receive bytes."""
        self._communicator.recv(*self._arguments(memory, rank, stream))

    def _arguments(self, memory: MemoryRegion, rank: int, stream: Any) -> tuple[int, ...]:
        return memory.address, memory.nbytes, self._nccl.NCCL_UINT8, self._places[rank], stream.ptr

    def collective(
        self, call: DeviceCollective, out: MemoryRegion, x: MemoryRegion, stream: Any
    ) -> None:
        """Enqueue a collective; the element count is that of the smaller buffer."""
        nccl = self._nccl
        communicator = self._communicator
        # NCCL has no complex types, so those count as pairs of reals.
        dtype = _PARTS.get(call.dtype, call.dtype)
        count = min(x.nbytes, out.nbytes) // itemsize(dtype)
        data = x.address, out.address, count, getattr(nccl, f"NCCL_{dtype.upper()}")
        with self._calling():
            match call.name:
                case "all_reduce":
                    communicator.allReduce(*data, nccl.NCCL_SUM, stream.ptr)
                case "reduce_scatter":
                    communicator.reduceScatter(*data, nccl.NCCL_SUM, stream.ptr)
                case "all_gather":
                    communicator.allGather(*data, stream.ptr)
                case "all_to_all":  # NCCL has a call for it only since 2.28
                    row = x.nbytes // len(self._places)
                    with self.group():
                        for rank, place in self._places.items():
                            self.send(x.part(place * row, row), rank, stream)
                            self.receive(out.part(place * row, row), rank, stream)
                case "broadcast":
                    communicator.broadcast(*data, self._places[call.root], stream.ptr)

    def failure(self) -> str | None:
        """Return NCCL's asynchronous error."""
        try:
            self._communicator.check_async_error()
        except (self._nccl.NcclError, KeyError) as error:
            return _describe(error)
        return None

    def close(self) -> None:
        """Abort the communicator; destroying it would wait for unmatched transfers."""
        with self._on_gpu():
            self._communicator.abort()
