"""Windows whose values are on a device.

Locks and counters stay in host memory. Neighbors on the node access the values through CUDA IPC,
and the holder of a cell waits for its device work to complete before unlocking it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, final

import numpy as np

from dectool.backends.devices import Session
from dectool.backends.devices._device import HANDLE
from dectool.backends.devices._ipc import room_for
from dectool.communicator.arrays._devices import OnDevice


@final
class DeviceValues:
    """The values of a window on this rank's device and on those of its neighbors.

    The host memory of a part ends with a trailer: the IPC handle of its values, and one byte per
    rank that is set when that rank has unmapped them.

    Args:
        session: The device of this rank.
        like: Buffers with the shapes and dtypes of the window's value.
        rank: This rank.
        size: Number of ranks.
    """

    def __init__(self, session: Session, like: Sequence[OnDevice], rank: int, size: int) -> None:
        """Manage a window's values in GPU memory, which neighbors map with CUDA IPC."""
        self._sharing = session.sharing  # allocates and maps such memory
        self._streams = session.arrays.streams
        self._like = like  # buffers with the shapes and dtypes of one value
        self._rank = rank
        self._direct = session.direct  # whether transfers between devices are allowed
        # Size of the trailer in host memory: the IPC handle, and one flag for each rank [byte].
        self.tail = HANDLE + size
        self._neighbors: dict[int, Any] = {}  # the host memory of each neighbor's part, by rank

    def allocate(self, memory: Any, cells: int) -> None:
        """Allocate device memory for the cells of this rank's part."""
        handle = self._sharing.share(cells * room_for(self._like))
        self._trailer(memory)[:HANDLE] = np.frombuffer(handle, np.uint8)

    def reach(self, rank: int, memory: Any) -> bool:
        """Map the values of a neighbor's part; return whether that is possible."""
        self._neighbors[rank] = memory
        return self._direct and self._sharing.reach(self._handle(memory)) is not None

    def buffers(self, memory: Any, cell: int) -> tuple[Any, ...]:
        """Return the buffers of a cell of a part."""
        return self._sharing.buffers(self._handle(memory), self._like, cell * room_for(self._like))

    @contextmanager
    def holding(self, lock: AbstractContextManager[None]) -> Iterator[None]:
        """Hold a cell's lock during the block, and until the device has done the block's work.

        The next holder may be another process, which cannot wait on this one's streams.
        """
        streams = self._streams
        library = self._like[0].package
        if not streams.is_on_side_stream:
            # Wait before locking, or the lock would be held during queued work such as backward.
            streams.synchronize(library)
        with lock, streams.on_side_stream(library, streams.copies):
            yield
            streams.synchronize(library)

    def serving(self) -> AbstractContextManager[None]:
        """Return a context for other ranks' requests, which must not wait for this rank's work."""
        return self._streams.apart(self._like[0].package)

    def close(self, memory: Any, owner: object) -> None:
        """Unmap neighbors' values; free this rank's, and ``owner``, once they unmap them too.

        ``memory`` is the host memory of this rank's part, and ``owner`` the object that keeps it
        alive. Each part ends with one flag per rank, which that rank sets when it has unmapped the
        values.
        """
        for other in self._neighbors.values():
            self._sharing.leave(self._handle(other))
            self._trailer(other)[HANDLE + self._rank] = 1
        has_unmapped = self._trailer(memory)[HANDLE:]
        ranks = list(self._neighbors)

        # The default argument keeps `owner` alive for as long as this callback exists.
        def unused(kept: object = owner) -> bool:
            return bool(has_unmapped[ranks].all())

        self._sharing.retire(self._handle(memory), unused)
        self._neighbors.clear()

    def _trailer(self, memory: Any) -> np.ndarray[Any, Any]:
        return np.frombuffer(memory, np.uint8)[-self.tail :]

    def _handle(self, memory: Any) -> bytes:
        return self._trailer(memory)[:HANDLE].tobytes()
