"""The argument ``offload`` of a solve: where "stacked" keeps its state while a GPU computes."""

from __future__ import annotations

from typing import Any

from dectool._utils._text import format_size
from dectool._utils._warnings import advise
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.problems import Problem

# The cost of a gradient on a GPU, in elements that the host copies and updates in the same time.
_PER_TENSOR = 10_000
"""For the launches that one parameter tensor takes in a forward and a backward pass."""
_SAMPLES_PER_ELEMENT = 4096
"""For the arithmetic of a parameter, this many samples cost one element."""
_MUCH_MORE = 4
_LEAST_ELEMENTS = 1 << 20
"""Elements of all iterates from which their copies take milliseconds."""


def check_offload(offload: Any, backend: str, *, has_device: bool, has_channel: bool) -> bool:
    """Return whether "stacked" keeps the states of all ranks on the device.

    Raises:
        ArgumentError: The run cannot keep its state where ``offload`` asks for it.
        ArgumentTypeError: It is neither a boolean nor ``None``.
    """
    if not isinstance(offload, bool | None):
        raise ArgumentTypeError(f"offload is {offload!r}; expected True, False or None")
    if offload is None or not has_device:
        return False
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


def advise_offload(problem: Problem, itemsize: int, batch_size: int | None) -> None:
    """Warn if moving the iterates and gradients costs much more than computing the gradients."""
    shards = problem.smooth._shard_sizes
    samples = batch_size or (1 if shards is None else int(shards.max()))
    tensors = len(problem._source._get_layer_shapes())
    gradient = _PER_TENSOR * tensors + problem.dim * samples / _SAMPLES_PER_ELEMENT
    elements = problem.size * problem.dim
    if elements >= _LEAST_ELEMENTS and problem.dim > _MUCH_MORE * gradient:
        advise(
            f"each gradient of the {problem.size} ranks copies "
            f"{format_size(2 * elements * itemsize)} to and from the GPU, and the CPU computes "
            "the steps, which takes much longer than the gradients. Pass offload=False to keep "
            f"the state on the GPU, where each of its arrays takes "
            f"{format_size(elements * itemsize)}, or offload=True to hide this note"
        )


def describe_full_gpu(problem: Problem, itemsize: int) -> str:
    """Return the message for a GPU that runs out of memory with ``offload=False``."""
    return (
        f"the GPU is out of memory with offload=False: for {problem.size} ranks of "
        f"{problem.dim:,} variables, each array of the state and each temporary one in a step "
        f"takes {format_size(problem.size * problem.dim * itemsize)}. Pass offload=True to keep "
        "them on the CPU, use fewer ranks or a smaller batch_size, or use backend='mpi' with "
        "several GPUs"
    )
