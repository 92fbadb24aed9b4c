"""Computes half-precision products in float32, on CPUs that would emulate them far more slowly.

Like a GPU, this accumulates in float32 and rounds the result once. This module imports PyTorch:
import it lazily from modules that work without.
"""

from __future__ import annotations

import functools
from typing import Any

import torch

from dectool._training._torch_compat import has_native_products

_ATTENTION = "_scaled_dot_product_flash_attention_for_cpu"
_OPERATORS = {
    "mm",
    "addmm",
    "bmm",
    "baddbmm",
    "convolution",
    "convolution_backward",
    _ATTENTION,
    f"{_ATTENTION}_backward",
}


@functools.cache
def _is_slow(op: Any, dtype: torch.dtype) -> bool:
    name, _, overload = op.__name__.partition(".")
    is_half = dtype in (torch.float16, torch.bfloat16)
    return (
        name in _OPERATORS and overload == "default" and is_half and not has_native_products(dtype)
    )


def should_widen(op: Any, args: Any) -> bool:
    """Return whether an operator is a product of half-precision tensors that the CPU is slow at."""
    if not (args and isinstance(args[0], torch.Tensor) and _is_slow(op, args[0].dtype)):
        return False
    # Operands of different types must raise, as they do on a GPU.
    operands = [x for x in args[:3] if isinstance(x, torch.Tensor)]
    return all(x.is_cpu and x.dtype == args[0].dtype for x in operands)


def call_widened(op: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Run such an operator in float32, and return its results in their own dtype."""
    dtype = args[0].dtype

    def widen(x: Any) -> Any:
        return x.float() if isinstance(x, torch.Tensor) and x.dtype == dtype else x

    out = op(*map(widen, args), **{name: widen(x) for name, x in kwargs.items()})
    if isinstance(out, torch.Tensor):
        return out.to(dtype)
    if op.overloadpacket.__name__ == _ATTENTION:  # its log-sum-exp is float32 in any case
        return out[0].to(dtype), out[1]
    return tuple(None if x is None else x.to(dtype) for x in out)
