"""The calls of CUDA that capture a function as a graph."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import cache

import torch

from dectool._utils._torch_compat import abandon_capture


@cache  # cuBLAS keeps a workspace for each stream that it has seen
def get_stream(device: torch.device, index: int) -> torch.cuda.Stream:
    """Return one of the process's streams for graphs."""
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]


@cache
def can_capture(place: torch.device) -> bool:
    """Return whether a device captures graphs."""
    if place.type != "cuda":
        return False
    with suppress(RuntimeError), torch.cuda.stream(get_stream(place, 0)):
        capture(lambda: torch.zeros(1, device=place), torch.Generator(place))
        return True
    return False


def capture(work: Callable[[], object], generator: torch.Generator) -> Callable[[], None]:
    """Capture the GPU work of a function on the current stream, and return what replays it.

    Replays draw from ``generator`` in place of the GPU's default one, so that concurrent graphs
    each have their own seed. It waits for the GPU, and empties PyTorch's cache of memory.
    """
    device = generator.device
    graph = torch.cuda.CUDAGraph()
    pool = torch.cuda.graph_pool_handle()
    default = torch.cuda.default_generators[device.index]
    usual = default.graphsafe_get_state()
    default.graphsafe_set_state(generator)
    try:
        # In the default mode, other threads could neither allocate memory nor read a tensor.
        stream = torch.cuda.current_stream()
        with torch.cuda.graph(graph, pool, stream, capture_error_mode="thread_local"):
            work()
    except BaseException:
        abandon_capture(graph, device, pool)
        raise
    finally:
        default.graphsafe_set_state(usual)
    return graph.replay
