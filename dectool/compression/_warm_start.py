"""Low-rank compression that starts from the previous factor."""

from __future__ import annotations

import dataclasses
from typing import Any, ClassVar, final

import numpy as np

from dectool._utils._types import Array
from dectool.communicator.arrays._arrays import Phantom, close_array
from dectool.compression._compressor import Compressor, Payload, open_rows
from dectool.compression._formats import narrow, saturate, widen
from dectool.compression._lowrank import LowRank
from dectool.compression._random_source import RandomSource
from dectool.compression._stateful import Memory, StatefulCompressor
from dectool.errors import ArgumentTypeError


@final
@dataclasses.dataclass(frozen=True)
class WarmStart(StatefulCompressor):
    r"""PowerSGD's warm start: :class:`LowRank` starts from the right factor of the previous step.

    For matrices that change slowly this is the power method, which finds the best approximation of
    rank r. Zero columns of the factor (initially all) are replaced by random ones. These are drawn
    at every step, so that the random stream does not depend on the data.

    The sender's state is ``{"right": Q}``, in row-major order; the receiver's is empty. PowerSGD is
    ``ErrorFeedback(WarmStart(LowRank(2)))``.

    Args:
        inner: The low-rank compressor.

    Example:
        >>> from dectool import compression
        >>> c = WarmStart(LowRank(1, shape=(2, 2)))
        >>> x, rng = np.array([2.0, 0.0, 0.0, 1.0]), np.random.default_rng(0)
        >>> memory = c.init(x)
        >>> for _ in range(20):
        ...     payload, memory = c.compress(x, rng, memory)
        >>> c.decompress(payload, {})[0].round(6)
        array([ 2., -0., -0.,  0.])

    References:
        T. Vogels, S. P. Karimireddy & M. Jaggi, PowerSGD, NeurIPS 2019, Section 4.2.
    """

    word: ClassVar[str | None] = "warm"

    inner: LowRank

    wrappable: ClassVar[bool] = True

    def __post_init__(self) -> None:
        """Check the inner compressor."""
        if not isinstance(self.inner, LowRank):
            raise ArgumentTypeError(
                f"WarmStart: {self.inner!r} has no factor to warm-start; pass compression.LowRank"
            )

    @property
    def wire(self) -> Compressor:
        """The low-rank compressor."""
        return self.inner

    def init(self, x: Any, *, lead: int | None = None) -> Memory:
        """Return a zero right factor, replaced by a random one at the first message."""
        buffer, leaf, shape = open_rows(x, lead)
        rows, count = buffer.shape
        size = self.inner.matrix_shape(count)[1] * self.inner.rank_of(count) if count else 0
        origin = leaf.origin if leaf.origin in ("torch", "meta") else "numpy"
        leaf = leaf._replace(shape=(size,), origin=origin)
        if isinstance(buffer, Phantom):
            return {"right": close_array(Phantom((rows, size), buffer.itemsize), leaf, shape)}
        return {"right": close_array(np.zeros((rows, size), buffer.dtype), leaf, shape)}

    def init_receiver(self, x: Any) -> Memory:
        """Return an empty state."""
        return {}

    def compress(
        self, x: Any, rng: Any, memory: Memory, *, lead: int | None = None
    ) -> tuple[Payload, Memory]:
        """Return the payload of ``x``, and its right factor."""
        buffer, leaf, shape = open_rows(x, lead)
        rows, count = buffer.shape
        if isinstance(buffer, Phantom) or not count:
            return self.inner.compress(x, rng, lead=lead), {"right": memory["right"]}
        wide = np.ascontiguousarray(widen(buffer, leaf.dtype))
        last, last_leaf, _ = open_rows(memory["right"], len(shape))
        assert not isinstance(last, Phantom)
        drawn = self.inner.start(count, RandomSource(rng, rows, "LowRank"), wide.dtype)
        starts = _reinitialize(widen(last, last_leaf.dtype).reshape(drawn.shape), drawn)
        with np.errstate(all="ignore"):
            data, right = self.inner.encode_from(wide, starts, leaf.dtype)
            kept = narrow(saturate(right.reshape(rows, -1), leaf.dtype), leaf.dtype)
        return Payload(self.inner, data, leaf, shape), {
            "right": close_array(kept, last_leaf, shape)
        }

    def decompress(self, payload: Payload, memory: Memory) -> tuple[Any, Memory]:
        """Return the product of the factors."""
        return self.inner.decompress(payload), {}


def _reinitialize(last: Array, drawn: Array) -> Array:
    """Return the previous factors, with zero or invalid columns replaced by random ones."""
    useful = np.isfinite(last).all(axis=1, keepdims=True) & (last != 0).any(axis=1, keepdims=True)
    return np.where(useful, last, drawn)
