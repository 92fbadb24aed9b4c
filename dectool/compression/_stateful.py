"""Stateful compressors. The state is passed in and returned, so it can be checkpointed."""

from __future__ import annotations

import abc
import dataclasses
from typing import Any, ClassVar, final

import numpy as np

from dectool._device_arrays._placement import is_device_array
from dectool.communicator.arrays._arrays import Phantom, close_array, open_array
from dectool.compression._compressor import Compressor, Payload, format_spec
from dectool.errors import ArgumentTypeError

Memory = dict[str, Any]
"""Compressor state, as a flat dict of arrays that an algorithm can store in its own state."""


@dataclasses.dataclass(frozen=True)
class StatefulCompressor(abc.ABC):
    """Base class of compressors whose payload depends on earlier ones.

    Like :class:`Compressor` it is a frozen dataclass of parameters. Its state is a :data:`Memory`
    that the caller holds: ``compress`` and ``decompress`` take the current state and return the
    next, without modifying it. The sender has one state, and a receiver has one per sender. The
    payload format is that of a stateless compressor, ``wire``.

    Example:
        >>> import numpy as np
        >>> from dectool import compression
        >>> c = compression.ErrorFeedback(compression.TopK(1))
        >>> x = np.array([3.0, 2.0])
        >>> here, there = c.init(x), c.init_receiver(x)
        >>> for _ in range(2):
        ...     payload, here = c.compress(x, None, here)
        ...     value, there = c.decompress(payload, there)
        ...     print(value)
        [3. 0.]
        [0. 4.]
    """

    word: ClassVar[str | None] = ""
    """Name for ``compression.get``, as for :class:`Compressor`."""

    wrappable: ClassVar[bool] = False
    """Whether it can be wrapped, which requires a stateless receiver and no error feedback."""

    @property
    @abc.abstractmethod
    def wire(self) -> Compressor:
        """The stateless compressor whose payloads are sent."""

    @property
    def fixed_size(self) -> bool:
        """Whether the payload size depends only on the number of elements."""
        return self.wire.fixed_size

    @property
    def uses_rng(self) -> bool:
        """Whether ``compress`` draws random numbers."""
        return self.wire.uses_rng

    @property
    def name(self) -> str:
        """Specification string for :func:`get`, such as "ef:topk:0.01"."""
        return format_spec(self)

    def wire_bytes(self, count: int, dtype: str = "float32") -> int:
        """Return the exact payload size of ``count`` elements [byte]."""
        return self.wire.wire_bytes(count, dtype)

    @abc.abstractmethod
    def init(self, x: Any, *, lead: int | None = None) -> Memory:
        """Return the sender's initial state for arrays like ``x``."""

    @abc.abstractmethod
    def init_receiver(self, x: Any) -> Memory:
        """Return a receiver's initial state for one sender, for arrays like ``x``."""

    @abc.abstractmethod
    def compress(
        self, x: Any, rng: Any, memory: Memory, *, lead: int | None = None
    ) -> tuple[Payload, Memory]:
        """Return the payload of ``x`` and the sender's next state."""

    @abc.abstractmethod
    def decompress(self, payload: Payload, memory: Memory) -> tuple[Any, Memory]:
        """Return the receiver's estimate of x, and its next state."""

    def __str__(self) -> str:
        return self.name


@final
@dataclasses.dataclass(frozen=True)
class Stateless(StatefulCompressor):
    """Adapter of a stateless compressor to this interface, with an empty state.

    Example:
        >>> from dectool import compression
        >>> c = Stateless(compression.Identity())
        >>> payload, memory = c.compress(1.5, None, c.init(1.5))
        >>> c.decompress(payload, {}), memory
        ((1.5, {}), {})
    """

    word: ClassVar[str | None] = None

    inner: Compressor

    @property
    def wire(self) -> Compressor:
        """The compressor itself."""
        return self.inner

    def init(self, x: Any, *, lead: int | None = None) -> Memory:
        """Return an empty state."""
        return {}

    def init_receiver(self, x: Any) -> Memory:
        """Return an empty state."""
        return {}

    def compress(
        self, x: Any, rng: Any, memory: Memory, *, lead: int | None = None
    ) -> tuple[Payload, Memory]:
        """Return the payload of ``x``."""
        return self.inner.compress(x, rng, lead=lead), {}

    def decompress(self, payload: Payload, memory: Memory) -> tuple[Any, Memory]:
        """Return the decompressed array."""
        return self.inner.decompress(payload), {}


def as_stateful(inner: Any, who: str) -> StatefulCompressor:
    """Return the inner compressor of a wrapper as a stateful one, whose state may be empty.

    Raises:
        ArgumentTypeError: It is not a compressor, or one that cannot be wrapped.
    """
    if isinstance(inner, Compressor) and not inner.needs_reference:
        return Stateless(inner)
    if isinstance(inner, StatefulCompressor) and inner.wrappable:
        return inner
    if isinstance(inner, Compressor):
        why = "needs a reference vector to decompress, which the sender lacks"
    elif isinstance(inner, StatefulCompressor):
        why = "already compensates for its errors"
    else:
        why = "is not a compressor"
    raise ArgumentTypeError(
        f"{who}: {inner} {why}; wrap a stateless compressor, such as compression.TopK(0.01)"
    )


def zeros(x: Any) -> Any:
    """Return an array of zeros like ``x``."""
    if is_device_array(x):
        return np.zeros_like(x)
    buffer, leaf = open_array(x)
    if isinstance(buffer, Phantom):
        return close_array(buffer, leaf)
    return close_array(np.zeros(buffer.shape, buffer.dtype), leaf)
