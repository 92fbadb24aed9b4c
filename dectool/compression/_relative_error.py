"""The typical error ‖C(v) - v‖ / ‖v‖ of a compressor; error feedback diverges from 1 on."""

from __future__ import annotations

import math

import numpy as np

from dectool.communicator.arrays._arrays import Leaf
from dectool.compression._compressor import Compressor

_SAMPLE = 1 << 16
"""Maximum number of elements on which the error is measured."""


def measure_error(compressor: Compressor, count: int) -> float:
    """Return the relative error on a Gaussian vector of ``count`` elements."""
    rng = np.random.default_rng(0)
    size = min(count, _SAMPLE)
    x = rng.standard_normal((1, size), np.float32)
    payload = compressor.compress_buffer(x, Leaf("numpy", "float32", (size,)), (), rng)
    decoded = np.asarray(compressor.decompress_buffer(payload))
    error = float(np.linalg.norm(decoded - x) / np.linalg.norm(x))
    # The variance of an unbiased compressor may grow with the size.
    of_sample = compressor.variance(size)
    of_all = compressor.variance(count)
    return error * math.sqrt(of_all / of_sample) if of_all and of_sample else error
