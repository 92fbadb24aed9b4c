"""Makes meta tensors take the path of CUDA tensors: autocast, fused attention and fused dropout.

PyTorch has no autocast for the meta device, and computes attention there by its definition. This
module imports PyTorch: import it lazily from modules that work without.
"""

from __future__ import annotations

import functools
import math
import types
from typing import Any, final

import torch
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from dectool._training._torch_compat import FUSED_ATTENTION
from dectool._training.cost._meter import Meter, attention

_PRODUCTS = """linear matmul __matmul__ __rmatmul__ mm bmm mv addmm addbmm baddbmm addmv einsum
prelu conv1d conv2d conv3d conv_transpose1d conv_transpose2d conv_transpose3d lstm_cell gru_cell
scaled_dot_product_attention lstm gru rnn_tanh rnn_relu"""
_SENSITIVE = """softmax log_softmax layer_norm group_norm cross_entropy nll_loss mse_loss l1_loss
kl_div smooth_l1_loss binary_cross_entropy_with_logits cosine_similarity normalize norm softplus exp
log log1p pow __pow__ rsqrt reciprocal sum prod cumsum cumprod"""
_TO_HALF, _TO_SINGLE = frozenset(_PRODUCTS.split()), frozenset(_SENSITIVE.split())
"""Functions whose inputs CUDA's autocast converts; see "Autocast Op Reference" of torch.amp."""


@final
class CudaRules(TorchFunctionMode):
    """A function mode for a model on the meta device.

    Args:
        meter: Receives the work of fused attention.
        half: The dtype of autocast, or ``None`` for none.
        fused_attention: Whether attention is one kernel, or writes its matrix of scores.
    """

    def __init__(self, meter: Meter, half: torch.dtype | None, *, fused_attention: bool) -> None:
        super().__init__()
        self._meter, self._half, self._fused_attention = meter, half, fused_attention

    def __torch_function__(
        self, func: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        name, kwargs = getattr(func, "__name__", ""), kwargs or {}
        if func in (functional.multi_head_attention_forward, torch.autograd.backward):
            with self:
                return _transparent(func)(*args, **kwargs)
        if self._half is not None and (name in _TO_HALF or name in _TO_SINGLE):
            dtype = self._half if name in _TO_HALF else torch.float32
            args = _convert(args, dtype)
            kwargs = {key: _convert(one, dtype) for key, one in kwargs.items()}
        if name == "scaled_dot_product_attention":
            names = ("query", "key", "value", "attn_mask", "dropout_p", "is_causal")
            given = dict(zip(names, args, strict=False)) | kwargs
            q, k, v = (given[key] for key in names[:3])
            if not self._fused_attention:
                with self:
                    return _attend_unfused(q, k, v, given.get("dropout_p", 0.0))
            return _Attention.apply(q, k, v, bool(given.get("is_causal")), self._meter)
        if func is functional.dropout and kwargs.get("training") and 0 < kwargs.get("p", 0) < 1:
            return torch.native_dropout(args[0], kwargs["p"], True)[0]
        return func(*args, **kwargs)


def _attend_unfused(q: Any, k: Any, v: Any, dropout: float) -> Any:
    """Compute attention with the operators that models wrote out before there were kernels."""
    if q.dim() > 2 and (groups := q.shape[-3] // k.shape[-3]) > 1:
        k, v = (x.repeat_interleave(groups, -3) for x in (k, v))
    scores = q @ k.mT / math.sqrt(q.shape[-1]) + q.new_empty(k.shape[-2])  # the mask
    return functional.dropout(scores.softmax(-1), dropout) @ v


def _convert(value: Any, dtype: torch.dtype) -> Any:
    if isinstance(value, torch.Tensor):
        eligible = value.is_floating_point() and value.dtype != torch.float64
        return value.to(dtype) if eligible else value
    if type(value) in (list, tuple):
        return type(value)(_convert(one, dtype) for one in value)
    return value


@functools.cache
def _transparent(func: Any) -> Any:
    """Return a function of PyTorch that a mode does not intercept, so it sees the calls inside."""
    names = {**func.__globals__, "has_torch_function": lambda tensors: False}
    copy = types.FunctionType(func.__code__, names, func.__name__, func.__defaults__)
    copy.__kwdefaults__ = func.__kwdefaults__
    return copy


class _Attention(torch.autograd.Function):
    """Attention without values, which saves for the backward pass what FlashAttention saves."""

    @staticmethod
    def forward(ctx: Any, q: Any, k: Any, v: Any, causal: bool, meter: Meter) -> Any:
        # An operator, so that selective checkpointing can keep its result.
        heads = (x if x.dim() == 4 else x.reshape(-1, 1, *x.shape[-2:]) for x in (q, k, v))
        out = FUSED_ATTENTION(*heads, None, False, is_causal=causal)[0]
        out = out if q.dim() == 4 else out.reshape(*q.shape[:-1], -1)
        ctx.save_for_backward(q, k, v, out)
        ctx.causal, ctx.meter = causal, meter
        return out

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> Any:
        q, k, v, _ = ctx.saved_tensors
        ctx.meter.record(attention(q, k, v, causal=ctx.causal, backward=True))
        return *map(torch.empty_like, (q, k, v)), None, None
