"""Samples that are the rows of tensors: they go to a GPU once, if they fit, and are read there."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import torch

from dectool._device_arrays._host_views import copy_to_device
from dectool._device_arrays._placement import is_device_array
from dectool.problems._arrays import IndexArray
from dectool.problems.torch._gpu_memory import read_memory

Columns = tuple[torch.Tensor, ...]
"""Tensors with one row per sample, such as the inputs and the targets."""
Located = tuple[Columns, IndexArray]
"""Columns, and some of their rows."""


def place_samples(
    columns: Columns, like: Any, rows: Any = slice(None), key: Hashable = None
) -> Any:
    """Return some rows on the device of ``like``, which keeps them under a key.

    They stay on the host if all samples there would take more than a third of the free memory.
    """
    if not is_device_array(like):
        return tuple(column[rows] for column in columns)
    placed = _list_placed(columns, like)
    if key not in placed:
        placed[key] = tuple(column[rows] for column in columns)
        nbytes = sum(column.nbytes for column in placed[key])
        uploads: list[int] = like.owner.cached(like.owner, "bytes of samples", list)
        if 3 * nbytes + 2 * sum(uploads) <= read_memory(like.device).available:
            with suppress(torch.OutOfMemoryError):
                placed[key] = tuple(column.to(like.device) for column in placed[key])
                uploads.append(nbytes)
    return placed[key]


def _list_placed(columns: Columns, like: Any) -> dict[Hashable, Columns]:
    placed: dict[Hashable, Columns] = like.owner.cached(columns[0], "placed rows", dict)
    return placed


def locate_samples(
    columns: Columns, like: Any, indices: IndexArray, shard: tuple[Hashable, IndexArray] | None
) -> Located:
    """Return the columns that a point like this reads, and the rows of some samples there.

    Args:
        columns: All samples.
        like: A point.
        indices: The samples, in any shape.
        shard: A key and the samples of their shard, if a device needs no others.
    """
    if not is_device_array(like):
        return columns, indices
    if shard is None or None in _list_placed(columns, like):
        return place_samples(columns, like), indices
    key, samples = shard
    kept = like.owner.cached(columns[0], ("shard", key), lambda: np.unique(samples))
    return place_samples(columns, like, kept, ("shard", key)), np.searchsorted(kept, indices)


def gather_batches(located: Sequence[Located]) -> Iterator[list[torch.Tensor]]:
    """Yield copies of some rows, on the device of their columns; all indices go up in one copy."""
    indices = np.concatenate([rows.reshape(-1) for _, rows in located])
    sizes = [rows.size for _, rows in located]
    by_device: dict[torch.device, Sequence[torch.Tensor]] = {}
    for j, (columns, rows) in enumerate(located):
        if (device := columns[0].device) not in by_device:
            by_device[device] = copy_to_device(indices, device).split_with_sizes(sizes)
        index = by_device[device][j]
        yield [_select(column, index).view(*rows.shape, *column.shape[1:]) for column in columns]


def gather_samples(columns: Columns, rows: IndexArray) -> list[torch.Tensor]:
    """Return one result of :func:`gather_batches`."""
    return next(gather_batches([(columns, rows)]))


def _select(column: torch.Tensor, index: torch.Tensor) -> torch.Tensor:
    if column.is_contiguous() or not column.is_contiguous(memory_format=torch.channels_last):
        return column.index_select(0, index)
    return column[index]  # slower, but it keeps the memory format
