"""Gives the calls of an update the worker's part of their process group.

PyTorch's own code keeps the world: meshes and ``DTensor`` rely on global ranks. The functions are
replaced, and not the group, because on real GPUs the group is NCCL's.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from dectool._utils._script_patches import UPDATE_COLLECTIVES
from dectool._utils._tensors import find_tensors
from dectool.errors import UnsupportedOperation
from dectool.integrations.script import _state
from dectool.integrations.script._lines import calling_line, package, read_marker
from dectool.integrations.script.updates import _traffic
from dectool.integrations.script.updates._optimizers import Scope, current_scope, refuse_root
from dectool.integrations.script.updates._reduction import own
from dectool.integrations.script.updates._workers import (
    keeps_own_reduction,
    list_worker_ranks,
    restrict,
)

_QUERIES = ("get_rank", "get_world_size")
_SUMS = ("all_reduce", "all_reduce_coalesced")


def install() -> None:
    """Replace the functions that this version of PyTorch has."""
    for target in UPDATE_COLLECTIVES.targets:
        name = target.rpartition(".")[2]
        if hasattr(dist, name):
            _replace(name, getattr(dist, name))


def _replace(name: str, function: Callable[..., Any]) -> None:
    signature = inspect.signature(function)

    @UPDATE_COLLECTIVES.replace(dist, name)
    def call(*args: Any, **named: Any) -> Any:
        if torch.compiler.is_compiling():
            return function(*args, **named)
        rank = _state.rank
        scope = current_scope()
        if rank is None or (scope is None and name in _QUERIES) or not dist.is_initialized():
            return function(*args, **named)
        arguments = signature.bind(*args, **named).arguments
        group = arguments.get("group")
        is_member = group is None or isinstance(group, dist.ProcessGroup)
        if not is_member or package(sys._getframe(1)) in ("torch", "dectool"):
            return function(*args, **named)
        if scope is None:
            _route_gradients(rank, name, arguments)
        else:
            _route_in_optimizer(rank, scope, name, arguments)
        if name not in _QUERIES and not rank.counts_calls:  # else the group reports the call
            ranks = dist.get_process_group_ranks(arguments.get("group") or dist.group.WORLD)
            _traffic.note_call(rank, (name, calling_line()), ranks, [*arguments.values()])
        return function(**arguments)


def _route_in_optimizer(
    rank: _state.RankContext, scope: Scope, name: str, arguments: dict[str, Any]
) -> None:
    """Give a call of an optimizer the worker's group, and translate the rank that it names."""
    scope.communicates |= name not in _QUERIES
    scope.reduces |= "reduce" in name
    if not scope.is_confined:
        return
    whole = arguments.get("group") or dist.group.WORLD
    part = restrict(rank, whole)
    if part is whole:
        return
    arguments["group"] = part
    if name not in _QUERIES:
        rank.kept_lines[calling_line()] = None
    ranks = dist.get_process_group_ranks(part)
    before = dist.get_process_group_ranks(whole)
    for key in ("src", "dst"):
        if (root := arguments.get(key)) is not None:
            # The optimizer has counted from the start of the group, whose size it took to be ours.
            if root not in before[: len(ranks)]:
                raise refuse_root(scope, root, len(ranks))
            arguments[key] = ranks[before.index(root)]
    if name.endswith(("object", "object_list")) or name in ("gather", "scatter"):
        _name_default_root(arguments, name)


def _name_default_root(arguments: dict[str, Any], name: str) -> None:
    """Name the first rank of the group where PyTorch's default is rank 0 of the world."""
    key = "dst" if name.startswith("gather") else "src"
    is_named = any(arguments.get(option) is not None for option in (key, f"group_{key}"))
    if not (is_named or name.startswith("all_")):
        arguments[key] = dist.get_global_rank(arguments["group"], 0)


def _route_gradients(rank: _state.RankContext, name: str, arguments: dict[str, Any]) -> None:
    """Keep an all-reduce of gradients within the worker."""
    marker = read_marker()
    if marker == "metric" or not (own.is_watching or marker):
        return
    tensors = find_tensors([*arguments.values()])
    if not (marker or own.holds_gradients(tensors)):
        return
    if keeps_own_reduction(rank):
        own.note_reduction(tensors)
        return
    whole = arguments.get("group") or dist.group.WORLD
    part = restrict(rank, whole)
    if part is whole and len(list_worker_ranks(rank)) < rank.comm.size:
        return  # as of tensor parallelism
    count = rank.comm.size // len(list_worker_ranks(rank))
    operator = arguments.get("op", dist.ReduceOp.SUM)
    if name not in _SUMS or operator not in (dist.ReduceOp.SUM, dist.ReduceOp.AVG):
        raise UnsupportedOperation(
            f"{calling_line()} sends gradients to other workers by {name}, and a strategy can "
            "replace only an all_reduce of their sum or mean, or collectives inside the optimizer; "
            "use --strategy allreduce, or if the call only logs them, end its line with the "
            "comment `# dectool: metric`"
        )
    if dist.get_world_size(whole) != count * part.size():
        raise UnsupportedOperation(
            f"{calling_line()} reduces gradients among the ranks "
            f"{dist.get_process_group_ranks(whole)}, which do not span all {count} workers; pass "
            "--ranks-per-worker with the number of ranks that hold one copy of the model"
        )
    own.note_reduction(tensors)
    rank.kept_lines[calling_line()] = None
    arguments["group"] = part
    if operator == dist.ReduceOp.SUM and count > 1:
        # The script divides by the size of its world.
        with torch.no_grad():
            for tensor in tensors:
                tensor.mul_(count)
