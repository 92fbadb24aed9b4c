"""Recognizes a step that is written for one row per rank, but lacks ``vectorized = True``.

Such a step fails on a single rank, and its error gets a note. Following the note would hide some
mistakes, such as an index of a third neighbor on a ring, so the error must be about shapes.
"""

from __future__ import annotations

import dis
import re
import traceback
from types import CodeType
from typing import TYPE_CHECKING

import numpy as np

from dectool._user_code._walk import find_reachable, list_names
from dectool.errors import ArgumentTypeError, DectoolError

if TYPE_CHECKING:
    from dectool.algorithms import Algorithm

_ABOUT_SHAPES = re.compile(
    r"shape|dimension|axes|subscripts|values to unpack|\b[012]-?[dD]\b"
    # A number where all ranks have a vector, such as comm.rank or a norm.
    r"|scalar variable|with a sequence|'(int|float|numpy\.(int|float|bool)\w*)' (object|has no)"
)
_OUT_OF_BOUNDS = re.compile(r"index (\d+) is out of bounds for axis 0")


def _may_lack_rank_axis(error: Exception, algorithm: Algorithm) -> bool:
    """Return whether arrays without a rank axis can explain the error of a single rank."""
    kinds = AttributeError, IndexError, TypeError, ValueError
    if not isinstance(error, kinds) or isinstance(error, ArgumentTypeError):
        return False
    message = str(error)
    *_, (frame, line) = traceback.walk_tb(error.__traceback__)
    if message == "tuple index out of range":
        return "shape" in frame.f_code.co_names
    if (bounds := _OUT_OF_BOUNDS.match(message)) is None:
        return _ABOUT_SHAPES.search(message) is not None
    # Only a loop over the ranks, or an array of their numbers, explains a large index.
    names = set().union(*map(list_names, find_reachable(algorithm)))
    if names & {"neighbor_allgather", "ineighbor_allgather"}:
        return False
    if _is_in_inlined_comprehension(frame.f_code, line):
        return True
    has_loop = any(step.opname == "FOR_ITER" for step in dis.get_instructions(frame.f_code))
    integers = [value for value in frame.f_locals.values() if isinstance(value, int | np.integer)]
    return (has_loop and int(bounds[1]) in integers) or "arange" in frame.f_code.co_names


def _is_in_inlined_comprehension(code: CodeType, line: int) -> bool:
    """Return whether a line has a loop whose variable an error erases."""
    steps = dis.get_instructions(code)
    spans = [step.positions for step in steps if step.opname == "LOAD_FAST_AND_CLEAR"]
    return any(span and (span.lineno or 0) <= line <= (span.end_lineno or 0) for span in spans)


def _advise_reshape(shape: tuple[int, ...]) -> str:
    """Return a sentence on the flat x if the variable is a matrix, or else nothing."""
    if len(shape) < 2:
        return ""
    return (
        f"x is flat in init and step, although the variable has shape {shape}: use "
        f"X = s.x.reshape{shape}, pass X.ravel() to grad, and return x=X.ravel(). "
    )


def note_rank_axis(error: Exception, algorithm: Algorithm, shape: tuple[int, ...]) -> None:
    """Add to an error of one rank that its code may have been written for all ranks' arrays."""
    if not isinstance(error, DectoolError) and _may_lack_rank_axis(error, algorithm):
        error.add_note(
            f"{_advise_reshape(shape)}init and step get the arrays of one rank, such as x of shape "
            "(d,). If they are written for one row per rank, set vectorized = True in the class"
        )
