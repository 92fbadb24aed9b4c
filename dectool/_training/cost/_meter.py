"""Records the operators that PyTorch runs, with the work that a GPU would do for each.

An operator reads its inputs and writes its outputs once, unless a table here says otherwise. This
module imports PyTorch: import it lazily from modules that work without.
"""

from __future__ import annotations

import functools
import math
import re
from collections.abc import Callable, Sequence
from typing import Any, final

import torch
from torch.utils.flop_counter import flop_registry

from dectool._gpu_work import ATTENTION, CONVOLUTION, DEPTHWISE, OTHER, PRODUCT, Operator
from dectool._training._tensors import find_tensors
from dectool._training._torch_compat import allows_tf32
from dectool._training.cost._live_memory import LiveMemory
from dectool._training.cost._widening import call_widened, should_widen
from dectool._utils._torch_compat import TO_COPY, DispatchMode, mutates, name_arguments

_FREE = {
    "detach",
    "lift_fresh",
    "_unsafe_view",
    "_local_scalar_dense",
    "set_",
    "resize_",
    "record_stream",
    "is_pinned",
    "_pin_memory",
}
_FILLS = ("zeros", "ones", "full", "rand", "new_", "fill_", "zero_", "copy_", "bernoulli_")
"""Beginnings of the names of operators that do not read their first argument."""

_LOOKUPS = {"embedding", "index", "index_select", "gather", "take", "nll_loss_forward"}
"""Operators that read only as much of their first argument as they return."""

_SECOND_PASS = {
    "native_batch_norm": 1,
    "cudnn_batch_norm": 1,
    "native_group_norm": 1,
    "native_batch_norm_backward": 2,
    "cudnn_batch_norm_backward": 2,
    "native_group_norm_backward": 2,
    "native_layer_norm_backward": 2,
}
"""Operators that reduce before they apply, by the number of arguments that they read twice."""

_STORED = re.compile("empty|log_softmax|nll_loss")
"""Operators whose results take memory even in a compiled model, which often excludes its loss."""

_MOST_SHAPES = 1 << 14
_PLAIN = (int, float, str, torch.dtype, torch.device, torch.memory_format, torch.layout)


@final
class Meter(DispatchMode):
    """A dispatch mode that reports the work of each operator, counted once per input shape.

    Args:
        record: Called with the work of each operator that launches a kernel.
        memory: Tracks the memory that the operators allocate.

    Attributes:
        half: If set, the dtype that float32 tensors are counted in, as under autocast.
        paused: Whether operators are ignored.
        has_widened: Whether the CPU has computed a half-precision product in float32.
        tf32: Whether float32 matrix products count as TF32; ``None`` follows PyTorch's settings.
    """

    def __init__(
        self, record: Callable[[Operator], None], memory: LiveMemory | None = None
    ) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.record = record
        self.half: torch.dtype | None = None
        self.paused = self.has_widened = False
        self.tf32: bool | None = None
        self._memory = memory
        self._known: dict[Any, tuple[Operator, Any]] = {}

    def __torch_dispatch__(
        self, op: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        if self.paused or _is_free(op) or _is_upload(op, args, kwargs):
            return op(*args, **kwargs)
        if any(kind.__name__ == "DTensor" for kind in types):
            return NotImplemented  # it comes back as operators on the local shards
        if torch.is_inference_mode_enabled():  # composite operators then arrive whole
            with self:
                if (parts := op.decompose(*args, **kwargs)) is not NotImplemented:
                    return parts
        key = op, self.half, _signature(args), tuple(kwargs), _signature(tuple(kwargs.values()))
        work, blueprint = self._known.get(key, (None, None))
        if blueprint is not None:  # most operators infer meta shapes in Python, far more slowly
            out = _rebuilt(blueprint, args)
        elif should_widen(op, args):
            out, self.has_widened = call_widened(op, args, kwargs), True
        else:
            out = _call(op, args, kwargs)
        if work is None:
            if len(self._known) > _MOST_SHAPES:
                self._known.clear()
            work = (
                Operator(0) if "empty" in op.__name__ else _work(op, args, kwargs, out, self.half)
            )
            self._known[key] = work, _blueprint(op, args, out)
        if self._memory is not None and not mutates(op):
            fusible = work.kind == OTHER and not _STORED.search(op.__name__)
            self._memory.track(find_tensors(args), find_tensors(out), fusible=fusible)
        if work.nbytes:
            self.record(work._replace(dtype="tf32") if self._uses_tf32(work) else work)
        return out

    def _uses_tf32(self, work: Operator) -> bool:
        if work.dtype != "float32" or work.kind not in (PRODUCT, CONVOLUTION):
            return False
        if work.kind == PRODUCT and self.tf32 is not None:
            return self.tf32
        return allows_tf32(convolution=work.kind == CONVOLUTION)


def attention(
    q: torch.Tensor, k: torch.Tensor, v: torch.Tensor, *, causal: bool, backward: bool
) -> Operator:
    """Return the work of fused attention, which never writes the matrix of scores.

    Its backward pass has five matrix products in place of two, as it recomputes the scores.
    """
    rows = math.prod(q.shape[:-1])
    flops = 2.0 * rows * k.shape[-2] * (q.shape[-1] + v.shape[-1]) * (0.5 if causal else 1.0)
    nbytes = (q.numel() + k.numel() + v.numel() + rows * v.shape[-1]) * q.element_size()
    if backward:
        return Operator(2 * nbytes, 2.5 * flops, _name(q.dtype), 3, ATTENTION)
    return Operator(nbytes, flops, _name(q.dtype), 1, ATTENTION)


@functools.cache
def _is_free(op: Any) -> bool:
    other = "c10d" in op.namespace or op.namespace in ("profiler", "prim")
    return other or bool(op.is_view) or op.overloadpacket.__name__ in _FREE


def _is_upload(op: Any, args: Any, kwargs: dict[str, Any]) -> bool:
    """Return whether an operator only moves a tensor to a GPU, which is free on a virtual one."""
    if op is not TO_COPY or not args[0].is_cpu:
        return False
    is_cast = kwargs.get("dtype", args[0].dtype) != args[0].dtype
    return not is_cast and str(kwargs.get("device")).startswith("cuda")


def _call(op: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Run an operator; on meta tensors, PyTorch's ``grouped_mm`` accepts only bfloat16."""
    if op.overloadpacket.__name__ == "_grouped_mm" and args[0].is_meta:
        a, b, *rest = args
        return op(a.bfloat16(), b.bfloat16(), *rest, **kwargs).to(a.dtype)
    return op(*args, **kwargs)


def _signature(value: Any) -> Any:
    """Return the arguments of an operator without the values of its tensors."""
    if isinstance(value, torch.Tensor):
        if value.layout != torch.strided or value.is_nested:
            return value.numel()
        return value.shape, value.stride(), value.dtype, value.is_meta
    if isinstance(value, (list, tuple)):
        return tuple(map(_signature, value))
    return (type(value), value) if isinstance(value, _PLAIN) else None


def _blueprint(op: Any, args: Any, out: Any) -> Any:
    """Return how to make the results of an operator on meta tensors again, if that is simple."""
    results = out if type(out) is tuple else (out,)
    plain = (type(x) is torch.Tensor and x.is_meta and x.layout == torch.strided for x in results)
    if not (results and all(plain)) or torch.Tag.inplace_view in op.tags:
        return None
    if mutates(op):
        return "first" if out is args[0] else None
    shapes = [(x.shape, x.stride(), x.dtype) for x in results]
    return shapes if results is out else shapes[0]


def _rebuilt(blueprint: Any, args: Any) -> Any:
    if isinstance(blueprint, str):
        return args[0]
    if isinstance(blueprint, list):
        return tuple(_rebuilt(one, args) for one in blueprint)
    return torch.empty_strided(*blueprint[:2], dtype=blueprint[2], device="meta")


def _name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


def _work(op: Any, args: Any, kwargs: dict[str, Any], out: Any, half: Any) -> Operator:
    def size(x: torch.Tensor) -> int:
        if x.layout != torch.strided or x.is_nested:
            return 0
        distinct = math.prod(n for n, step in zip(x.shape, x.stride(), strict=True) if step)
        return distinct * (2 if half and x.dtype == torch.float32 else x.element_size())

    name = op.overloadpacket.__name__
    if "scaled_dot_product" in name and "attention" in name:
        backward = "backward" in name
        causal = bool(name_arguments(op, args, kwargs).get("is_causal"))
        q, k, v = args[backward : backward + 3]
        work = attention(q, k, v, causal=causal, backward=backward)
        narrowed = half and q.dtype == torch.float32
        return work._replace(nbytes=work.nbytes / 2, dtype=_name(half)) if narrowed else work
    inputs = find_tensors([*args, *(one for key, one in kwargs.items() if key != "out")])
    reads, written = list(map(size, inputs)), sum(map(size, find_tensors(out)))
    if out is None and args:  # _foreach_add_ and its like
        written = sum(map(size, find_tensors(args[0])))
    if reads and name.startswith(_FILLS):
        reads[0] = 0
    elif name in _LOOKUPS:
        reads[0] = min(reads[0], written)
    nbytes = sum(reads) + sum(reads[: _SECOND_PASS.get(name, 0)]) + written
    if not inputs:
        return Operator(nbytes)
    dtype = _name(half if half and inputs[0].dtype == torch.float32 else inputs[0].dtype)
    if name in ("convolution", "convolution_backward"):
        return _convolution(args, out, nbytes, dtype, backward=name != "convolution")
    if name == "_grouped_mm":
        flops = count_grouped_products(args[0].shape, args[1].shape)
    elif name.startswith("_cudnn_rnn") and "flatten" not in name:
        weights = sum(weight.numel() for weight in args[1] if weight.dim() == 2)
        products = 2 if "backward" in name else 1
        flops = 2 * products * math.prod(args[0].shape[:-1]) * weights
    elif count := flop_registry.get(op.overloadpacket):
        flops = count(*args, **kwargs, out_val=out)
    else:
        return Operator(nbytes, 0, dtype)
    return Operator(nbytes, flops, dtype, 1, PRODUCT)


def count_grouped_products(a: Sequence[int], b: Sequence[int], *_: Any, **__: Any) -> int:
    """Return the FLOPs of ``grouped_mm``, which runs a mixture of experts, from two shapes."""
    groups = a[0] if len(a) == len(b) == 3 else 1  # a matrix holds all groups along one axis
    return 2 * groups * a[-2] * a[-1] * b[-1]


def _convolution(args: Any, out: Any, nbytes: int, dtype: str, *, backward: bool) -> Operator:
    """Count by the weight's own shape; PyTorch's counter ignores groups in the backward pass."""
    if backward:
        (result, x, weight), transposed, products = args[:3], args[7], sum(args[10][:2])
        if products == 2:  # each of the two kernels reads the result's gradient
            nbytes += result.numel() * (2 if "16" in dtype else result.element_size())
    else:
        result, (x, weight), transposed, products = out, args[:2], args[6], 1
    flops = 2 * (x if transposed else result).numel() * math.prod(weight.shape[1:]) * products
    kind = CONVOLUTION
    if weight.shape[1] == 1:  # depthwise convolutions do not use tensor cores
        dtype, kind = "float64" if dtype == "float64" else "float32", DEPTHWISE
    return Operator(nbytes, flops, dtype, max(products, 1), kind)
