"""The ranks of this process's worker, and its part of a process group."""

from __future__ import annotations

import weakref
from typing import cast

import torch
import torch.distributed as dist

from dectool.integrations.script import _plain_ddp, _state
from dectool.optim import AllReduce
from dectool.optim._ddp._module import wrapped_modules

_parts = weakref.WeakKeyDictionary[dist.ProcessGroup, dict[tuple[int, ...], dist.ProcessGroup]]()
"""For the default group, the groups that were created within the worker, by their ranks."""


def list_worker_ranks(rank: _state.RankContext) -> list[int]:
    """Return the world ranks of this rank's worker, which together train one model replica.

    They are the ranks that FSDP shards over, or else a block of ``--ranks-per-worker`` consecutive
    ranks, by default only this one.
    """
    if rank.sharded is not None:
        return rank.sharded.own._list_world_ranks()
    count = rank.options.ranks_per_worker or 1
    first = rank.comm.rank - rank.comm.rank % count
    return [*range(first, first + count)]


class OptimizerParameters(torch.nn.ParameterList):
    """Stands for the module of a script that has no wrapper."""


def has_wrapper(rank: _state.RankContext) -> bool:
    """Return whether the script has wrapped or sharded a model, or uses dectool's optimizer."""
    modules = [wrapped.module for wrapped in wrapped_modules.values()]
    # A module of the type OptimizerParameters is dectool's substitute for a missing wrapper.
    if modules:
        return not all(type(module) is OptimizerParameters for module in modules)
    return bool(rank.sharded or rank.optimizers or _plain_ddp.wrappers)


def keeps_own_reduction(rank: _state.RankContext) -> bool:
    """Return whether the strategy is the exact mean, which a script's own reduction computes."""
    strategy = rank.options.strategy
    is_exact = type(strategy) is AllReduce and strategy.compressor is None
    # Only dectool's all-reduce can lose a rank and take it back.
    return is_exact and rank.sharded is None and not rank.comm._operations.survives


def restrict(rank: _state.RankContext, group: dist.ProcessGroup | None) -> dist.ProcessGroup:
    """Return the subgroup of a group's ranks that belong to this worker (model replica).

    ``None`` means the world. A group that lies within the worker is returned itself. A subgroup is
    created at the first call, which only its members must make, and is cached for as long as the
    default group exists.
    """
    world = cast(dist.ProcessGroup, dist.group.WORLD)
    ranks = dist.get_process_group_ranks(group or world)
    worker = set(list_worker_ranks(rank))
    inside = tuple(member for member in ranks if member in worker)
    if len(inside) == len(ranks):
        return group or world
    parts = _parts.setdefault(world, {})
    if inside not in parts:
        parts[inside] = cast(
            "dist.ProcessGroup", dist.new_group([*inside], use_local_synchronization=True)
        )
    return parts[inside]
