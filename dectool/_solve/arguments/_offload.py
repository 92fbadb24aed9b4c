"""The argument ``offload`` of a solve: where "stacked" keeps its state while a GPU computes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from dectool._utils._text import format_size
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.problems import Problem

if TYPE_CHECKING:
    from dectool.history import History


def check_offload(offload: Any, backend: str, *, has_device: bool, has_channel: bool) -> bool:
    """Return whether "stacked" keeps the states of all ranks on the device, or first tries to.

    Raises:
        ArgumentError: The run cannot keep its state where ``offload`` asks for it.
        ArgumentTypeError: It is neither a boolean nor ``None``.
    """
    if not isinstance(offload, bool | None):
        raise ArgumentTypeError(f"offload is {offload!r}; expected True, False or None")
    if offload is None or not has_device:
        return has_device and backend == "stacked"
    if backend == "mpi":
        if offload:
            raise ArgumentError(
                "offload=True, but backend='mpi' keeps each rank's state on its GPU; omit offload"
            )
        return False
    if not offload and backend != "stacked":
        raise ArgumentError(
            f"offload=False, but backend={backend!r} runs the steps on the CPU; omit offload, or "
            "use backend='mpi', or 'stacked' for a synchronous algorithm without faults. A "
            "TorchAlgorithm is simulated on 'sim', and trains on the GPU without offload=False"
        )
    if not offload and has_channel:
        raise ArgumentError("offload=False, but a channel alters messages on the CPU; omit one")
    return not offload


def explain_offload(
    dtype: np.dtype[Any], resume: History | None, *, has_channel: bool, has_measured_rank: bool
) -> str | None:
    """Return why a run without ``offload`` starts with its state on the CPU, if it does."""
    if has_channel:
        return "a channel alters messages on the CPU"
    if has_measured_rank:
        return "measured_rank needs the iterates on the CPU"
    if dtype.char == "g":
        return "a GPU has no longdouble"
    # The same path gives the bits of an uninterrupted run.
    return None if resume is None else resume.about.get("offload")


def describe_full_gpu(problem: Problem, itemsize: int) -> str:
    """Return the message for a GPU that runs out of memory with ``offload=False``."""
    return (
        f"the GPU is out of memory with offload=False: for {problem.size} ranks of "
        f"{problem.dim:,} variables, each array of the state and each temporary one in a step "
        f"takes {format_size(problem.size * problem.dim * itemsize)}. Pass offload=True to keep "
        "them on the CPU, use fewer ranks or a smaller batch_size, or use backend='mpi' with "
        "several GPUs"
    )
