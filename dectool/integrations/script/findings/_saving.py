"""Notices when a script saves one rank's model while the ranks' models differ.

No rank may wait for another to find that out, so each notes a checksum of a few weights after every
step, and the checksums are compared when the run has ended.
"""

from __future__ import annotations

import argparse
import dataclasses
import itertools
from collections import Counter
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from types import SimpleNamespace
from typing import TYPE_CHECKING

import numpy as np
import torch

from dectool._training._tensors import find_leaves
from dectool.integrations.script import _state
from dectool.integrations.script._user_lines import calling_line
from dectool.integrations.script.clock import _clock
from dectool.integrations.script.findings import _replicas
from dectool.integrations.script.findings._findings import SAVED_COPY, Replicas

if TYPE_CHECKING:
    from dectool.optim import DistributedOptimizer

_ELEMENTS = 32
"""Size of the sample of a tensor."""

replicas = Replicas({}, {}, set(), [])

_read_at: int | None = None
"""The last step after which the script has read a model's ``state_dict``."""


def _find_watched(rank: _state.RankContext) -> DistributedOptimizer | None:
    """Return the script's last optimizer, if the ranks' models may differ under it right now.

    They cannot with one rank, with averaged gradients, or within ``averaged()``.
    """
    if not rank.optimizers or rank.comm.size == 1:
        return None
    from dectool.optim._strategy import averages_gradients

    optimizer = rank.optimizers[-1]
    return None if averages_gradients(optimizer._strategy) or optimizer._is_averaged else optimizer


def _trained(optimizer: DistributedOptimizer) -> Sequence[torch.Tensor]:
    if (shards := optimizer._tensors.shards) is not None:  # its copies lag behind
        from dectool.optim._params._parameters import parameters_of

        return [p for p in parameters_of(shards.inner) if p.requires_grad]
    return optimizer._replica.trained


def _checksum(optimizer: DistributedOptimizer) -> int | None:
    """Return a hash of a few elements of the first and the last trained tensor, if they have data.

    It is taken in every step, where each operator costs more than the elements do.
    """
    trained = _trained(optimizer)
    return _hash_samples([*map(_sample, (*trained[:1], *trained[-1:]))])


def _sample(tensor: torch.Tensor) -> list[float]:
    """Return evenly spaced elements of a tensor or of its shard; none if it has no data."""
    x = tensor.data
    if type(x) is not torch.Tensor:
        from dectool.optim._engine._fsdp import local

        x = local(x)
    has_data = type(x) is torch.Tensor and not x.is_meta
    return x.ravel()[:: 1 + x.numel() // _ELEMENTS].tolist() if has_data else []


def _hash_samples(samples: Sequence[list[float]]) -> int | None:
    # The hash of a number is the same in every process, except that of NaN.
    values = (value for sample in samples for value in sample if value == value)
    return hash(tuple(values)) if any(samples) else None


def note_replica(rank: _state.RankContext) -> None:
    """Record a checksum of this rank's weights after its latest step.

    After the run, it shows whether a model that another rank saved at this step differed from this
    one.
    """
    # A real rank that reads its weights would wait for its GPU in every step.
    optimizer = _find_watched(rank)
    if optimizer is not None and (rank.options.simulated or not optimizer._replica.on_device):
        with _clock.pause_timing():
            replicas.checksums[optimizer._replica.timing.steps] = _checksum(optimizer)


def note_state_dict(module: torch.nn.Module) -> None:
    """Record the step if the script reads the ``state_dict`` of a model, as it does to save it.

    :func:`note_save` then recognizes copies of the weights that are saved before the next step.
    """
    global _read_at
    if not (_replicas.is_model(module) and _state.rank):
        return
    if optimizer := _find_watched(_state.rank):
        _read_at = optimizer._replica.timing.steps
    # The script may save a copy of the mean after it has left averaged().
    replicas.means.update(_checksum(o) for o in _state.rank.optimizers if o._is_averaged)


def note_full_checkpoint() -> None:
    """Record that the ``state_dict`` has gone into a checkpoint of all workers' models."""
    global _read_at
    _read_at = None


def note_save(value: object) -> None:
    """Record the line and a checksum if a value that is being saved contains the model's weights.

    It has them if it shares their memory, or if it has floating-point tensors and the script has
    read the model's ``state_dict`` since the last step: FSDP and ``.cpu()`` return copies.
    """
    optimizer = _find_watched(_state.rank) if _state.rank else None
    if optimizer is None or optimizer._comm.rejoining:  # saves during a replay are discarded
        return
    leaves = [*find_leaves(value, depth=6)]  # a container may contain itself
    modules = [leaf for leaf in leaves if isinstance(leaf, torch.nn.Module)]
    leaves += [p for module in modules for p in module.parameters()]
    tensors = [x for x in leaves if isinstance(x, torch.Tensor) and x.is_floating_point()]
    step = optimizer._replica.timing.steps
    is_copy = bool(tensors) and _read_at == step
    if is_copy or not _find_addresses(tensors).isdisjoint(_find_addresses(_trained(optimizer))):
        replicas.saves.setdefault(step, (calling_line(), _checksum(optimizer)))


def forget_saves(rank: _state.RankContext, lines: Collection[str]) -> None:
    """Give no warning for the saves after the last step, nor for earlier ones of some lines."""
    last = rank.optimizers[-1]._replica.timing.steps
    for step, (line, _) in [*replicas.saves.items()]:
        if step == last or line in lines:
            del replicas.saves[step]


def note_other_weights(value: object) -> None:
    """Add a note if a value that is being saved has a model's shapes, but other weights.

    A moving average follows its own worker, so it differs between workers even after a round.
    """
    rank = _state.rank
    if rank is None or rank.comm.rejoining:
        return
    with _clock.pause_timing():
        models = [
            select_dense(_trained(optimizer))
            for optimizer in rank.optimizers
            if optimizer._stepper.differs_between_ranks and optimizer._replica.timing.steps
        ]
        for saved in group_tensors(value) if models else ():
            if _has_other_weights(saved, models):
                rank.doubts[warning := f"{calling_line()} {SAVED_COPY}"] = None
                replicas.copies.append((warning, _list_checksums(saved, models[-1])))


def _list_checksums(saved: list[torch.Tensor], model: list[torch.Tensor]) -> set[int | None]:
    """Return the checksums that a copy of a model may have; the order of its tensors is unknown."""
    ends = ([_sample(x) for x in saved if x.shape == p.shape] for p in model[:1] + model[-1:])
    return {*map(_hash_samples, itertools.product(*ends))}


def group_tensors(
    value: object, depth: int = 6, scalars: Container[float] = ()
) -> Iterator[list[torch.Tensor]]:
    """Yield the tensors of each module and container in a value, without optimizers' states."""
    if isinstance(value, torch.nn.Module):
        value = [*value.parameters(), *value.buffers()]
    elif isinstance(value, Mapping) and "param_groups" not in value:
        value = [*value.values()]
    elif isinstance(value, (argparse.Namespace, SimpleNamespace)):
        value = [*vars(value).values()]
    elif dataclasses.is_dataclass(type(value)):
        value = [*getattr(value, "__dict__", {}).values()]
    if depth and isinstance(value, (list, tuple)):
        value = [_as_tensor(item, scalars) for item in value]
        if tensors := select_dense(x for x in value if isinstance(x, torch.Tensor)):
            yield tensors
        for item in value:
            yield from group_tensors(item, depth - 1, scalars)


def _as_tensor(x: object, scalars: Container[float]) -> object:
    """Return an array, a list of floats or one of ``scalars`` as a dense tensor; else ``x``.

    If the result cannot share its memory, it gets a further dimension. It then matches no weight,
    and so is never taken for something that can be overwritten.
    """
    if type(x) is torch.Tensor and "sparse" in str(x.layout):
        return x.to_sparse_coo().coalesce().values()[None]  # type: ignore[no-untyped-call]
    first = x
    while type(first) is list and first:
        first = first[0]
    if type(first) is float and (first is not x or x in scalars):
        with suppress(TypeError, ValueError):  # the list may be ragged, or hold other values
            return torch.from_numpy(np.array(x, np.float64, ndmin=1)[None])
    if not (isinstance(x, np.ndarray) and x.dtype in ("f2", "f4", "f8", "i1", "u1", "i2", "i4")):
        return x
    is_shared = x.flags.behaved and x.flags.forc
    return torch.from_numpy(x if is_shared else x.copy()[None])


def _has_other_weights(saved: list[torch.Tensor], models: list[list[torch.Tensor]]) -> bool:
    """Return whether some tensors have all shapes of a model, but the weights of none."""
    saved = [x for x in saved if x.is_floating_point()]
    shapes = Counter(x.shape for x in saved)
    for model in models:
        # Any data may have the shape of a single tensor.
        if len(model) > 1 and Counter(p.shape for p in model) <= shapes:
            largest = max(model, key=torch.numel).shape
            weights = [p.detach() for other in models for p in other if p.shape == largest]
            candidates = [x for x in saved if x.shape == largest]
            pairs = itertools.product(candidates, weights)
            if not any(torch.equal(x, p.to(x)) or is_transpose(x, p) for x, p in pairs):
                return True
    return False


def is_transpose(x: torch.Tensor, weight: torch.Tensor) -> bool:
    """Return whether a tensor is the transpose of a weight, up to a cast."""
    transposed = weight.detach().transpose(0, -1)
    return x.shape == transposed.shape and torch.equal(x, transposed.to(x))


def select_dense(tensors: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    """Return the dense tensors, or shards of them, that have data."""
    from dectool.optim._engine._fsdp import local

    plain = (x for x in map(local, tensors) if type(x.data) is torch.Tensor)
    return [x for x in plain if x.layout is torch.strided and x.data_ptr()]


def _find_addresses(tensors: Iterable[torch.Tensor]) -> set[int]:
    return {x.data_ptr() for x in select_dense(tensors)}
