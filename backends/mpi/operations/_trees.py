"""Reductions in the order given by a tree of ranks."""

from __future__ import annotations

from collections.abc import Sequence

from dectool._kernels import combine
from dectool._utils._types import Array
from dectool.backends.mpi.operations._reduction_order import Tree

BLOCK = 1 << 17
"""Bytes reduced at a time, so that intermediate results stay in the cache."""


def value(tree: Tree, terms: Sequence[Array], op: str, dtype: str) -> Array:
    """Reduce one term for each rank in the order of a tree.

    Example:
        >>> import numpy as np
        >>> terms = [np.array([1.0]), np.array([2.0]), np.array([4.0])]
        >>> value(((0, 2), 1), terms, "sum", "float64")
        array([7.])
    """
    if isinstance(tree, int):
        return terms[tree]
    left, right = tree
    return combine(op, value(left, terms, op, dtype), value(right, terms, op, dtype), dtype)


def reduce_into(out: Array, tree: Tree, terms: Sequence[Array], op: str, dtype: str) -> None:
    """Reduce the terms in the order of a tree into an array of their shape, block by block.

    A tree is the index of a term, or a pair of trees to combine. Blocks keep the intermediate
    results small.
    """
    if isinstance(tree, int):
        out[:] = terms[tree]
        return
    step = BLOCK // out.itemsize
    for low in range(0, len(out), step):
        block = [term[low : low + step] for term in terms]
        left, right = (value(branch, block, op, dtype) for branch in tree)
        combine(op, left, right, dtype, out[low : low + step])
