"""Containers of arrays with a leading rank axis."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from dectool._utils._types import DICTS
from dectool.communicator._random import entry_for_each
from dectool.communicator.arrays._arrays import is_array
from dectool.communicator.arrays._bucket import Bucket
from dectool.communicator.arrays._buckets import Buckets
from dectool.errors import ContractError

_SCALARS = (np.generic, bool, int, float, complex)


def fill_scalars(x: Any, size: int) -> Any:
    """Broadcast scalars along the rank axis; raise for arrays that lack it.

    Raises:
        ContractError: An array has no leading axis of length ``size``.
    """
    if isinstance(x, _SCALARS):
        return np.full(size, x)
    if is_array(x):
        if not x.ndim or x.shape[0] != size:
            raise ContractError(
                f"got an array of shape {tuple(x.shape)}, but with backend 'stacked' axis 0 must "
                f"have one row for each of the {size} ranks: create it with "
                "comm.per_rank(function)"
            )
        return x
    if isinstance(x, DICTS):
        return {key: fill_scalars(value, size) for key, value in x.items()}
    if isinstance(x, (list, tuple)):
        items = [fill_scalars(item, size) for item in x]
        return type(x)(*items) if hasattr(x, "_fields") else type(x)(items)
    return x


def stack_trees(values: Sequence[Any]) -> Any:
    """Stack the values of all ranks into one; return a list if their structures differ.

    Raises:
        ContractError: The ranks' arrays differ in shape.
    """
    first = values[0]
    if all(is_array(value) for value in values):
        return _stack_arrays(values)
    if isinstance(first, DICTS) and first and all(_same_keys(first, value) for value in values):
        return {key: stack_trees([value[key] for value in values]) for key in first}
    if isinstance(first, (list, tuple)) and first and all(_same_length(first, v) for v in values):
        items = [stack_trees([value[i] for value in values]) for i in range(len(first))]
        return type(first)(*items) if hasattr(first, "_fields") else type(first)(items)
    return list(values)


def _same_keys(first: Any, value: Any) -> bool:
    return isinstance(value, DICTS) and value.keys() == first.keys()


def _same_length(first: Any, value: Any) -> bool:
    return type(value) is type(first) and len(value) == len(first)


def _stack_arrays(values: Sequence[Any]) -> Any:
    first = values[0]
    for rank, value in enumerate(values):
        mine, other = np.shape(value), np.shape(first)
        if mine != other:
            raise ContractError(
                f"per_rank: rank {rank} has shape {mine}, rank 0 has {other}; with backend "
                "'stacked' the arrays of all ranks must have the same shape"
            )
    if isinstance(first, (np.ndarray, *_SCALARS)):
        return entry_for_each(np.stack([np.asarray(value) for value in values]))
    import torch

    return torch.stack(list(values))


def unstack_tree(tree: Any, rank: int, size: int) -> Any:
    """Return one rank's part of a stacked value; values without a rank axis are shared."""
    if isinstance(tree, DICTS):
        return {key: unstack_tree(value, rank, size) for key, value in tree.items()}
    if isinstance(tree, (Bucket, Buckets)):
        return tree.row(rank)
    if isinstance(tree, tuple):
        items = [unstack_tree(item, rank, size) for item in tree]
        return type(tree)(*items) if hasattr(tree, "_fields") else tuple(items)
    if isinstance(tree, list):
        if len(tree) == size and not any(is_array(item) for item in tree):
            return tree[rank]
        return [unstack_tree(item, rank, size) for item in tree]
    if is_array(tree) and not isinstance(tree, _SCALARS) and tree.ndim and len(tree) == size:
        return tree[rank]
    return tree
