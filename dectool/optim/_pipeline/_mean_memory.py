"""Memory for the means of gradients, which then becomes the parameters' ``.grad``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import final

import numpy as np
import torch

from dectool._kernels._buffer_pool import Room
from dectool.optim._params._spans import BucketSpan

_DTYPES = {torch.float32: "float32", torch.float64: "float64"}

_ALIGNMENT = 64
"""That of PyTorch's own tensors [byte]; the rounding of a BLAS product may depend on it."""

_SMALLEST = 1 << 16
"""Size below which copying a gradient is faster than replacing its memory [byte]."""


@final
class MeanMemory:
    """Provides one flat tensor for each dtype, from memory that no gradient refers to any more.

    Args:
        trained: The parameters.
        spans: Their buckets.
        num_flags: Number of elements reserved for flags in front of the first bucket.
    """

    def __init__(
        self, trained: Sequence[torch.Tensor], spans: Sequence[BucketSpan], num_flags: int
    ) -> None:
        """Lay out the tensors that receive the mean gradients, one for each dtype."""
        self._trained = trained
        self._spans = spans
        # Elements in front of the first bucket, for the flags that tell which gradients exist.
        self._num_flags = num_flags
        # The start of each bucket in its flat buffer, and the size and dtype of each buffer.
        self._offsets: list[int] = []
        self._sizes: dict[int, tuple[int, torch.dtype]] = {}
        for span in spans:
            dtype = trained[span.parts[0].parameter].dtype
            # A bucket starts at the size that its buffer has so far, 0 for a new buffer.
            self._offsets.append(start := self._sizes.get(span.buffer, (0,))[0])
            self._sizes[span.buffer] = start + span.numel, dtype
        # A pool of two arrays per buffer: with zero_grad(set_to_none=False), the gradients still
        # refer to the previous mean while the next is computed.
        self._pool = Room(most=2 * len(self._sizes), largest=None)

    @staticmethod
    def fits(trained: Sequence[torch.Tensor]) -> bool:
        """Return whether these are plain tensors on the host that are summed in their own dtype."""
        return all(
            type(p.data) is torch.Tensor and p.is_cpu and p.dtype in _DTYPES for p in trained
        )

    def allocate(self) -> dict[int, torch.Tensor]:
        """Return an uninitialized flat tensor for the means of each buffer, by its index.

        Each begins with ``_num_flags`` elements for the flags that tell which gradients exist. The
        element after them is aligned like a new PyTorch tensor.
        """
        flats = {}
        for buffer, (size, dtype) in self._sizes.items():
            numpy_dtype = np.dtype(_DTYPES[dtype])
            # The extra elements leave space to align.
            padded = self._pool.empty((self._num_flags + size + _ALIGNMENT,), numpy_dtype)
            # The number of elements to skip for that alignment.
            first = (
                -(padded.ctypes.data + self._num_flags * numpy_dtype.itemsize)
                % _ALIGNMENT
                // numpy_dtype.itemsize
            )
            flats[buffer] = torch.from_numpy(padded[first : first + self._num_flags + size])
        return flats

    def select(self, flats: dict[int, torch.Tensor], k: int) -> torch.Tensor:
        """Return the elements of bucket k; the first has the flags in front."""
        span = self._spans[k]
        start = self._num_flags + self._offsets[k]
        return flats[span.buffer][start if k else 0 : start + span.numel]

    def adopt(self, flats: dict[int, torch.Tensor], owns_storage: Mapping[int, bool]) -> None:
        """Give each existing ``.grad`` its mean, without replacing the tensor object.

        A large gradient is pointed at the memory of its mean if that is aligned, which saves a
        copy.

        Args:
            flats: The means.
            owns_storage: By parameter, whether no other tensor shares its gradient's storage. Other
                gradients are overwritten, since the program may read them through a view.
        """
        for span, offset in zip(self._spans, self._offsets, strict=True):
            offset += self._num_flags
            for i, start, stop in span.parts:
                parameter = self._trained[i]
                gradient = self._trained[i].grad
                assert gradient is not None
                # A parameter that spans several buckets is handled whole, at its first part.
                if start == 0:
                    rest = flats[span.buffer][offset:]
                    mean = rest.as_strided(parameter.shape, parameter.stride())
                    if (
                        owns_storage[i]
                        and mean.nbytes >= _SMALLEST
                        and not mean.data_ptr() % _ALIGNMENT
                    ):
                        gradient.data = mean
                    else:
                        gradient.copy_(mean)
                offset += stop - start
