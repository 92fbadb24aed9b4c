"""The dtypes that both NumPy and PyTorch have."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch

TORCH_DTYPES: dict[np.dtype[Any], torch.dtype] = {
    dtype: getattr(torch, dtype.name) for dtype in map(np.dtype, "?bhiqBHIQefdFD")
}
NUMPY_DTYPES = {value: np.dtype(key.name) for key, value in TORCH_DTYPES.items()}

PYTHON_NUMBERS = (bool, int, float, complex)
"""Scalars that adopt the precision of the other operand."""
