"""Which compressors keep a method on a window sound.

All methods conserve their sum with any compressor, because the sender keeps what compression drops.
Whether they converge depends on the relative error ‖C(v) - v‖ / ‖v‖. It is measured on a Gaussian
vector, since the worst-case bounds of most compressors are far from their typical error.
"""

from __future__ import annotations

import functools
import math
from typing import NamedTuple

import numpy as np

from dectool.communicator import Window
from dectool.communicator.arrays._arrays import Leaf
from dectool.compression import Compressor
from dectool.errors import ArgumentError

_SAMPLE = 1 << 16
"""Maximum number of elements on which the error is measured."""


class ErrorLimit(NamedTuple):
    """The relative error that a method tolerates, with the reason and the fix for a larger one."""

    error: float
    advice: str

    def check(self, who: str, window: Window) -> None:
        """Raise an ``ArgumentError`` if a window's compressor is too coarse for its messages."""
        compressor = window._codec
        count = max((buffer.size for buffer in window._store.own.buffers), default=0)
        if compressor is None or not count:
            return
        error = _measure_error(compressor, count)
        if error >= self.error:
            raise ArgumentError(
                f"{who}: compressor={compressor.name!r} has a relative error of {error:.0%} on "
                f"{count} elements, and the limit is {self.error:.0%}: {self.advice}"
            )


FOR_MODELS = ErrorLimit(
    0.1,
    "the method sends whole models, so the ranks would stay that far apart; use 'minmax8' or "
    "'cast:bfloat16', or a method that sends differences, such as ADPSGD",
)
FOR_DIFFERENCES = ErrorLimit(
    1.0,
    "each message would add more error than it removes; use a contractive compressor, such as "
    "'minmax8', 'sign' or 'topk:0.01'",
)


@functools.lru_cache(maxsize=8)  # simulated ranks share it
def _measure_error(compressor: Compressor, count: int) -> float:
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
