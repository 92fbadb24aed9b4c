"""Notices when a script saves one rank's model while the ranks' models differ.

No rank may wait for another to find that out, so each notes a checksum of a few weights after every
step, and the checksums are compared when the run has ended.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

import numpy as np
import torch

from dectool._training._tensors import find_leaves
from dectool.integrations.script import _state
from dectool.integrations.script._lines import calling_line
from dectool.integrations.script.clock import _clock
from dectool.integrations.script.findings import _replicas
from dectool.integrations.script.findings._findings import SAVED_COPY, Replicas

if TYPE_CHECKING:
    from dectool.optim import DistributedOptimizer

_ELEMENTS = 32
"""Size of the sample of a tensor."""

replicas = Replicas({}, {})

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
    values: list[float] = []
    for parameter in (*trained[:1], *trained[-1:]):
        x = parameter.data
        if type(x) is not torch.Tensor:
            from dectool.optim._engine._fsdp import local

            x = local(x)
        if type(x) is torch.Tensor and not x.is_meta:
            values += x.ravel()[:: 1 + x.numel() // _ELEMENTS].tolist()
    # The hash of a number is the same in every process, except that of NaN.
    return hash(tuple(value for value in values if value == value)) if values else None


def note_replica(rank: _state.RankContext) -> None:
    """Record a checksum of this rank's weights after its latest step.

    After the run, it shows whether a model that another rank saved at this step differed from this
    one.
    """
    # On a real GPU, reading the weights would wait for the device in every step.
    if (optimizer := _find_watched(rank)) is not None and not optimizer._replica.on_device:
        with _clock.pause_timing():
            replicas.checksums[optimizer._replica.timing.steps] = _checksum(optimizer)


def note_state_dict(module: torch.nn.Module) -> None:
    """Record the step if the script reads the ``state_dict`` of a model, as it does to save it.

    :func:`note_save` then recognizes copies of the weights that are saved before the next step.
    """
    global _read_at
    if _replicas.is_model(module) and _state.rank and (optimizer := _find_watched(_state.rank)):
        _read_at = optimizer._replica.timing.steps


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


def forget_saves(line: str) -> None:
    """Give no warning for a line whose last file has the mean."""
    for step in [step for step, save in replicas.saves.items() if save[0] == line]:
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
        if models and any(_has_other_weights(saved, models) for saved in group_tensors(value)):
            rank.doubts[f"{calling_line()} {SAVED_COPY}"] = None


def group_tensors(value: object, depth: int = 6) -> Iterator[list[torch.Tensor]]:
    """Yield the tensors of each module and container in a value, without optimizers' states."""
    if isinstance(value, torch.nn.Module):
        value = [*value.parameters(), *value.buffers()]
    elif isinstance(value, Mapping) and "param_groups" not in value:
        value = [*value.values()]
    if depth and isinstance(value, (list, tuple)):
        value = [torch.from_numpy(x) if _is_float_array(x) else x for x in value]
        if tensors := select_dense(x for x in value if isinstance(x, torch.Tensor)):
            yield tensors
        for item in value:
            yield from group_tensors(item, depth - 1)


def _is_float_array(x: object) -> bool:
    """Return whether a value is a NumPy array whose memory a tensor can share."""
    return type(x) is np.ndarray and x.dtype in ("f2", "f4", "f8") and x.flags.carray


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
            if not any(torch.equal(x, p.to(x)) for x in candidates for p in weights):
                return True
    return False


def select_dense(tensors: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    """Return the dense tensors, or shards of them, that have data."""
    from dectool.optim._engine._fsdp import local

    plain = (x for x in map(local, tensors) if type(x.data) is torch.Tensor)
    return [x for x in plain if x.layout is torch.strided and x.data_ptr()]


def _find_addresses(tensors: Iterable[torch.Tensor]) -> set[int]:
    return {x.data_ptr() for x in select_dense(tensors)}
