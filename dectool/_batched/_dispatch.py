"""Applies the rules, which serve all ranks in one call, to batched values."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from dectool._batched import _rules as rules
from dectool._batched._graph_breaks import TALLY, note_lookup
from dectool._batched._values import RANKS, Batched


def apply_rule(rule: Callable[..., Any], operands: Sequence[Any], looks_up: bool = False) -> Any:
    """Return the result of a rule on the operands' rows; ``None`` if they must go rank by rank.

    A rule that ``looks_up`` entries reads no more of them than it returns.
    """
    if not (n := RANKS.get()):
        return None
    arrays = []
    for operand in operands:
        if type(operand) is np.ndarray:
            arrays.append(rules.share(operand, n))
        elif type(operand) is Batched and isinstance(operand._rows, np.ndarray):
            arrays.append(operand._rows)
        else:
            return None
        if not arrays[-1].size:
            return None
    try:
        result = rule(*arrays)
    except Exception:  # a single rank raises it again, in its own terms
        return None
    if result is not None and (tally := TALLY.get()) is not None:
        tally.rules += 1
        tally.elements += result.size if looks_up else sum(array.size for array in arrays)
    if result is not None and looks_up:
        note_lookup(result)
    if isinstance(result, tuple):
        kind: Any = type(result)
        return kind(*map(Batched, result)) if hasattr(result, "_fields") else None
    return None if result is None else Batched(result)


def count_factorization(matrices: Any) -> None:
    """Add the work of factorizing some matrices to the tally."""
    if (tally := TALLY.get()) is not None and type(matrices) is np.ndarray:
        tally.elements += 30 * matrices.size  # it takes that much longer than a product


def is_basic(index: Any) -> bool:
    """Return whether an index selects a view, and the same one on all ranks."""
    if type(index) is slice:
        return all(type(end) is not Batched for end in (index.start, index.stop, index.step))
    return index is None or index is ... or type(index) is int
