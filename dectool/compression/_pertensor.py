"""Compression of each array of a container separately.

This is a compressor rather than an option of the operations, so that it has a name and properties,
and can be an algorithm's parameter.
"""

from __future__ import annotations

import dataclasses
from typing import Any, ClassVar, final

from dectool._utils._types import Array
from dectool.communicator.arrays._arrays import Leaf, Phantom
from dectool.compression._compressor import Compressor, Payload
from dectool.compression._random_source import RandomSource
from dectool.errors import ArgumentTypeError


@final
@dataclasses.dataclass(frozen=True)
class PerTensor(Compressor):
    r"""Compresses each array of a container separately instead of one flat vector per dtype.

    Each array gets its own scale or its own top k elements, and for :class:`LowRank` its own
    matrix: a tensor of shape (m, ...) has m rows, as in PowerSGD. The payloads of a container are
    still sent as one message, in the order of the arrays.

    If an operation splits vectors into blocks (``allreduce``, and the shards of
    ``hierarchical_neighbor_allreduce``), the part of each array in a block is compressed
    separately.

    For a single array it equals the inner compressor, with its properties. Contraction and variance
    of a container are those of its worst array.

    Wire format: the payload of the inner compressor, for each array.

    Args:
        inner: Any stateless compressor.

    Example:
        >>> import numpy as np
        >>> from dectool import compression
        >>> c = compression.PerTensor(compression.LowRank(1))
        >>> c.name, c.compress(np.ones((20, 30)), np.random.default_rng(0), lead=0).nbytes
        ('pertensor:lowrank:1', 400)
        >>> import dectool
        >>> def program(comm):
        ...     x = [np.array([9.0, 8.0]), np.array([1.0, 2.0])]
        ...     return comm.broadcast(x, compressor=compression.get("pertensor:topk:1"))
        >>> dectool.run(program, n=2, backend="sim").values[1]
        [array([9., 0.]), array([0., 2.])]
    """

    per_tensor: ClassVar[bool] = True

    inner: Compressor

    def __post_init__(self) -> None:
        """Check the inner compressor."""
        inner: Any = self.inner
        if not isinstance(inner, Compressor) or inner.per_tensor:
            raise ArgumentTypeError(
                f"PerTensor({inner!r}): wrap a stateless compressor, such as TopK(0.01); apply "
                "stateful wrappers outside, as in ErrorFeedback(PerTensor(...))"
            )

    @property
    def needs_reference(self) -> bool:  # type: ignore[override]
        """Whether the inner compressor needs a reference."""
        return self.inner.needs_reference

    @property
    def fixed_size(self) -> bool:
        """Whether the inner compressor has a fixed size."""
        return self.inner.fixed_size

    @property
    def uses_rng(self) -> bool:
        """Whether the inner compressor draws random numbers."""
        return self.inner.uses_rng

    @property
    def unbiased(self) -> bool:
        """Whether the inner compressor is unbiased."""
        return self.inner.unbiased

    def contraction(self, count: int) -> float | None:
        """Return the contraction of the inner compressor."""
        return self.inner.contraction(count)

    def variance(self, count: int) -> float | None:
        """Return the variance of the inner compressor."""
        return self.inner.variance(count)

    def bound(self, x: Array) -> Array:
        """Return the bound of the inner compressor."""
        return self.inner.bound(x)

    def compress_buffer(
        self, buffer: Array | Phantom, leaf: Leaf, shape: tuple[int, ...], rng: Any
    ) -> Payload:
        """Compress with the inner compressor adapted to the array's shape."""
        made = self.inner.for_tensor(leaf.shape).compress_buffer(buffer, leaf, shape, rng)
        return Payload(self, made.data, leaf, shape, made.sizes)

    def decompress_buffer(
        self, payload: Payload, reference: Array | None = None
    ) -> Array | Phantom:
        """Decompress with the inner compressor adapted to the array's shape."""
        self._check_sender(payload)
        within = self._unwrap(payload)
        return within.compressor.decompress_buffer(within, reference)

    def payload_bytes(self, leaf: Leaf) -> int:
        """Return the exact payload size of an array from its description [byte]."""
        return self.inner.for_tensor(leaf.shape).payload_bytes(leaf)

    def check(self, payload: Payload) -> None:
        """Check that the bytes are a valid payload of the inner compressor."""
        within = self._unwrap(payload)
        within.compressor.check(within)

    def _unwrap(self, payload: Payload) -> Payload:
        kind = self.inner.for_tensor(payload.leaf.shape)
        return Payload(kind, payload.data, payload.leaf, payload.lead, payload.sizes)

    def _size(self, count: int, dtype: str) -> int:
        return self.inner._size(count, dtype)

    def _encode(self, rows: Array, dtype: str, draw: RandomSource) -> Array | list[Array]:
        return self.inner._encode(rows, dtype, draw)

    def _decode(self, data: Array, count: int, dtype: str, reference: Array | None) -> Array:
        return self.inner._decode(data, count, dtype, reference)

    def _wrong(self, row: Array, count: int, dtype: str) -> str:
        return self.inner._wrong(row, count, dtype)
