"""Updates of a model through a window that may compress them."""

from __future__ import annotations

import torch

from dectool import topology
from dectool.algorithms.asynchronous._compression import FOR_DIFFERENCES
from dectool.communicator import Window
from dectool.communicator.arrays._buckets import Buckets
from dectool.compression import Compressor
from dectool.optim._params import _flat
from dectool.optim._params._chunks import by_pieces
from dectool.optim._replica import Replica
from dectool.optim._strategy import RoundState


def open_sum[S: RoundState](
    r: Replica, s: S, x: Buckets, name: str, compressor: Compressor | str | None
) -> S:
    """Open a sum on rank 0 that starts at ``x``; return the state, with an error if needed."""
    star = topology.star(r.comm.size)
    window = r.comm._open_window(x.flats, name, star, zero_init=True, codec=compressor)
    FOR_DIFFERENCES.check(name, window)
    return s if compressor is None else s.replace(error=r.zeros())


def add_update[S: RoundState](r: Replica, s: S, window: Window, update: Buckets) -> S:
    """Add an update to rank 0's value; return the state, with what compression has dropped."""
    if window._codec is None:
        window.add(update.flats, [0])
        return s
    if "error" not in s:  # resumed from a run without a compressor
        s = s.replace(error=r.zeros())
    by_pieces(torch.Tensor.add_, s.error, update)
    error = s.error.of(window._add_compressed(s.error.flats, [0], r.k))
    return s.replace(error=clear_padding(window, error))


def clear_padding(window: Window, x: Buckets) -> Buckets:
    """Return a window's result with zeros between the parameters, as a checkpoint restores it."""
    return x if window._codec is None else _flat.pad(_flat.dense(x).flats, x)
