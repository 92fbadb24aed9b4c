"""Gradients on a device from an ordinary pass for each rank, or from replays of its graph."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any

import torch

from dectool._device_arrays._placement import is_device_array
from dectool.problems.torch._graphs import GraphedPasses, Job, OwnPass, Passes, may_capture
from dectool.problems.torch._model import list_trained
from dectool.problems.torch._model_copies import Copies
from dectool.problems.torch._replica import Replica

_BUSY = 1 << 24
"""Outputs of one rank's layers from which its kernels keep a GPU busy without ``vmap`` [byte]."""


def prefers_rank_passes(copies: Copies, X: Any, samples: int) -> bool:
    """Return whether the device of X is faster without ``vmap``, given the samples per rank."""
    if not is_device_array(X):
        return False
    if not copies.on_device_of(X).is_vectorized:
        return True
    return samples * copies.findings.activations.total >= _BUSY and may_capture(X.owner)


def write_rank_gradients(
    original: Copies, X: Any, batches: Iterable[tuple[Any, int, int]], G: Any, *, runs_code: bool
) -> None:
    """Write the gradients at the points of k ranks.

    Args:
        original: The model and its loss, on the host.
        X: Points (k, batch, dim).
        batches: The batch of each rank, its size, and the seed of its passes.
        G: The result, in the shape of X.
        runs_code: Whether the user's code reads each batch.
    """

    def list_jobs() -> Iterator[Job]:
        for points, (batch, _, seed), results in zip(X.read(), batches, G.read(), strict=True):
            if runs_code:  # the device's copy of the loss follows what a collator has set
                original.on_device_of(X)
            for x, into in zip(points, results, strict=True):
                yield Job(x, batch, seed, into)

    copies = original.on_device_of(X)
    passes = X.owner.cached(copies, "rank passes", partial(_create_passes, copies, X.owner))
    passes.run(list_jobs(), X.shape[0] * X.shape[1], runs_code=runs_code)


def _create_passes(copies: Copies, device: Any) -> GraphedPasses:
    replica = copies.replica

    def copy_pass() -> OwnPass:
        own = Replica(replica.model, copies.losses)
        statistics = [buffer for layer in own.norms for buffer in layer.buffers(recurse=False)]
        return partial(_write_gradient, copies, own), [*list_trained(own.model), *statistics]

    write = partial(_write_gradient, copies, replica)
    passes = Passes(write, copy_pass, replica.model, copies.losses, replica.seeder)
    return GraphedPasses("one for each rank", passes, device)


def _write_gradient(
    copies: Copies, replica: Replica, x: torch.Tensor, batch: Any, into: torch.Tensor
) -> None:
    parameters = copies.unflatten(x.to(into.dtype).contiguous()).values()
    loss = partial(copies.forward.train, batch)
    replica.write_gradient(parameters, loss, copies.unflatten(into).values())
