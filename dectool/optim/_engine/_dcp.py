"""Makes ``torch.distributed.checkpoint`` (DCP) store one rank's model, and a strategy's state.

Invariant: the patched planners treat a state dict without a wrapped model or a strategy's state as
PyTorch's do.

DCP takes plain tensors to be equal on all ranks, and lets a different rank write each. Its
``get_state_dict`` keeps only an optimizer's "state" and "param_groups", and it loads only the keys
that the receiving dict already has. So the strategy's state travels as bytes in the first parameter
group, and the planners are patched.
"""

from __future__ import annotations

import functools
import gc
import io
from collections.abc import Iterable, Iterator, Mapping
from types import ModuleType
from typing import TYPE_CHECKING, Any

import torch

from dectool._utils._patches import LOAD_PLANNER, PLANNERS, SAVE_PLANNER
from dectool._utils._scopes import set_attribute
from dectool.communicator import _ambient, when_imported
from dectool.errors import UnsupportedOperation
from dectool.optim._engine._serialization import KEY

if TYPE_CHECKING:
    from torch.distributed.checkpoint.default_planner import DefaultLoadPlanner, DefaultSavePlanner
    from torch.distributed.checkpoint.planner import SavePlan
    from torch.distributed.checkpoint.state_dict import StateDictOptions


RECORD = f"{KEY}_worker"
"""The key, in a parameter group, of the record of a sharded model's rank (``_worker_state``)."""

pending_records: list[dict[str, Any]] = []
"""The records that were loaded, until a forward pass gives them to their optimizers."""

_replica_shapes: list[frozenset[tuple[int, ...]]] = []
"""The shapes of the parameters of each model whose replicas differ, in the running programs."""


def add_entry(state: dict[str, Any], entry: dict[str, Any], options: StateDictOptions) -> None:
    """Store a strategy's state, ``entry``, in an optimizer's ``state_dict``, in place.

    ``torch.distributed.checkpoint`` (DCP) drops unknown top-level keys, so the entry goes into the
    first parameter group, as bytes.

    Raises:
        UnsupportedOperation: DCP's options drop it even there.
    """
    if getattr(options, "flatten_optimizer_state_dict", False):
        raise UnsupportedOperation(
            "flatten_optimizer_state_dict=True would drop the state of the strategy; omit that "
            "option, or save with optim.save"
        )
    torch.save(entry, file := io.BytesIO())
    state["param_groups"][0][KEY] = file.getvalue()


def queue_record(record: dict[str, Any]) -> None:
    """Keep a loaded record until a forward pass finds its optimizer, by shapes."""
    gc.collect()  # else only some ranks may still have a dropped optimizer of these shapes
    pending_records.append(record)


def read_entry(data: bytes) -> dict[str, Any]:
    """Return an entry that was saved as bytes."""
    entry: dict[str, Any] = torch.load(io.BytesIO(data), map_location="cpu", weights_only=True)
    return entry


def pop_entry(state: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any] | None]:
    """Return an optimizer's ``state_dict`` without the strategy's state, and that state or None.

    The strategy's state is either a top-level entry, or bytes in the first parameter group, where
    :func:`add_entry` puts it. The argument is not modified.
    """
    groups = state.get("param_groups")
    first = dict(groups[0]) if isinstance(groups, list) and groups else {}
    # KEY holds the strategy's state, and RECORD what one rank of a sharded model has saved.
    for key in (KEY, RECORD):
        if groups and isinstance(first.get(key), bytes):
            entry = read_entry(first.pop(key))
            rest = {**state, "param_groups": [first, *groups[1:]]}
            if key == KEY:
                return rest, entry
            # The record of a sharded model is not returned: a later forward pass delivers it.
            queue_record(entry)
            return rest, None
    # Check the content too, since another optimizer may use the same key.
    if isinstance(state.get(KEY), Mapping) and {"format", "strategy"} <= state[KEY].keys():
        return {key: value for key, value in state.items() if key != KEY}, state[KEY]
    return state, None


def save_from_lowest_rank(parameters: Iterable[torch.Tensor]) -> None:
    """Make DCP take a model from rank 0, as ``torch.save`` does, until the running program ends.

    A state dict is recognized by the shapes of its tensors, since it may hold copies: staged by
    ``async_save``, cast, or a moving average. For tensors that are equal on all ranks, a wrong
    match changes only which rank writes them.
    """
    shapes = frozenset(tuple(p.shape) for p in parameters if not torch.nn.parameter.is_lazy(p))
    _replica_shapes.append(shapes)
    if (stack := _ambient.at_end.get()) is not None:
        stack.callback(_replica_shapes.remove, shapes)
    _patch_save_planner()


def _has_differing_replica(plans: Iterable[SavePlan]) -> bool:
    """Return whether the plans save a tensor in the shape of a model whose replicas differ."""
    shapes = frozenset().union(*_replica_shapes)
    tensors = (item.tensor_data for plan in plans for item in plan.items)
    return bool(shapes) and any(
        tensor is not None and tuple(tensor.size) in shapes for tensor in tensors
    )


@functools.cache
def _patch_save_planner() -> None:
    """Make DCP's default planner save from the lowest rank if the ranks' models differ.

    By default it spreads the writing of plain tensors over the ranks, which would mix the weights
    of different replicas. The patch is applied once, when DCP is imported.
    """

    def patch(planners: ModuleType) -> None:
        create = planners.DefaultSavePlanner.create_global_plan

        @SAVE_PLANNER.replace(planners.DefaultSavePlanner, "create_global_plan")
        def create_global_plan(self: DefaultSavePlanner, all_plans: list[SavePlan]) -> object:
            if not _has_differing_replica(all_plans):
                return create(self, all_plans)
            with set_attribute(self, "dedup_save_to_lowest_rank", True):
                return create(self, all_plans)

    when_imported(PLANNERS, patch)


@functools.cache
def load_saved_entries() -> None:
    """Make DCP load a strategy's state if the checkpoint has one, and only then.

    ``torch.distributed.checkpoint`` (DCP) loads exactly the keys that the receiving dict has, and
    fails on one that the checkpoint lacks. So the patched planner removes the strategy's key from
    each parameter group, and adds an empty placeholder where it was saved.
    """

    def patch(planners: ModuleType) -> None:
        set_up = planners.DefaultLoadPlanner.set_up_planner

        @LOAD_PLANNER.replace(planners.DefaultLoadPlanner, "set_up_planner")
        def set_up_planner(
            planner: DefaultLoadPlanner,
            state_dict: object,
            metadata: object = None,
            *a: object,
            **k: object,
        ) -> object:
            # The default planner stores the path of each saved value here; others may not.
            data = getattr(metadata, "planner_data", None)
            paths = data.values() if isinstance(data, Mapping) else ()
            saved = {tuple(map(str, path)) for path in paths if isinstance(path, (tuple, list))}
            for path, group in _find_groups(state_dict, ()):
                # Bytes under KEY are the strategy's state; RECORD is one rank's part of a sharded
                # model.
                if isinstance(group.get(KEY), bytes):
                    del group[KEY]
                group.pop(RECORD, None)
                if (*path, KEY) in saved:
                    group.setdefault(KEY, b"")  # a script may have its own option of this name
            return set_up(planner, state_dict, metadata, *a, **k)

    when_imported(PLANNERS, patch)


def _find_groups(value: object, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yield the parameter groups in nested containers, with their paths."""
    # A group is an item of a "param_groups" list, so that key is next to last in its path.
    if isinstance(value, dict) and path[-2:-1] == ("param_groups",):
        yield path, value
    elif isinstance(value, (Mapping, list)):
        for key, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _find_groups(item, (*path, str(key)))
