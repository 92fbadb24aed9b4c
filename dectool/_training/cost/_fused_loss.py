"""Makes a model's cross entropy cost what a fused or chunked implementation does.

Whatever lies between the last linear layer and the loss, such as a conversion or a soft cap, counts
as part of the fused kernel.

This module imports PyTorch: import it lazily from modules that work without.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, NamedTuple, final

import torch
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from dectool._gpu_work import PRODUCT, Operator
from dectool._training.cost._live_memory import LiveMemory, Mark

_Record = Callable[[Operator], None]


class _Head(NamedTuple):
    """A call of a linear layer, its result's dtype, and the operators and memory before it."""

    x: torch.Tensor
    weight: torch.Tensor
    bias: torch.Tensor | None
    dtype: torch.dtype
    operators: int
    memory: Mark


@final
class FusedLoss(TorchFunctionMode):
    """A function mode that replaces the cross entropy of a linear layer's result.

    A layer is known to be the head only when its result reaches the loss. Its work and what
    followed it, such as the conversion to float32, are then taken back, and done anew. The values
    of the loss and the gradients are meaningless.

    Args:
        kind: "softmax" for a kernel that reads the logits in their own dtype, or "linear" for one
            that also computes them, in chunks of rows.
        operators: The operators that were recorded so far.
        memory: Their memory.

    Attributes:
        is_used: Whether a loss was replaced.
    """

    def __init__(self, kind: str, operators: list[Operator], memory: LiveMemory) -> None:
        super().__init__()
        self.is_used = False
        self._kind = kind
        self._operators = operators
        self._memory = memory
        self._heads: dict[int, _Head] = {}  # the latest layer with each number of outputs

    def __torch_function__(
        self, func: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        if func is functional.linear:
            given = dict(zip(("input", "weight", "bias"), args, strict=False)) | kwargs
            before = len(self._operators), self._memory.mark()
            out = func(*args, **kwargs)
            layer = given["input"], given["weight"], given.get("bias")
            self._heads[len(given["weight"])] = _Head(*layer, out.dtype, *before)
            return out
        if func is functional.cross_entropy and args[0].dim() > 1:
            logits = args[0]
            if (head := self._heads.get(logits.shape[1])) is not None:
                self._heads.clear()
                is_reduced = kwargs.get("reduction") != "none"
                return self._fuse(head, () if is_reduced else (len(logits), *logits.shape[2:]))
        if func is torch.autograd.backward:
            self._heads.clear()
        return func(*args, **kwargs)

    def _fuse(self, head: _Head, shape: tuple[int, ...]) -> Any:
        self.is_used = True
        # Products after the head's own belong to other heads.
        later = [work for work in self._operators[head.operators :] if work.kind == PRODUCT][1:]
        self._operators[head.operators :] = later
        self._memory.rewind(head.memory)
        record = self._operators.append
        if self._kind == "softmax":
            logits = functional.linear(head.x, head.weight, head.bias)
            return _Softmax.apply(logits, shape, record)
        x = head.x.to(head.dtype).flatten(0, -2)
        return _Chunked.apply(x, head.weight.to(head.dtype), head.bias, shape, record)


class _Softmax(torch.autograd.Function):
    """One kernel per pass; it keeps the logits, and writes their gradient in the same dtype."""

    @staticmethod
    def forward(ctx: Any, logits: Any, shape: tuple[int, ...], record: _Record) -> Any:
        ctx.save_for_backward(logits)
        ctx.record = record
        record(Operator(logits.nbytes))
        return logits.new_empty(shape, dtype=torch.float32)

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> Any:
        (logits,) = ctx.saved_tensors
        ctx.record(Operator(2 * logits.nbytes))
        return torch.empty_like(logits), None, None


class _Chunked(torch.autograd.Function):
    """Computes the logits and all gradients chunk by chunk, within the forward pass.

    The logits of a chunk are about as large as the layer's input. That is the rule "aspect_ratio"
    of ``torch.nn.LinearCrossEntropyOptions``.
    """

    @staticmethod
    def forward(
        ctx: Any, x: Any, weight: Any, bias: Any, shape: tuple[int, ...], record: _Record
    ) -> Any:
        classes, width = weight.shape
        least = math.ceil(len(x) / math.ceil(classes / width))
        ctx.gradients = [
            torch.zeros_like(tensor) if is_needed else None
            for tensor, is_needed in zip((x, weight, bias), ctx.needs_input_grad, strict=False)
        ]
        of_x, of_weight, _ = ctx.gradients
        for chunk in x.split(1 << (least - 1).bit_length()):
            logits = chunk @ weight.T
            record(Operator(3 * logits.nbytes))  # two reads, and their gradient in their place
            if of_x is not None:
                torch.mm(logits, weight, out=of_x[: len(chunk)])
            if of_weight is not None:
                torch.addmm(of_weight, logits.T, chunk, out=of_weight)
            del logits
        return x.new_empty(shape, dtype=torch.float32)

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> Any:
        # The context must not keep them: autograd copies a gradient that has another owner.
        computed = vars(ctx).pop("gradients")
        return *(None if tensor is None else tensor.mul_(1.0) for tensor in computed), None, None
