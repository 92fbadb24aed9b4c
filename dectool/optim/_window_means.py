"""Checkpoints of the windows through which :class:`AsynchronousModelAverage` takes its means."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from dectool.communicator import Window
from dectool.communicator.arrays._buckets import Buckets
from dectool.communicator.arrays._packing import Buffer, pack
from dectool.communicator.windows._cells import update_mean
from dectool.communicator.windows._sharded_mean import ShardedMean
from dectool.optim._params import _flat
from dectool.optim._params._collectives import allreduce_survivors, run_among_survivors
from dectool.optim._replica import Replica


def settle_means(r: Replica) -> None:
    """Receive each mean that all ranks have started; collective, with no write in flight.

    A run then continues in the same way after it saves a checkpoint as after it loads it.
    """
    for window in r.windows.values():
        if window._mean is not None:
            comm = window._comm
            complete = allreduce_survivors(comm, float(window._mean.count_complete()), "min")
            window._mean.catch_up(int(complete))
            run_among_survivors(comm, lambda group: group.barrier())


def load_unsharded(
    r: Replica, saved: dict[str, Any], decode: Callable[[Any, Replica], Any]
) -> dict[str, Any]:
    """Load the means that are saved as two windows of whole models; return the other windows.

    Checkpoints of earlier versions have one window for the even means, and one for the odd ones.
    """
    others = dict(saved)
    for name, window in r.windows.items():
        if window._mean is not None and name not in saved:
            turns = [others.pop(f"{name} {turn}")["cells"] for turn in ("even", "odd")]
            _load_turns(window, window._mean, turns, lambda cell: decode(cell["content"], r))
    return others


def _load_turns(
    window: Window, mean: ShardedMean, turns: list[dict[str, Any]], decode: Callable[[Any], Any]
) -> None:
    """Load this rank's shard of the cells of the even and the odd window."""
    store = window._store
    rank = window._ops.rank

    def count_writes(number: int, name: str) -> int:
        return int(turns[number % 2][name]["about"][1])

    def read_shard(number: int, name: str) -> tuple[Buffer, ...]:
        return mean.cut(_to_buffers(decode(turns[number % 2][name]), mean), rank)

    def load_slots(number: int) -> None:
        for source, slot in store.slots.items():
            # Mean a is put (a + 1) // 2 of its window.
            if source != rank and count_writes(number, str(source)) >= (number + 1) // 2:
                mean.fill(slot, read_shard(number, str(source)), number)

    # Each mean writes a window's value twice: with this rank's model, and then with the result.
    writes = count_writes(0, "value") + count_writes(1, "value")
    started = (writes + 1) // 2
    received = writes // 2
    mean.unload()
    mean.fill(store.own, read_shard(received, "value"), received)
    mean.fill(store.slots[rank], read_shard(started, "value"), started)
    load_slots(started)
    update_mean(store.own, store.slots, started, store.layout.dtypes)
    load_slots(started + 1)


def _to_buffers(model: Any, mean: ShardedMean) -> tuple[Buffer, ...]:
    """Return a saved model as host buffers, with padding if the values of the mean have it."""
    if not isinstance(model, Buckets):
        return (model.astype(mean.layout.dtypes[0], copy=False).ravel(),)
    elements = sum(group.elements for group in mean.layout.groups)
    has_same_size = sum(map(len, model.flats)) == elements
    flats = (model if has_same_size else _flat.dense(model)).flats
    if len(flats) == len(mean.layout.dtypes):  # decoding has widened half precision
        pairs = zip(flats, mean.layout.dtypes, strict=True)
        flats = [flat.to(getattr(torch, dtype)) for flat, dtype in pairs]
    buffers, _ = pack(flats)
    return buffers
