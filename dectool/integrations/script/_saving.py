"""Notices when a script saves one rank's model while the ranks' models differ.

No rank may wait for another to find that out, so each notes a checksum of a few weights after every
step, and the checksums are compared when the run has ended.
"""

from __future__ import annotations

import torch

from dectool._utils._tensors import find_leaves, hash_sample
from dectool.integrations.script import _clock, _state
from dectool.integrations.script._findings import Replicas
from dectool.integrations.script._lines import calling_line
from dectool.optim import DistributedOptimizer
from dectool.optim._engine._fsdp import local
from dectool.optim._params._parameters import parameters_of
from dectool.optim._strategy import averages_gradients

_TENSORS = 4
_ELEMENTS = 32
"""Size of the sample of the weights."""

replicas = Replicas({}, {})


def _find_watched(rank: _state.RankContext) -> DistributedOptimizer | None:
    """Return the optimizer under which the ranks' models may differ, if there is one."""
    optimizer = rank.optimizers[-1] if rank.optimizers and rank.comm.size > 1 else None
    if optimizer is None or averages_gradients(optimizer._strategy):
        return None
    return None if optimizer._is_averaged else optimizer


def _sample(optimizer: DistributedOptimizer) -> list[torch.Tensor]:
    """Return a few of the trained parameters, evenly spaced, that have data."""
    plain = [p for p in optimizer._replica.trained if type(p.data) is torch.Tensor]
    if (shards := optimizer._tensors.shards) is not None:  # its copies lag behind
        plain = [p for p in parameters_of(shards.inner) if p.requires_grad]
    return [p for p in plain[:: 1 + len(plain) // _TENSORS] if not p.is_meta]


def _checksum(optimizer: DistributedOptimizer) -> str:
    return hash_sample(map(local, _sample(optimizer)), _ELEMENTS)


def note_replica(rank: _state.RankContext) -> None:
    """Record this rank's weights after its latest step."""
    # On a real GPU, reading the weights would wait for the device in every step.
    if (optimizer := _find_watched(rank)) is not None and not optimizer._replica.on_device:
        with _clock.pause_timing():
            replicas.checksums[optimizer._replica.timing.steps] = _checksum(optimizer)


def note_save(value: object) -> None:
    """Record this rank's weights if a value that is being saved has the model's."""
    optimizer = _find_watched(_state.rank) if _state.rank else None
    if optimizer is not None and (sample := _sample(optimizer)):
        leaves = [*find_leaves(value, depth=6)]  # a container may contain itself
        modules = [leaf for leaf in leaves if isinstance(leaf, torch.nn.Module)]
        leaves += [p for module in modules for p in module.parameters()]
        shapes = {x.shape for x in leaves if isinstance(x, torch.Tensor)}
        if 2 * sum(p.shape in shapes for p in sample) >= len(sample):
            step = optimizer._replica.timing.steps
            replicas.saves[step] = calling_line(), _checksum(optimizer)
