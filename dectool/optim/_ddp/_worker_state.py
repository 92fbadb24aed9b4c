"""Keeps what differs between the workers of a sharded model in the script's own DCP checkpoint.

Invariant: the checkpoint stays one that plain PyTorch can load, and records only add keys to it.

All workers have the same shards, of which ``torch.distributed.checkpoint`` (DCP) stores those of
worker 0. So that is the model that any program finds there. With an optimizer's state, each rank
also stores a *record* under a key of its own: the strategy's state, and on the other workers their
weights and optimizer state. A record reaches the planner as bytes in the first parameter group. It
comes back through ``_dcp.pending_records``, since ``flatten_optimizer_state_dict`` would drop it.
"""

from __future__ import annotations

import dataclasses
import io
import re
import warnings
from collections.abc import Collection
from types import ModuleType
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from dectool._training._script_patches import WORKER_STATE
from dectool._training._torch_compat import is_planner_of_everything
from dectool._utils._patches import PLANNERS
from dectool.communicator import when_imported
from dectool.errors import AdviceWarning
from dectool.optim._engine import _dcp, _plain_optimizers as plain
from dectool.optim._engine._fsdp import local, localize, shard_like
from dectool.optim._engine._weight_loads import fingerprint
from dectool.optim._engine._workers import WorkerGroups
from dectool.optim._engine._wrapping import find_inner
from dectool.optim._params._collectives import allreduce_survivors
from dectool.optim._params._parameters import parameters_of

if TYPE_CHECKING:
    from torch.distributed.checkpoint.default_planner import DefaultLoadPlanner, DefaultSavePlanner
    from torch.distributed.checkpoint.planner import ReadItem
    from torch.distributed.checkpoint.state_dict import StateDictOptions

FORMAT = 1
"""Format of a record, and part of its key."""

_KEY_PATTERN = re.compile(
    rf"dectool\.v{FORMAT}\.(?P<group>.*)\.worker\d+of(?P<W>\d+)\.shard\d+of(?P<S>\d+)"
)


def _list_shapes(optimizer: torch.optim.Optimizer) -> list[list[int]]:
    """Return for each parameter its whole shape, followed by that of the local shard."""
    return [[*p.shape, *local(p).shape] for p in parameters_of(optimizer)]


def _find_optimizers(shapes: list[list[int]]) -> list[torch.optim.Optimizer]:
    """Return the innermost optimizers whose parameters have these shapes, one per model.

    Of those with the same first parameter, the newest is chosen: an older one may be garbage that
    only some ranks have collected.
    """
    matching = (
        optimizer
        for optimizer in plain.created
        if _list_shapes(optimizer) == shapes and not find_inner(optimizer)
    )
    return [*{id(parameters_of(optimizer)[0]): optimizer for optimizer in matching}.values()]


def add_record(
    optimizer: torch.optim.Optimizer,
    state: dict[str, Any],
    entry: dict[str, Any],
    workers: WorkerGroups,
    options: StateDictOptions,
) -> None:
    """Add this rank's record to the optimizer ``state`` for ``torch.distributed.checkpoint``.

    That package stores only worker 0's shards. The record has the rest, as bytes: the strategy's
    ``entry``, and on other workers their weights and optimizer state. Shapes and an index identify
    the optimizer when it is loaded. A full state dict gets no record, only advice.
    """
    if options.full_state_dict:
        if workers.world.rank == 0:
            warnings.warn(
                "a full state dict has worker 0's weights and optimizer, from which the strategy "
                "starts anew; to resume exactly, save the sharded state dicts with "
                'torch.distributed.checkpoint (Trainer: "state_dict_type": "SHARDED_STATE_DICT")',
                AdviceWarning,
                stacklevel=1,
            )
        return
    parameters = parameters_of(optimizer)
    shapes = _list_shapes(optimizer)
    matching = _find_optimizers(shapes)
    record = {
        "shapes": shapes,
        # Tells apart optimizers whose parameters have the same shapes.
        "index": matching.index(optimizer) if optimizer in matching else 0,
        # A hash, by which a load notices that the script has replaced the weights.
        "fingerprint": fingerprint(parameters),
        "entry": entry,
    }
    # This rank's worker, a group of ranks that holds one replica, is not worker 0.
    if workers.peers.rank:
        record["weights"] = [local(p).detach() if p.requires_grad else None for p in parameters]
        record["state"] = [localize(optimizer.state.get(p, {})) for p in parameters]
    # Not torch.save, which is patched to follow the script's own saves.
    torch.serialization.save(record, file := io.BytesIO())
    state["param_groups"][0][_dcp.RECORD] = file.getvalue()


def _find_owner(record: dict[str, Any]) -> torch.optim.Optimizer | None:
    """Return the optimizer that a loaded record of :func:`add_record` belongs to, if it exists.

    Candidates have parameters of the saved shapes. If just one of them has loaded a state and just
    one record fits, they belong together. Otherwise the saved index among the candidates decides.
    """
    matching = _find_optimizers(record["shapes"])
    # The index also counts optimizers of models that the script has dropped, and never restores.
    restored = [optimizer for optimizer in matching if optimizer in plain.restored]
    records_of_shape = sum(other["shapes"] == record["shapes"] for other in _dcp.pending_records)
    if len(restored) == 1 and records_of_shape == 1:
        return restored[0]
    return next(iter(matching[record["index"] :]), None)


def restore_records(members: Collection[torch.Tensor], workers: WorkerGroups) -> None:
    """Apply the loaded records of the optimizers that train any of ``members``.

    A record holds what ``torch.distributed.checkpoint`` does not store: the strategy's state, and
    except on worker 0 the worker's own weights and optimizer state. It is collective if there are
    any.
    """
    for record in [*_dcp.pending_records]:
        optimizer = _find_owner(record)
        if optimizer is None or not any(p in members for p in parameters_of(optimizer)):
            continue
        _dcp.pending_records[:] = [
            pending for pending in _dcp.pending_records if pending is not record
        ]
        parameters = parameters_of(optimizer)
        # The script may have loaded other weights than those of this checkpoint; they must then
        # stay. Only worker 0, whose record has no weights, can tell, so it informs all ranks.
        replaced = "weights" not in record and record["fingerprint"] != fingerprint(parameters)
        replaced = bool(allreduce_survivors(workers.world, np.int8(replaced), "max"))
        entries = plain.split_entries(record["entry"])
        for entry in entries:
            entry["weights_replaced"] |= replaced
        # The engine takes the strategy's state from there when the optimizer is registered.
        plain.loaded[optimizer] = plain.join_entries(entries)
        # Worker 0's weights and optimizer state come from the checkpoint's ordinary keys.
        if "weights" not in record:
            continue
        with torch.no_grad():
            for p, weight, state in zip(
                parameters, record["weights"], record["state"], strict=True
            ):
                if weight is not None and not replaced:
                    local(p).copy_(weight)
                for name, value in state.items():
                    current = optimizer.state[p].get(name)
                    if isinstance(current, torch.Tensor) and isinstance(value, torch.Tensor):
                        local(current).copy_(value)
                    else:
                        optimizer.state[p][name] = shard_like(value, p)


def _format_key(group: str, workers: WorkerGroups, worker: int, count: int) -> str:
    shard = f"shard{workers.own.rank}of{workers.own.size}"
    return f"dectool.v{FORMAT}.{group}.worker{worker}of{count}.{shard}"


def _pop_records(planner: DefaultSavePlanner | DefaultLoadPlanner) -> dict[str, bytes]:
    """Remove the records from a planner's flat state; return each by the key of its group."""
    records: dict[str, bytes] = {}
    for key in [key for key in planner.state_dict if str(key).endswith(f".{_dcp.RECORD}")]:
        value = planner.state_dict.pop(key)
        planner.mappings.pop(key, None)
        # With a flattened optimizer state, each parameter of the group has a copy; keep one.
        if value not in records.values():
            records[key.removesuffix(f".{_dcp.RECORD}")] = value
    return records


def _select_records(planner: Any, workers: WorkerGroups) -> list[str]:
    """Return the checkpoint keys of this rank's records, for the optimizers being loaded.

    With another number of workers, every worker reads worker 0's record. With another number of
    shards per worker no record fits, and rank 0 warns.
    """
    # A record is one rank's state besides worker 0's shards. Its key has the path of a parameter
    # group, the number of workers (W), and the shards per worker (S).
    matches = (_KEY_PATTERN.fullmatch(key) for key in planner.metadata.state_dict_metadata)
    saved = {match["group"]: (int(match["W"]), int(match["S"])) for match in matches if match}
    keys = []
    for group, (saved_workers, saved_shards) in saved.items():
        # The script does not load this optimizer.
        if not any(str(key).startswith(f"{group}.") for key in planner.state_dict):
            continue
        if saved_shards == workers.own.size:
            worker = workers.peers.rank if saved_workers == workers.peers.size else 0
            keys.append(_format_key(group, workers, worker, saved_workers))
        elif workers.world.rank == 0:
            warnings.warn(
                f"the checkpoint has the strategy's state for workers of {saved_shards} ranks, and "
                f"these have {workers.own.size}, so it starts anew from worker 0's weights; to "
                f"keep it, pass --ranks-per-worker {saved_shards}",
                AdviceWarning,
                stacklevel=1,
            )
    return keys


def install(workers: WorkerGroups, *, may_differ: bool) -> None:
    """Make DCP's default planners store and load the records, for the rest of the process.

    Args:
        workers: The workers.
        may_differ: Whether their models may differ between two steps.
    """

    def patch(planners: ModuleType) -> None:
        # A record is one rank's state that DCP would not store: the strategy's, and the weights and
        # optimizer state of a worker other than 0. The patches below call these original methods.
        saving = planners.DefaultSavePlanner
        loading = planners.DefaultLoadPlanner
        set_up = saving.set_up_planner
        plan = loading.create_local_plan
        commit = loading.commit_tensor

        @WORKER_STATE.replace(saving, "set_up_planner")
        def set_up_planner(planner: DefaultSavePlanner, *args: object, **named: object) -> None:
            """Set up a save, and move each record to a key that only this rank writes."""
            set_up(planner, *args, **named)
            # DCP would take each shard from any worker, and FSDP1's have no shapes to go by. If the
            # workers differ, all shards must come from worker 0 to form one model.
            planner.dedup_save_to_lowest_rank |= may_differ
            for group, record in _pop_records(planner).items():
                key = _format_key(group, workers, workers.peers.rank, workers.peers.size)
                # As a tensor, since DCP would pickle bytes, at one and a half times their size.
                planner.state_dict[key] = torch.frombuffer(bytearray(record), dtype=torch.uint8)
                # Converters nest a value by its path, and look it up by the joined path.
                planner.mappings[key] = tuple(key.split(".", 1))

        @WORKER_STATE.replace(loading, "create_local_plan")
        def create_local_plan(planner: Any) -> Any:
            """Return the script's plan for a load, extended by reads of this rank's records."""
            # Converters such as dcp_to_torch_save read every key, and restore no training.
            if is_planner_of_everything(planner):
                return plan(planner)
            # The state to load into has records of the current state, under keys that no checkpoint
            # has. Discard them, or DCP would report missing keys.
            _pop_records(planner)
            keys = _select_records(planner, workers)
            saved = planner.metadata.state_dict_metadata
            script_plan = plan(planner)
            wanted = {key: torch.empty(saved[key].size, dtype=torch.uint8) for key in keys}
            # The flat state is the planner's own, so the script's does not get these keys.
            planner.state_dict = {**planner.state_dict, **wanted} if wanted else planner.state_dict
            record_items = planners.create_default_local_load_plan(wanted, planner.metadata).items
            return dataclasses.replace(script_plan, items=[*script_plan.items, *record_items])

        @WORKER_STATE.replace(loading, "commit_tensor")
        def commit_tensor(
            planner: DefaultLoadPlanner, read_item: ReadItem, tensor: torch.Tensor
        ) -> None:
            """Finish the read of a tensor; if it is a record, queue it for ``restore_records``."""
            commit(planner, read_item, tensor)
            if _KEY_PATTERN.fullmatch(read_item.dest_index.fqn) and not is_planner_of_everything(
                planner
            ):
                _dcp.queue_record(_dcp.read_entry(tensor.numpy().tobytes()))

    when_imported(PLANNERS, patch)
