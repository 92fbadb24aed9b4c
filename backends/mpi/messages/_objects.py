"""Sending Python objects of any size between ranks.

During a run they go through the engine, which detects deadlocks; before and after it they go
through collective MPI calls.
"""

from __future__ import annotations

import itertools
import pickle
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool._utils._unpickling import unpickle
from dectool.backends._jobs._pickling import dumps
from dectool.backends.mpi.messages._engine import MPIEngine
from dectool.backends.mpi.messages._wire import INLINE
from dectool.communicator import Channel, Message

if TYPE_CHECKING:
    from mpi4py import MPI

PIECE = 1 << 28
"""Maximum chunk size in one MPI call [byte]; Open MPI's counts are limited to 2 GiB in total."""


def post_object(
    engine: MPIEngine, content: Any, dest: int, channel: Channel, *, copies: bool = True
) -> None:
    """Pickle and send an object, without counting it as a message of the program.

    Unless it ``copies``, its large arrays must not change until they have arrived.
    """
    buffers = [np.frombuffer(part, np.uint8) for part in pickle_in_parts(content, copies=copies)]
    engine.post(Message(buffers, None, 0), dest, channel, counted=False)


def pickle_in_parts(content: Any, *, copies: bool) -> list[memoryview]:
    """Return the pickle of an object, followed by its large arrays unless it ``copies`` them."""
    arrays: list[memoryview] = []

    def is_copied(array: pickle.PickleBuffer) -> bool:
        if copies or array.raw().nbytes <= INLINE:
            return True
        arrays.append(array.raw())
        return False

    try:
        data = pickle.dumps(content, pickle.HIGHEST_PROTOCOL, buffer_callback=is_copied)
    except pickle.PicklingError, AttributeError:
        # A class that a step has defined goes by value. Others must not, or rank 0 would get a copy
        # of each class of its script.
        return [memoryview(dumps(content))]
    return [memoryview(data), *arrays]


def receive_objects(engine: MPIEngine, sources: Sequence[int], channel: Channel) -> list[Any]:
    """Receive one object from each source."""
    receipts = [engine.expect(source, channel) for source in sources]
    parts = (message.buffers for message in engine.wait(receipts))
    return [unpickle(data, "communicator", arrays) for data, *arrays in parts]


def gather(comm: MPI.Intracomm, content: Any) -> list[Any] | None:
    """Return the objects of all ranks on rank 0, and ``None`` on the others; collective.

    The concatenation of the pickled objects is gathered in chunks that may span ranks. ``Gatherv``
    is used because a point-to-point message could reach the engine of a rank that has not ended
    yet.
    """
    from mpi4py import MPI

    # Rank 0 keeps its own object, and contributes no bytes.
    data = pickle.dumps(content, pickle.HIGHEST_PROTOCOL) if comm.rank else b""
    sizes = comm.allgather(len(data))
    ends = list(itertools.accumulate(sizes))
    begin = ends[comm.rank] - len(data)
    gathered = np.empty(0 if comm.rank else ends[-1], np.uint8)
    for chunk_start in range(0, ends[-1], PIECE):
        # Where each rank's bytes begin and end, relative to this chunk and clipped to it.
        borders = [min(max(end - chunk_start, 0), PIECE) for end in (0, *ends)]
        counts = [after - before for before, after in itertools.pairwise(borders)]
        own_part = memoryview(data)[
            max(chunk_start - begin, 0) : max(chunk_start + PIECE - begin, 0)
        ]
        receive_spec = (
            None if comm.rank else [gathered[chunk_start : chunk_start + PIECE], counts, MPI.BYTE]
        )
        comm.Gatherv([own_part, MPI.BYTE], receive_spec)
    if comm.rank:
        return None
    parts = (gathered.data[end - size : end] for size, end in zip(sizes[1:], ends[1:], strict=True))
    return [content, *(unpickle(part, "communicator") for part in parts)]


def broadcast(comm: MPI.Intracomm, data: bytes | memoryview | None) -> Any:
    """Return the bytes of rank 0 on all ranks; collective."""
    from mpi4py import MPI

    size = comm.bcast(None if data is None else len(data))
    buffer: Any = np.empty(size, np.uint8) if data is None else data
    for start in range(0, size, PIECE):
        comm.Bcast([memoryview(buffer)[start : start + PIECE], MPI.BYTE])
    return buffer
