"""The arithmetic of the stacked backend on device arrays, whose launches do not grow with n.

Times and counters come from the same rounds of messages as on the host. Values agree with the
host's up to rounding, since the order of a sum is the device's.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import scipy.sparse as sp

from dectool._device_arrays._placement import is_device_array
from dectool._kernels import sparse_product
from dectool._utils._types import Array
from dectool.communicator.arrays._arrays import Buffer, Phantom
from dectool.sim.stacked._requests import repeat_for_ranks

_REDUCTIONS: dict[str, Callable[..., Any]] = {
    "mean": np.mean,
    "sum": np.sum,
    "max": np.max,
    "min": np.min,
    "prod": np.prod,
}


def has_device_array(buffers: Sequence[Buffer]) -> bool:
    """Return whether any buffer is on a device."""
    return any(map(is_device_array, buffers))


def list_sizes(buffers: Sequence[Buffer]) -> list[Buffer]:
    """Return buffers without data, on which a collective only takes its time."""
    return [Phantom(buffer.shape, buffer.itemsize) for buffer in buffers]


def multiply(W: sp.csr_array, X: Any, dtype: str) -> Array:
    """Return W @ X where X is; ``dtype`` is the logical one of X, shape (k, elements)."""
    if not (is_device_array(X) and X.dtype.kind == "f" and X.size):
        return sparse_product(W, X, dtype)
    from torch.nn.functional import embedding_bag

    device = X.owner
    wide = np.promote_types(X.dtype, np.float32)
    # This is the product of a CSR matrix. A dense one would spread a rank's NaN to all others, and
    # round to 10 bits if the user allows TF32.
    product = embedding_bag(
        device.constant(W.indices, np.int64).read(),
        device.tensor(X, wide).contiguous(),
        device.constant(W.indptr, np.int64).read(),
        mode="sum",
        per_sample_weights=device.constant(W.data, wide).read(),
        include_last_offset=True,
    )
    result: Array = device.wrap(product).astype(X.dtype, copy=False)
    return result


def reduce_ranks(X: Any, op: str) -> Buffer:
    """Return the reduction of the rows of X (n, elements) for each rank."""
    wide = X.astype(np.float32) if X.dtype == np.float16 else X
    total = _REDUCTIONS[op](wide, axis=0).astype(X.dtype, copy=False)
    return repeat_for_ranks(total, len(X))
