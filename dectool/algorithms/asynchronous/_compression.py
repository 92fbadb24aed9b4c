"""Which compressors keep a method on a window sound.

All methods conserve their sum with any compressor, because the sender keeps what compression drops.
Whether they converge depends on the relative error ‖C(v) - v‖ / ‖v‖. It is measured on a Gaussian
vector, since the worst-case bounds of most compressors are far from their typical error.
"""

from __future__ import annotations

from typing import NamedTuple

from dectool.communicator import Window
from dectool.compression._relative_error import measure_error
from dectool.errors import ArgumentError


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
        error = measure_error(compressor, count)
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
