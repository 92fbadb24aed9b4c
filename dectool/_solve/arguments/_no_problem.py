"""A solve without a problem: the number of ranks and the shape of x come from other arguments."""

from __future__ import annotations

from typing import Any

import numpy as np

from dectool._solve.arguments._checkpoint import read_resume
from dectool.errors import ArgumentError
from dectool.problems.objectives._no_problem import NoProblem
from dectool.topology import as_schedule


def stand_in(x0: Any, topology: Any, resume: Any, batch_size: Any) -> NoProblem:
    """Return what takes the place of the problem, given these arguments of ``solve``.

    A vector x0 is the start of all ranks. An array with more axes has one entry per rank, even
    where it could be one matrix for all, so that a wrong number of rows is noticed.

    Raises:
        ArgumentError: They do not determine the sizes, or contradict each other.
    """
    if batch_size is not None:
        raise ArgumentError(
            f"batch_size={batch_size}, but there is no problem to draw samples from; omit "
            "batch_size, and draw from the algorithm's own data with comm.rng(name)"
        )
    if x0 is None and resume is None:
        raise ArgumentError(
            "solve needs a problem, or x0= if the algorithm has its own data; pass "
            "x0=np.zeros((n, d)) for n ranks with d variables each"
        )
    shape = np.shape(x0 if resume is None else read_resume(resume, with_values=False).x0)
    given = f"x0 has shape {shape}" if resume is None else f"resume has iterates of shape {shape}"
    n = None if topology is None else as_schedule(topology).size
    if not shape or 0 in shape:
        raise ArgumentError(f"{given}; expected (n, d), or (d,) for the same start on all ranks")
    if len(shape) == 1 and resume is None:
        if n is None:
            raise ArgumentError(
                f"{given}, which does not tell the number of ranks; pass topology=, or x0 of shape "
                f"(n, {shape[0]})"
            )
        return NoProblem(n, shape)
    if n not in (None, shape[0]):
        raise ArgumentError(
            f"{given}, but the topology has {n} ranks; without a problem, the first axis must have "
            "one entry for each rank"
        )
    return NoProblem(shape[0], shape[1:])
