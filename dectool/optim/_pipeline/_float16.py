"""Gradients that travel in float16, which holds them only at a suitable loss scale."""

from __future__ import annotations

from dectool.algorithms import State
from dectool.communicator.arrays._buckets import Buckets
from dectool.compression import Cast, Compose


def is_float16(compressor: object) -> bool:
    """Return whether a compressor sends values in float16, all or those that it has selected."""
    if isinstance(compressor, Compose):
        return is_float16(compressor.second)
    return isinstance(compressor, Cast) and compressor.dtype == "float16"


def sends_float16_gradients(strategy: object) -> bool:
    """Return whether a strategy, or the one between its nodes, sends gradients in float16."""
    if (between := getattr(strategy, "between", None)) is not None:
        return sends_float16_gradients(between)
    sends_gradients = getattr(strategy, "only_averages_gradients", False)
    return sends_gradients and is_float16(getattr(strategy, "compressor", None))


def scale_errors(s: State, factor: float) -> None:
    """Multiply the error feedback in a state, or in the states that it holds, in place."""
    for name, value in s.items():
        if isinstance(value, State):
            scale_errors(value, factor)
        elif name == "error" and isinstance(value, Buckets):
            for flat in value.flats:
                flat.mul_(factor)
        elif name == "mean_error":
            for block in value:
                if block is not None:
                    block.mul_(factor)
