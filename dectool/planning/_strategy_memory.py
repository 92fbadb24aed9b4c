"""The memory that a strategy holds on a rank's device: between steps, and within its own step.

The first is counted on the meta tensors of the simulated run. The second consists mostly of the
buffers of the device transport, which such a run does not allocate, so it comes from a table.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from dectool import optim
from dectool.communicator.arrays._buckets import Buckets
from dectool.compression import Identity
from dectool.optim._pipeline._gather import PendingGather
from dectool.optim._strategy import PendingAllReduce, averages_gradients
from dectool.optim.strategies._from_algorithm import as_strategy
from dectool.planning._candidates import Candidate, steps_of, workers

if TYPE_CHECKING:
    from dectool.planning._simulation import Scenario


class _Temporaries(NamedTuple):
    """What a step allocates at once, in models: in any case, and by the shape of the run.

    ``blocks`` are models divided by the workers, ``tensors`` the model's largest tensor, and
    ``buckets`` those of the automatic size.
    """

    fixed: float = 0.0
    per_neighbor: float = 0.0
    blocks: float = 0.0
    tensors: float = 0.0
    buckets: float = 0.0


# These tables are read from PyTorch's allocator with NCCL, for 2 and 4 workers, and
# tests/cuda/test_planned_memory.py keeps them true. Other strategies need no more than the
# temporaries of an optimizer.
_UNCOMPRESSED: dict[type, _Temporaries] = {
    optim.ATC: _Temporaries(0, 1),
    optim.AWC: _Temporaries(0, 1),
    optim.SGP: _Temporaries(3, 1),
    optim.ExactDiffusion: _Temporaries(4, 1),
    optim.GradientTracking: _Temporaries(5, 2),
    optim.QuasiGlobalMomentum: _Temporaries(1, 1),
    optim.NoLoCo: _Temporaries(4),
    optim.OneBitAdam: _Temporaries(2),
    optim.DeMo: _Temporaries(tensors=5.5),
}
_COMPRESSED: dict[type, _Temporaries] = {
    optim.ATC: _Temporaries(2.25, 0.25),
    optim.AWC: _Temporaries(2.25, 0.25),
    optim.CHOCO: _Temporaries(6.25),
    optim.AllReduce: _Temporaries(2.5, blocks=1),
    optim.DiLoCo: _Temporaries(1.5, blocks=1, buckets=1),
    optim.LocalSGD: _Temporaries(1.5, blocks=1, buckets=1),
    optim.QAdam: _Temporaries(0.5, buckets=1.5),
}

_OFFLOADED: dict[type, tuple[str, ...]] = {
    optim.DiLoCo: ("start", "m"),
    optim.SparseLoCo: ("start", "error"),
    optim.DeMo: ("delta",),
}
"""The fields of the state that ``offload=True`` keeps in host memory."""


class Held(NamedTuple):
    """A strategy's memory between two steps, and the part that ``offload`` can move [byte]."""

    total: int = 0
    movable: int = 0


class Usage(NamedTuple):
    """A strategy's memory on the device [byte].

    Attributes:
        resident: What it holds between steps.
        temporary: What its own step adds to that, while no activations exist.
        offloadable: What ``offload=True`` would take from ``resident``.
        in_flight: The messages that arrive during the passes, beside the activations.
    """

    resident: int
    temporary: int
    offloadable: int
    in_flight: int = 0


def count_held(optimizer: optim.DistributedOptimizer) -> Held:
    """Return the size of a strategy's state, its messages in flight, windows and reused arrays."""
    r = optimizer._replica
    strategy: Any = optimizer._strategy
    state: Any = optimizer._state
    windows = [window.state_dict() for window in r.windows.values()]
    spare = [memory for memory, handle in r._scratch if handle() is None]
    total = _count_bytes([state, windows, spare])
    if isinstance(strategy, optim.PerNode):
        strategy = strategy.between
        state = state["between"]
    flight = state.get("flight") if isinstance(state, Mapping) else None
    if isinstance(flight, PendingAllReduce) and flight._out is None:
        # The transport has its own memory for the mean; the host's, if it compresses there.
        is_on_host = _is_compressed(strategy) and not strategy.compressor.device_dtypes
        if not is_on_host:
            total += flight.value.nbytes
    fields = _OFFLOADED.get(type(strategy), ())
    return Held(total, _count_bytes([state[name] for name in fields]))


def _count_bytes(value: Any) -> int:
    """Return the size of the distinct arrays in nested containers."""
    arrays = {id(array): array for array in _list_arrays(value)}
    return sum(int(array.nbytes) for array in arrays.values())


def _list_arrays(value: Any) -> Iterator[Any]:
    if isinstance(value, PendingAllReduce):
        yield from _list_arrays([value.value, value._out])
    elif isinstance(value, PendingGather):  # sparse messages are negligible beside the model
        return
    elif isinstance(value, Buckets):
        yield value
    elif isinstance(value, (Mapping, list, tuple)):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _list_arrays(item)
    elif hasattr(value, "nbytes"):
        yield value


def count_usage(scenario: Scenario, candidate: Candidate, held: Held) -> Usage:
    """Return the device memory of a candidate, given what its simulated run has held."""
    strategy = candidate.between
    shard = scenario.model.nbytes // scenario.shards
    is_on_gpus = bool(scenario.fabric._gpus())
    movable = held.movable if is_on_gpus else 0
    is_offloaded = bool(getattr(strategy, "offload", False))
    resident = held.total
    if is_offloaded:
        resident -= movable
        movable = 0
    if scenario.simulated.size == 1:
        return Usage(resident, 0, movable)
    if scenario.shards > 1 and not is_plain_hsdp(scenario, candidate):
        # It works on a copy of the shards, and cannot keep FSDP's gradients in its buckets.
        # With error feedback, the memory of the next error serves as the buckets.
        has_buckets = averages_gradients(as_strategy(strategy)) and not (
            isinstance(strategy, optim.AllReduce) and strategy._has_errors
        )
        resident += shard * (1 + has_buckets)
    temporary = _count_temporaries(scenario, candidate) if is_on_gpus else 0
    receives_early = isinstance(strategy, optim.AWC) and not _is_compressed(strategy)
    return Usage(resident, temporary, movable, temporary if receives_early else 0)


def _count_temporaries(scenario: Scenario, candidate: Candidate) -> int:
    strategy = candidate.between
    table = _COMPRESSED if _is_compressed(strategy) else _UNCOMPRESSED
    need = table.get(type(strategy), _Temporaries())
    fabric = scenario.simulated
    peers = workers(fabric) if candidate.traits.by_node else fabric.size
    models = need.fixed + need.per_neighbor * _count_neighbors(scenario, candidate)
    models += need.blocks / peers
    largest = max(math.prod(tensor.shape) for tensor in scenario.model.tensors)
    # Strategies compute in at least float32.
    nbytes = max(scenario.model.nbytes, 4 * scenario.model.parameters)
    models += need.buckets * min(1.0, scenario.bucket_bytes * scenario.shards / nbytes)
    return int(models * nbytes + need.tensors * 4 * largest) // scenario.shards


def _is_compressed(strategy: Any) -> bool:
    return not isinstance(getattr(strategy, "compressor", None), Identity | None)


def is_plain_hsdp(scenario: Scenario, candidate: Candidate) -> bool:
    """Return whether PyTorch's own HSDP does what a candidate does, and so needs no strategy."""
    return candidate.strategy == optim.AllReduce() and not scenario.fabric.sites


def _count_neighbors(scenario: Scenario, candidate: Candidate) -> int:
    graph = candidate.graph(scenario.simulated)
    if graph is None:
        return 1
    return max(int(np.diff(step.W.tocsr().indptr).max()) - 1 for step in steps_of(graph))
