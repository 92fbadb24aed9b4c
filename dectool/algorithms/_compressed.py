"""Base class and helpers of algorithms that send compressed values."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, fields
from functools import lru_cache
from typing import Any, NamedTuple

from dectool import compression
from dectool.algorithms._algorithm import Algorithm
from dectool.communicator import Communicator
from dectool.communicator.compressed._coded import Coded
from dectool.compression import Compressor, Payload
from dectool.errors import ArgumentTypeError
from dectool.topology import Topology, complete

Compression = Compressor | str | Callable[[int], Compressor]
"""A compressor, its name, or a function of the step number that returns a compressor."""


class CompressedVector(NamedTuple):
    """A compressed vector.

    Attributes:
        payload: The message.
        value: Its decompressed value, which the sender uses too.
        draws: Number of randomized compressions so far.
    """

    payload: Payload
    value: Any
    draws: int


@dataclass(frozen=True)
class CompressedAlgorithm(Algorithm):
    """An algorithm with a field ``compressor``, which also accepts a compressor's name.

    Random numbers are a function of the seed, the rank and the number of randomized compressions so
    far. The state stores that count as ``draws``, so a resumed run draws the same random numbers as
    an uninterrupted one.
    """

    def __post_init__(self) -> None:
        """Check the step size, and look up the compressor by name."""
        super().__post_init__()
        given: Any = getattr(self, "compressor", None)
        if given is not None and not callable(given):
            object.__setattr__(self, "compressor", plain_compressor(type(self).__name__, given))

    def parameters(self) -> dict[str, Any]:
        """Return the hyperparameters by name, with compressors replaced by their names."""
        shown = super().parameters()
        for field in fields(self):
            value = getattr(self, field.name)
            if isinstance(value, Compressor):
                shown[field.name] = value.name
        return shown

    def _send(self, comm: Communicator, v: Any, draws: int) -> CompressedVector:
        """Compress ``v``; each rank's array is one vector."""
        compressor: Compressor = self.compressor  # type: ignore[attr-defined]
        return compress(comm, v, compressor, draws)


def compress(comm: Communicator, v: Any, compressor: Compressor, draws: int) -> CompressedVector:
    """Compress ``v`` with random numbers determined by (seed, rank, ``draws``)."""
    number = draws if compressor.uses_rng else None
    payload: Any = comm.compress(v, compressor, number=number)
    # A container, such as the buckets of a model, has a payload for each dtype.
    value = payload.unpacked() if isinstance(payload, Coded) else compressor.decompress(payload)
    return CompressedVector(payload, value, draws + compressor.uses_rng)


def pull(comm: Communicator, sent: CompressedVector, topology: Topology | None = None) -> Any:
    r"""Return :math:`\sum_j W_{ij} (q_j - q_i)` of the vectors sent.

    CHOCO, LEAD, BEER and DCD hold replicas of their neighbors' iterates, of which they use only
    :math:`\sum_j W_{ij} (\hat x_j - \hat x_i)`. W is linear and constant, so a rank keeps only this
    sum, in one array for any number of neighbors: when the replicas change by q, the sum changes by
    the value returned here. As the ranks reach consensus, the sum and its rounding errors tend to
    zero, whereas the rounding errors of :math:`\sum_j W_{ij} \hat x_j` would accumulate over
    thousands of steps.
    """
    return comm.neighbor_allreduce(sent.payload, topology) - sent.value


def mean_over_ranks(comm: Communicator, payload: Payload) -> Any:
    """Return the mean of all ranks' decompressed payloads; each is sent to all other ranks."""
    return comm.neighbor_allreduce(payload, _complete_graph(comm.size))


@lru_cache(maxsize=8)
def _complete_graph(size: int) -> Topology:
    return complete(size)


def plain_compressor(who: str, given: Any) -> Compressor:
    """Return ``given``, or the compressor of that name.

    Raises:
        ArgumentTypeError: It is not a compressor, is stateful, or needs a reference vector.
    """
    made = compression.get(given) if isinstance(given, str) else given
    if isinstance(made, compression.StatefulCompressor):
        raise ArgumentTypeError(
            f"{who}: compressor {made.name} is stateful, but an algorithm keeps its own state; "
            f"pass the wrapped compressor, {made.wire.name}, to one that has that kind of state, "
            "such as EFSGD for error feedback"
        )
    if not isinstance(made, Compressor):
        raise ArgumentTypeError(
            f"{who}: compressor is {given!r}; expected a compressor from dectool.compression, "
            "such as compression.TopK(0.01), or its name, such as 'topk:0.01'"
        )
    if made.needs_reference:
        raise ArgumentTypeError(
            f"{who}: {made.name} can only be decoded with a reference vector; use "
            "algorithms.Moniqua for it, or another compressor"
        )
    return made
