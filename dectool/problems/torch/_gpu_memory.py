"""How many ranks or samples one pass on a GPU takes, from their shapes and the GPU's memory.

A size decides the last bits of a result. So it is halved only while it is tried for the first time,
and the device keeps it for checkpoints.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from dectool._utils._types import T

if TYPE_CHECKING:
    from dectool._device_arrays._device import ArrayDevice

_MOCK_MEMORY = 8 << 30
"""Memory of a CPU that stands for a GPU [byte]."""
_LARGEST_OUTPUT = 1 << 30
"""Limit of one layer's output in a pass [byte]; a larger one gains nothing."""
_LARGEST_COUNT = 1 << 15
"""Limit of the items in a pass; some kernels take fewer than 65,536."""


class Footprint(NamedTuple):
    """The memory that one item, a rank or a sample, adds to a pass [byte].

    Attributes:
        total: All of it.
        widest: The part in the largest output of a layer.
    """

    total: int
    widest: int


class Memory(NamedTuple):
    """The memory of a GPU [byte].

    Attributes:
        total: All of it.
        allocated: What this process's tensors take.
        available: What further tensors can take.
        unreserved: The part of that which is not in PyTorch's cache.
    """

    total: int
    allocated: int
    available: int
    unreserved: int


@contextmanager
def list_output_sizes(model: torch.nn.Module, samples: int) -> Iterator[list[int]]:
    """Yield a list that gets the size of each layer's output for one sample of a batch [byte]."""
    sizes: list[int] = []

    def note(layer: object, arguments: object, output: Any) -> None:
        is_dense = isinstance(output, torch.Tensor) and not output.is_nested
        if is_dense and samples in output.shape[:2]:  # unlike a parametrized weight
            sizes.append(output.numel() * output.element_size() // samples)

    with ExitStack() as hooks:
        for layer in model.modules():
            if not isinstance(layer, torch.jit.ScriptModule):
                hooks.enter_context(layer.register_forward_hook(note))
        yield sizes


def read_memory(device: torch.device) -> Memory:
    """Return the memory of a GPU, within the fraction that the process has limited itself to."""
    if device.type != "cuda":
        return Memory(_MOCK_MEMORY, 0, _MOCK_MEMORY, _MOCK_MEMORY)
    free, total = torch.cuda.mem_get_info(device)
    allowed = int(torch.cuda.get_per_process_memory_fraction(device) * total)
    reserved = torch.cuda.memory_reserved(device)
    allocated = torch.cuda.memory_allocated(device)
    unreserved = min(free, allowed - reserved)
    return Memory(total, allocated, unreserved + reserved - allocated, unreserved)


def run_with_size(
    device: ArrayDevice, name: str, work: Callable[[int], T], count: int, item: Footprint, safe: int
) -> T:
    """Return ``work(size)`` for the largest passes that fit into a device.

    Args:
        device: The device, which keeps the size under ``name``.
        name: Such as "samples per evaluation pass".
        work: Processes ``count`` items in passes of up to a size. It may be repeated.
        count: Number of items.
        item: The memory of one.
        safe: A size that is known to be modest; smaller ones are used only if it fails.

    Raises:
        torch.OutOfMemoryError: One item does not fit, or a size has stopped fitting.
    """
    tried: dict[str, int] = device.cached(device, "tried sizes", dict)
    size = device.sizes.get(name) or max(safe, _estimate_size(device.place, item))
    while True:
        used = min(size, count)
        try:
            result = work(used)
        except Exception as error:  # a kernel or the model may have a limit of its own
            may_be_size = isinstance(error, torch.OutOfMemoryError) or used > safe
            if used <= tried.get(name, 1) or not may_be_size:
                raise
            size = max(used // 2, tried.get(name, 1))
        else:
            device.sizes[name] = size
            tried[name] = max(used, tried.get(name, 1))
            return result


def _estimate_size(device: torch.device, item: Footprint) -> int:
    """Return a power of two whose pass takes up to a quarter of the GPU."""
    memory = read_memory(device)
    # The state may still grow by as much as the run has allocated so far.
    budget = min(memory.total // 4, (memory.available - memory.allocated) // 2)
    size = _LARGEST_COUNT
    while size > 1 and (size * item.total > budget or size * item.widest > _LARGEST_OUTPUT):
        size //= 2
    return size
