"""In-place arithmetic on large models, in cache-sized chunks.

A pass over ten million elements takes about as long as sending them to another process, and
allocating new memory doubles that.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch

from dectool.communicator.arrays._buckets import Buckets
from dectool.communicator.arrays._devices import lives_on_device

PIECE = 1 << 18
"""Elements per chunk."""

_TRANSFER = 16 * PIECE
"""Elements per copy between the host and a device."""


def pieces(*flats: torch.Tensor, size: int = PIECE) -> Iterator[tuple[torch.Tensor, ...]]:
    """Yield tuples of corresponding chunks of flat arrays of equal length, as views.

    Chunks of ``size`` elements stay in a CPU's cache. If no array is on the CPU, there is a single
    chunk, since more would only add kernel launches.
    """
    if not any(flat.is_cpu for flat in flats):
        size = max(1, len(flats[0]))
    for start in range(0, len(flats[0]), size):
        yield tuple(flat[start : start + size] for flat in flats)


def group_tensors(
    tensors: Sequence[torch.Tensor], keys: Mapping[int, Hashable], nbytes: int
) -> list[list[int]]:
    """Group the indices of tensors that have equal keys, for kernels that take several at once.

    A group has at most ``nbytes``, or one tensor, which bounds its temporary memory.

    Example:
        >>> group_tensors([torch.ones(2)] * 4, dict(enumerate("abaa")), 16)
        [[0, 2], [1], [3]]
    """
    groups: list[list[int]] = []
    unfilled: dict[Hashable, list[int]] = {}
    room: dict[Hashable, int] = {}
    for i, key in keys.items():
        if room.get(key, -1) < tensors[i].nbytes:
            unfilled[key] = []
            room[key] = nbytes
            groups.append(unfilled[key])
        unfilled[key].append(i)
        room[key] -= tensors[i].nbytes
    return groups


def in_parts(tensors: Sequence[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Yield consecutive tensors in about 16 groups, for a collective that copies each group.

    That bounds the extra memory by the largest of a sixteenth of the total, 4 MiB and one tensor.
    Meta tensors take no memory, so they never start a new group.
    """
    limit = max(4 << 20, sum(tensor.nbytes for tensor in tensors) // 16)
    part: list[torch.Tensor] = []
    size = 0
    for tensor in tensors:
        if part and size + tensor.nbytes > limit and not tensor.is_meta:
            yield part
            part = []
            size = 0
        part.append(tensor)
        size += tensor.nbytes
    if part:
        yield part


@contextmanager
def on_device_of(like: torch.Tensor, flat: torch.Tensor) -> Iterator[torch.Tensor]:
    """Yield an array on the device of ``like``; if it is offloaded, changes are copied back."""
    moved = flat.to(like.device)
    yield moved
    if moved is not flat:
        flat.copy_(moved)


def by_pieces(change: Callable[..., Any], *buckets: Buckets) -> None:
    """Apply an in-place, elementwise function to corresponding chunks of several arrays.

    On the CPU, chunks keep the operands in the cache. If only some arrays are on a GPU, the others
    are offloaded to the host: each chunk is copied to the GPU and back. Meta tensors are skipped.
    """
    for flats in zip(*(array.flats for array in buckets), strict=True):
        on_gpu = [flat for flat in flats if lives_on_device(flat)]
        # On a GPU, chunks would only add kernel launches.
        if len(on_gpu) == len(flats):
            change(*flats)
        elif on_gpu:
            for chunks in pieces(*flats, size=_TRANSFER):
                moved = [piece.to(on_gpu[0].device) for piece in chunks]
                change(*moved)
                for piece, values in zip(chunks, moved, strict=True):
                    if values is not piece:
                        piece.copy_(values)
        elif not flats[0].is_meta:
            for chunks in pieces(*flats):
                change(*chunks)
