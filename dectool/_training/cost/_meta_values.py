"""Gives values to the few meta tensors on which a model's control flow depends.

Hugging Face models, for example, read their attention mask and their positions to select a kernel.
This module imports PyTorch: import it lazily from modules that work without.
"""

from __future__ import annotations

import weakref
from contextlib import suppress
from typing import Any, final

import torch

from dectool._training._tensors import find_tensors
from dectool._training._torch_compat import without_dispatch_modes
from dectool._utils._torch_compat import DispatchMode, mutates

_LARGEST = 1 << 20
"""Most elements of a tensor whose values are computed."""

_READS = (torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape)
_CPU = torch.device("cpu")


@final
class MetaValues(DispatchMode):
    """A dispatch mode that repeats an operator on the CPU if it knows the values of all inputs.

    Enter it after any other mode, since those may not pass an operator on.

    Args:
        default: What ``item()`` returns for unknown values; ``None`` lets it raise.
    """

    def __init__(self, default: float | None = None) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._default = default
        # By storage, so that views and in-place operators need no rules of their own.
        self._bytes: weakref.WeakKeyDictionary[Any, torch.Tensor] = weakref.WeakKeyDictionary()

    def assign(self, meta: torch.Tensor, values: torch.Tensor) -> None:
        """Give a new meta tensor the values of a tensor of its shape, unless it is large."""
        storage = meta.untyped_storage()
        if storage.nbytes() <= _LARGEST * meta.element_size():
            self._bytes[storage] = torch.zeros(storage.nbytes(), dtype=torch.uint8, device=_CPU)
            self._to_cpu(meta).copy_(values)

    def _is_known(self, x: torch.Tensor) -> bool:
        return x.is_cpu or (x.layout == torch.strided and x.untyped_storage() in self._bytes)

    def _to_cpu(self, value: Any) -> Any:
        if isinstance(value, torch.Tensor) and value.is_meta:
            flat = self._bytes[value.untyped_storage()].view(value.dtype)
            return flat.as_strided(value.shape, value.stride(), value.storage_offset())
        if isinstance(value, (list, tuple)):
            return [self._to_cpu(one) for one in value]
        return _CPU if isinstance(value, torch.device) else value

    def _run_on_cpu(self, op: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        return op(*self._to_cpu(args), **{key: self._to_cpu(x) for key, x in kwargs.items()})

    def __torch_dispatch__(
        self, op: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        inputs = find_tensors([*args, *kwargs.values()])
        if op.is_view or "empty" in op.__name__:
            return op(*args, **kwargs)
        if not all(map(self._is_known, inputs)):
            if self._default is not None and torch.Tag.data_dependent_output in op.tags:
                return self._default
            for x in inputs if mutates(op) else ():
                if x.is_meta and x.layout == torch.strided:
                    self._bytes.pop(x.untyped_storage(), None)
            return op(*args, **kwargs)
        on_meta = any(x.is_meta for x in inputs)
        if on_meta and any(tag in op.tags for tag in _READS):
            with without_dispatch_modes():
                return self._to_meta(self._run_on_cpu(op, args, kwargs))
        out = op(*args, **kwargs)
        results = find_tensors(out)
        if results and all(x.is_meta and x.numel() <= _LARGEST for x in results):
            # The CPU lacks some kernels; the results then stay unknown.
            with without_dispatch_modes(), suppress(RuntimeError):
                values = find_tensors(self._run_on_cpu(op, args, kwargs))
                for x, value in () if mutates(op) else zip(results, values, strict=True):
                    self.assign(x, value)
        return out

    def _to_meta(self, value: Any) -> Any:
        if isinstance(value, tuple):
            return tuple(map(self._to_meta, value))
        if not isinstance(value, torch.Tensor):
            return value
        self.assign(meta := torch.empty_like(value, device="meta"), value)
        return meta
