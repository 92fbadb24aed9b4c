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

from dectool._training._script_patches import UPDATE_COLLECTIVES
from dectool._training._tensors import find_tensors
from dectool.errors import UnsupportedOperation
from dectool.integrations.script import _state
from dectool.integrations.script._user_lines import calling_line, package, read_marker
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
    """Replace a function of ``torch.distributed`` by one that can confine it to this worker.

    A worker is the set of ranks that train one model replica. Calls from an optimizer's methods,
    and all-reduces of gradients, get the worker's part of their group, since only the strategy may
    average between workers. Other calls keep their group, and their traffic is counted.
    """
    signature = inspect.signature(function)

    @UPDATE_COLLECTIVES.replace(dist, name)
    def call(*args: Any, **named: Any) -> Any:
        if torch.compiler.is_compiling():
            return function(*args, **named)
        rank = _state.rank
        # There is a scope while a method of one of the script's optimizer classes is running.
        scope = current_scope()
        # `_QUERIES` (`get_rank`, `get_world_size`) describe the worker only within an optimizer.
        if rank is None or (scope is None and name in _QUERIES) or not dist.is_initialized():
            return function(*args, **named)
        arguments = signature.bind(*args, **named).arguments
        group = arguments.get("group")
        # A rank outside a group holds a placeholder. Calls of PyTorch and dectool rely on global
        # ranks, and stay as they are too.
        is_member = group is None or isinstance(group, dist.ProcessGroup)
        if not is_member or package(sys._getframe(1)) in ("torch", "dectool"):
            return function(*args, **named)
        # Both functions edit `arguments` in place.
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
    """Confine a ``torch.distributed`` call of an optimizer to the ranks of this model replica.

    It edits ``arguments`` in place: the group becomes its part within the worker (the replica's
    ranks), and ``src`` or ``dst`` the matching rank of that part. ``scope`` notes that the
    optimizer communicates, even if it is not confined.
    """
    scope.communicates |= name not in _QUERIES
    scope.reduces |= "reduce" in name
    if not scope.is_confined:
        return
    full_group = arguments.get("group") or dist.group.WORLD
    worker_group = restrict(rank, full_group)
    # The group lies within the worker already.
    if worker_group is full_group:
        return
    arguments["group"] = worker_group
    if name not in _QUERIES:
        # The dictionary is an ordered set of the lines that were confined.
        rank.kept_lines[calling_line()] = None
    ranks = dist.get_process_group_ranks(worker_group)
    full_ranks = dist.get_process_group_ranks(full_group)
    for key in ("src", "dst"):
        if (root := arguments.get(key)) is not None:
            # The optimizer was told the worker's size, so it names one of the first ranks of the
            # full group. It means the rank at the same position in the worker.
            if root not in full_ranks[: len(ranks)]:
                raise refuse_root(scope, root, len(ranks))
            arguments[key] = ranks[full_ranks.index(root)]
    # These calls may omit the root. The default, global rank 0, is outside most workers.
    if name.endswith(("object", "object_list")) or name in ("gather", "scatter"):
        _name_default_root(arguments, name)


def _name_default_root(arguments: dict[str, Any], name: str) -> None:
    """Set a missing ``src`` or ``dst`` in ``arguments`` to the first rank of the call's group.

    PyTorch's default is rank 0 of the world, which is not in the group of most workers. The
    ``all_*`` collectives have no root.
    """
    key = "dst" if name.startswith("gather") else "src"
    is_named = any(arguments.get(option) is not None for option in (key, f"group_{key}"))
    if not (is_named or name.startswith("all_")):
        arguments[key] = dist.get_global_rank(arguments["group"], 0)


def _route_gradients(rank: _state.RankContext, name: str, arguments: dict[str, Any]) -> None:
    """Confine a script's own all-reduce of gradients to the ranks of this model replica (worker).

    The strategy then does the averaging between workers. A call carries gradients if its tensors
    were computed from them, or if its line ends with ``# dectool: gradient``; other calls are left
    alone. This changes the group in ``arguments``, and for a sum scales the tensors in place.
    """
    marker = read_marker()
    # `own` follows the script's own gradient reduction, and watches from a backward pass to the
    # step.
    if marker == "metric" or not (own.is_watching or marker):
        return
    tensors = find_tensors([*arguments.values()])
    if not (marker or own.holds_gradients(tensors)):
        return
    # The strategy is the exact mean, which the script's call already computes.
    if keeps_own_reduction(rank):
        own.note_reduction(tensors)
        return
    full_group = arguments.get("group") or dist.group.WORLD
    worker_group = restrict(rank, full_group)
    if worker_group is full_group and len(list_worker_ranks(rank)) < rank.comm.size:
        return  # the group lies within the worker already, as in tensor parallelism
    worker_count = rank.comm.size // len(list_worker_ranks(rank))
    operator = arguments.get("op", dist.ReduceOp.SUM)
    if name not in _SUMS or operator not in (dist.ReduceOp.SUM, dist.ReduceOp.AVG):
        raise UnsupportedOperation(
            f"{calling_line()} sends gradients to other workers by {name}, and a strategy can "
            "replace only an all_reduce of their sum or mean, or collectives inside the optimizer; "
            "use --strategy allreduce, or if the call only logs them, end its line with the "
            "comment `# dectool: metric`"
        )
    # The strategy averages over all workers, so the call that it replaces must do so too.
    if dist.get_world_size(full_group) != worker_count * worker_group.size():
        raise UnsupportedOperation(
            f"{calling_line()} reduces gradients among the ranks "
            f"{dist.get_process_group_ranks(full_group)}, which do not span all {worker_count} "
            "workers; pass --ranks-per-worker with the number of ranks that hold one copy of the "
            "model"
        )
    own.note_reduction(tensors)
    # The dictionary is an ordered set of the lines that were confined.
    rank.kept_lines[calling_line()] = None
    arguments["group"] = worker_group
    if operator == dist.ReduceOp.SUM and worker_count > 1:
        # The script will divide by the size of its world, but the sum now covers only one worker.
        # Scaling makes the result the worker's mean.
        with torch.no_grad():
            for tensor in tensors:
                tensor.mul_(worker_count)
