"""Numerical kernels on flat buffers, in C and in NumPy with the same bits.

The NumPy function beside each C kernel serves other dtypes and systems without a compiler. The
compression kernels (``compression.h``) compile for CUDA from the same source. This package imports
nothing else of dectool.
"""

from dectool._kernels._buffer_pool import empty, empty_like
from dectool._kernels._casts import (
    bfloat16_to_float32,
    float16_to_float32,
    float32_to_bfloat16,
    float32_to_float16,
)
from dectool._kernels._extension import threads
from dectool._kernels._minmax import (
    minmax8_decode,
    minmax8_encode,
    minmax8_parts,
    minmax8_size,
    minmax8_steps,
)
from dectool._kernels._stochastic_rounding import (
    dequantize_levels,
    quantize_levels,
)
from dectool._kernels._sums import pack_signs, row_sums, unpack_signs
from dectool._kernels._tiles import TILE, tiles
from dectool._kernels._top_k import at_least, largest_places, magnitudes
from dectool._kernels._weighted_sum import (
    add_scaled,
    combine,
    divide,
    product_in_place,
    scale,
    sparse_product,
    weighted_sum,
)

__all__ = [
    "TILE",
    "add_scaled",
    "at_least",
    "bfloat16_to_float32",
    "combine",
    "dequantize_levels",
    "divide",
    "empty",
    "empty_like",
    "float16_to_float32",
    "float32_to_bfloat16",
    "float32_to_float16",
    "largest_places",
    "magnitudes",
    "minmax8_decode",
    "minmax8_encode",
    "minmax8_parts",
    "minmax8_size",
    "minmax8_steps",
    "pack_signs",
    "product_in_place",
    "quantize_levels",
    "row_sums",
    "scale",
    "sparse_product",
    "threads",
    "tiles",
    "unpack_signs",
    "weighted_sum",
]
