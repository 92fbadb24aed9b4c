"""The calls of CUDA that capture a function as a graph."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from weakref import WeakKeyDictionary

import torch

from dectool._utils._torch_compat import abandon_capture

_borrowed: WeakKeyDictionary[object, list[int]] = WeakKeyDictionary()
"""The numbers of the streams of each owner of graphs."""


@cache  # cuBLAS keeps a workspace for each stream that it has seen
def get_stream(device: torch.device, index: int) -> torch.cuda.Stream:
    """Return one of the process's streams for graphs."""
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]


def borrow_stream(owner: object, device: torch.device, index: int) -> torch.cuda.Stream:
    """Return one of an owner's streams, which the graphs of no other owner use.

    In PyTorch 2.12 to 2.14, freeing a graph frees the cuBLAS workspace of its stream, to which
    other graphs of that stream would go on writing.
    """
    own = _borrowed.setdefault(owner, [])
    while len(own) <= index:
        taken = {*itertools.chain(*_borrowed.values())}
        own.append(next(number for number in itertools.count() if number not in taken))
    return get_stream(device, own[index])


def return_streams(owner: object) -> None:
    """Note that an owner has freed all its graphs."""
    _borrowed.pop(owner, None)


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
