"""Top-k and threshold sparsification."""

from __future__ import annotations

from dataclasses import dataclass
from typing import final

import numpy as np

from dectool._kernels import at_least, largest_places, magnitudes
from dectool._utils._checks import check_real
from dectool._utils._types import Array
from dectool.compression._kernel_info import KernelInfo
from dectool.compression._packing import place_size, read_places, write_places
from dectool.compression._random_source import RandomSource
from dectool.compression._sparsifier import Rows, WithPlaces, check_count_or_fraction, kept


@final
@dataclass(frozen=True)
class TopK(WithPlaces):
    r"""Top-k sparsification: keeps the k largest-magnitude elements; ties go to the lowest index.

    :math:`\|C(x) - x\|^2 \le (1 - k/d)\,\|x\|^2`, with equality if all magnitudes are equal.
    Biased; needs error feedback, such as :class:`ErrorFeedback`, to converge.

    Wire format, k (w + i) bytes, all little-endian:

    * 0 .. k w - 1: the k indices, ascending, in w bytes each, the fewest that hold d - 1: 1 up to
      256 elements, 2 up to 65536, 3 up to 16.7 million,
    * k w ..: the k values in the same order, in the dtype of x, which has i bytes.

    NaN counts as the largest, infinity as the next, and both are sent unchanged.

    Args:
        k: Number of elements if an integer; a fraction, rounded to nearest and at least one
            element, if a float below 1.

    Example:
        >>> c = TopK(2)
        >>> c.decompress(c.compress(np.array([1.0, -5.0, 2.0, 0.5])))
        array([ 0., -5.,  2.,  0.])
        >>> TopK(0.01).wire_bytes(100_000), TopK(0.01).contraction(100_000)
        (7000, 0.01)

    References:
        S. Stich, J.-B. Cordonnier & M. Jaggi, Sparsified SGD with memory, NeurIPS 2018,
        Definition 2.1 and Lemma A.1.
    """

    k: int | float

    # These factors give the measured times of "topk:0.01" on an H200, since selecting and
    # scattering cost more than their bytes.
    _kernel_info = KernelInfo("topk:1", traffic=(2.5, 1.8), launches=(10, 2))

    def __post_init__(self) -> None:
        """Check k."""
        check_count_or_fraction("TopK", self.k)

    @property
    def device_dtypes(self) -> tuple[str, ...]:
        """All precisions."""
        return ("float16", "bfloat16", "float32", "float64")

    def contraction(self, count: int) -> float:
        """Return k/d."""
        return self.kept(count) / max(1, count)

    def bound(self, x: Array) -> Array:
        """Return the magnitude of each element, which is either kept or dropped."""
        return np.abs(x)

    def kept(self, count: int) -> int:
        """Return k, at least 1 and at most ``count``."""
        return kept(self.k, count)

    def choose(self, rows: Array, draw: RandomSource) -> tuple[Rows, Rows]:
        """Return the indices of the largest magnitudes."""
        indices = largest_places(rows, self.kept(rows.shape[1]))
        return write_places(indices, rows.shape[1]), indices

    def _project(self, rows: Array) -> Array:
        indices = np.arange(len(rows))[:, None], largest_places(rows, self.kept(rows.shape[1]))
        values = np.zeros(rows.shape, rows.dtype)
        values[indices] = rows[indices]
        return values


@final
@dataclass(frozen=True)
class Threshold(WithPlaces):
    r"""Keeps the elements of magnitude at least t: :math:`|C(x)_j - x_j| < t`.

    Wire format, v + k (w + i) bytes, so the size depends on the data:

    * 0 .. v - 1: the count k, little-endian, in the fewest bytes that hold d,
    * v ..: indices and values as in :class:`TopK`.

    NaN and infinity are kept.

    Args:
        threshold: t > 0.

    Example:
        >>> c = Threshold(1.0)
        >>> p = c.compress(np.array([0.5, -1.0, 2.0]))
        >>> p.nbytes, c.decompress(p)
        (19, array([ 0., -1.,  2.]))

    References:
        A. Aji & K. Heafield, Sparse communication for distributed gradient descent, EMNLP 2017.
    """

    threshold: float

    def __post_init__(self) -> None:
        """Check the threshold."""
        check_real("Threshold: threshold", self.threshold, above=0)

    @property
    def fixed_size(self) -> bool:
        """Always false."""
        return False

    def bound(self, x: Array) -> Array:
        """Return the magnitude of each element below the threshold, else 0."""
        size = np.abs(x)
        return np.where(size < x.dtype.type(self.threshold), size, 0.0)

    def kept(self, count: int) -> int:
        """Return ``count``: all may be kept."""
        return count

    def many(self, data: Array, count: int) -> int:
        """Return k, from the first bytes."""
        width = place_size(count + 1)
        if len(data) < width:
            return count + 1
        return int(read_places(data[None, :width], count + 1)[0, 0])

    def head_size(self, count: int, many: int) -> int:
        """Return the size of k and the indices [byte]."""
        return place_size(count + 1) + super().head_size(count, many)

    def decode_indices(self, head: Array, count: int, many: int) -> Array:
        """Return the indices after k."""
        return super().decode_indices(head[:, place_size(count + 1) :], count, many)

    def header_error(self, head: Array, count: int, many: int) -> str:
        """Return an error message if the indices after k are invalid, or an empty string."""
        return super().header_error(head[place_size(count + 1) :], count, many)

    def choose(self, rows: Array, draw: RandomSource) -> tuple[Rows, Rows]:
        """Return the indices of the elements with magnitude at or above the threshold."""
        count = rows.shape[1]
        least = magnitudes(np.array([self.threshold], rows.dtype))[0]
        indices = [at_least(row, least)[0] for row in rows]
        heads = [
            np.concatenate(
                [
                    write_places(np.array([[len(where)]]), count + 1)[0],
                    write_places(where[None], count)[0],
                ]
            )
            for where in indices
        ]
        return heads, indices
