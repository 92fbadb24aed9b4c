"""Buckets: ranges of the trained parameters, and of every array that is laid out like them.

Boundaries depend only on shapes, dtypes and a size, so all ranks and all backends agree. The size
is saved with a strategy's state, whose error feedback depends on it.
"""

from __future__ import annotations

import itertools
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple, final

import torch

from dectool.communicator.arrays._buckets import Buckets
from dectool.optim._params import _flat
from dectool.optim._params._chunks import PIECE

SMALLEST = 4 << 20
USUAL = 25 << 20
COUNT = 16
"""An automatic bucket is 1/COUNT of the model, within these limits [byte]."""

MOST = 32
"""A model that would have more buckets of the usual size has this many larger ones."""

ON_GPUS = 128 << 20
"""Size of a bucket whose kernels take about as long as the host needs to launch them [byte]."""

UNSPLIT = 2 << 20
"""Size up to which a tensor is not split, however small the buckets are [byte]."""


class ParameterSlice(NamedTuple):
    """The elements from ``start`` to ``stop``, in memory order, of a trained parameter."""

    parameter: int
    start: int
    stop: int


@final
class BucketSpan:
    """A bucket: consecutive elements of one flat buffer, not counting padding.

    Args:
        x: The trained parameters.
        buffer: Index of the flat buffer.
        start: First element.
        stop: End of the range.

    Attributes:
        numel: Number of elements.
        parts: The parts of parameters that it consists of.
    """

    def __init__(self, x: Buckets, buffer: int, start: int, stop: int) -> None:
        """Describe the elements ``start`` to ``stop`` of the flat buffer ``x[buffer]``.

        They are counted without the padding between parameters, and are sent as one bucket.
        """
        self.buffer = buffer
        self.start = start
        self.numel = stop - start
        self.parts: list[ParameterSlice] = []  # the pieces of parameters in the range
        self._runs = _flat.runs(x[buffer], start, stop)  # its slices of the padded buffer
        bucket = x[buffer]
        counts = bucket.layout.groups[0].counts
        edges = [0, *itertools.accumulate(counts)]
        # Parameter k has the elements edges[k] to edges[k + 1]; visit those that overlap the range.
        for k in range(bisect_right(edges, start) - 1, min(bisect_left(edges, stop), len(counts))):
            first = max(start - edges[k], 0)
            last = min(stop - edges[k], counts[k])
            if first < last:
                self.parts.append(ParameterSlice(bucket.indices[k], first, last))

    def read(self, x: Buckets) -> torch.Tensor:
        """Return these elements of ``x``: a view, or a copy if there is padding between them."""
        return _flat.join(x[self.buffer].flat, self._runs)

    def write(self, x: Buckets, values: torch.Tensor) -> None:
        """Copy values to these elements of ``x``, unless they are a view of them."""
        _flat.distribute(values, x[self.buffer].flat, self._runs)


def auto_bytes(nbytes: int) -> int:
    """Return the automatic bucket size for a model's size [byte].

    The last bucket of a backward pass overlaps with nothing, which favors many buckets, and each
    costs a few messages and the host's time, which favors few.
    """
    return max(min(nbytes // COUNT, USUAL), nbytes // MOST, SMALLEST)


def saved_auto_bytes(saved: Mapping[str, Any], x: Buckets) -> int:
    """Return the automatic bucket size of a saved state; before version 0.5 it is implied."""
    return int(saved.get("auto_bytes") or min(max(x.nbytes // 16, 1 << 20), 25 << 20))


def split_by_tensors(x: Buckets, most: int | None) -> list[BucketSpan]:
    """Return buckets of at most ``most`` bytes, filled from the last parameter to the first.

    A larger tensor has buckets of its own. With ``None`` there is one bucket per dtype.

    Example:
        >>> x = Buckets([torch.ones(n) for n in (3, 8, 1, 2)], bucket_bytes=None, align=16)
        >>> [[part.parameter for part in span.parts] for span in split_by_tensors(x, 16)]
        [[0], [1], [2, 3]]
    """
    spans = []
    for index, bucket in enumerate(x):
        counts = bucket.layout.groups[0].counts
        itemsize = bucket.flat.dtype.itemsize
        edges = {0, sum(counts)}
        if most is not None:
            edges.update(_edges(counts, most // itemsize, max(most, UNSPLIT) // itemsize))
        spans += [BucketSpan(x, index, *pair) for pair in itertools.pairwise(sorted(edges))]
    return spans


def _edges(counts: Sequence[int], most: int, unsplit: int) -> Iterator[int]:
    """Yield bucket boundaries for tensors of ``counts`` elements, beginning with the last tensor.

    Tensors share a bucket of up to ``most`` elements. A larger one has its own buckets, of up to
    ``unsplit`` elements each.
    """
    # The bucket that is being filled has the elements from position to end.
    position = sum(counts)
    end = position
    for count in reversed(counts):
        if end - position + count > most:
            yield (end := position)  # the tensor does not fit, so close the bucket
        position -= count
        if count > most:
            # Cut it into the fewest nearly equal pieces, and yield the start of each.
            pieces = -(-count // unsplit)
            yield from (position + count * k // pieces for k in range(pieces))
            end = position


def group_spans(
    x: Buckets, spans: Sequence[BucketSpan], most: int, *, whole_tensors: bool = False
) -> dict[range, BucketSpan]:
    """Return runs of adjacent buckets of at most ``most`` bytes in all, and the span of each run.

    With ``whole_tensors``, a run exceeds that size rather than end within a tensor.

    Example:
        >>> x = Buckets([torch.ones(n) for n in (3, 8, 1, 2)], bucket_bytes=None, align=16)
        >>> [*group_spans(x, split_by_tensors(x, 16), 44)]
        [range(0, 2), range(2, 3)]
        >>> x = Buckets([torch.ones(n) for n in (UNSPLIT, 1)], bucket_bytes=None, align=16)
        >>> [*group_spans(x, split_by_tensors(x, 16), 44, whole_tensors=True)]
        [range(0, 4), range(4, 5)]
    """
    groups = {}
    first = 0
    for k, span in enumerate(spans, 1):
        start = spans[first].start
        room = most // x[span.buffer].flat.dtype.itemsize - (span.start + span.numel - start)
        is_last = k == len(spans) or spans[k].buffer != span.buffer
        if not is_last and whole_tensors and spans[k].parts[0].start:
            continue
        if is_last or spans[k].numel > room:
            groups[range(first, k)] = BucketSpan(x, span.buffer, start, span.start + span.numel)
            first = k
    return groups


def split_evenly(x: Buckets, nbytes: int) -> list[BucketSpan]:
    """Cut each flat buffer into buckets of about ``nbytes``, regardless of tensor boundaries.

    The size is rounded to a multiple of ``PIECE``, the chunk size of in-place arithmetic.
    """
    spans = []
    for index, bucket in enumerate(x):
        size = PIECE * max(1, round(nbytes / (PIECE * bucket.flat.dtype.itemsize)))
        count = _flat.numel(bucket)
        spans += [BucketSpan(x, index, k, min(k + size, count)) for k in range(0, count, size)]
    return spans
