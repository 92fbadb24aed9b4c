"""The Python values that a model's pass can read, which a trace or a CUDA graph freezes."""

from __future__ import annotations

import builtins
import sys
import weakref
from collections.abc import Iterator
from types import ModuleType
from typing import Any, final

import numpy as np
import torch

from dectool._user_code._inputs import (
    CHECKSUM,
    Contents,
    Inputs,
    is_tensor_type,
    is_users_module,
    read_structure,
)
from dectool._user_code._walk import list_names
from dectool._utils._torch_compat import get_direct_buffers, version
from dectool.problems.torch._model import list_trained
from dectool.problems.torch._replica import uses_batch_statistics

_MOST_OBJECTS = 50_000
_SETTINGS = frozenset({bool, int, float, str, np.float32, np.float64, np.int64})
_LARGE = 1 << 20
"""Size of an array from which a call compares only a sample of it [byte]."""
_STATELESS = frozenset({
    "abc", "builtins", "collections", "contextlib", "copy", "dataclasses", "dectool", "einops",
    "enum", "functools", "inspect", "itertools", "math", "numbers", "numpy", "operator", "random",
    "re", "scipy", "timm", "torch", "torchvision", "transformers", "types", "typing",
    "typing_extensions", "warnings",
})  # fmt: skip
"""Libraries that give a pass no changing value, other than draws from generators."""
_LOOKUPS = frozenset({"environ", "getenv", "globals", "open"})
"""Names by which code reads values that no search finds."""


@final
class PassInputs:
    """A snapshot of the attributes, variables and tensors that a model and its loss can reach.

    It leaves out the values of trained parameters and of running statistics.

    Args:
        model: The model whose passes run.
        losses: The user's code besides the model.

    Attributes:
        shares_gpu_tensors: Whether one of them is on a GPU, and is no part of the model.
    """

    def __init__(self, model: torch.nn.Module, losses: Any) -> None:
        norms = filter(uses_batch_statistics, model.modules())
        statistics = [buffer for norm in norms for buffer in get_direct_buffers(norm).values()]
        skipped = {*map(id, list_trained(model)), *map(id, statistics)}

        def read(value: Any) -> Contents | None:
            return {} if id(value) in skipped else _read_value(value)

        self._roots = {"model": model, "loss": losses, "builtins": builtins}
        self._inputs = Inputs(self, self._roots, read, most=_MOST_OBJECTS, is_read=_has_settings)
        private = _list_private(model)
        self._shared = self._inputs.without(private)
        values = [value for value, _ in self._inputs.objects.values()]
        tensors = [value for value in values if is_tensor_type(type(value)) and value.is_cuda]
        self.shares_gpu_tensors = not private.issuperset(map(id, tensors))
        # A tensor whose memory is replaced twice could otherwise get its old address again.
        self._memory = [tensor.detach() for tensor in tensors if id(tensor) not in skipped]

    def has_changed(self) -> bool:
        """Return whether any of them has another value now."""
        return not self._inputs.is_current(self._roots, is_recent=True)

    def has_shared_change(self) -> bool:
        """Do :meth:`has_changed` quickly, for code that cannot reach this copy of the model."""
        return not self._shared.is_current(self._roots, is_recent=True)

    def name_hidden_state(self) -> str:
        """Name something that can change unnoticed, such as a clock or an iterator; or nothing."""
        if not self._inputs.is_complete:
            return f"more than {_MOST_OBJECTS:,} objects"
        for value, contents in self._inputs.objects.values():
            kind = type(value)
            if issubclass(kind, ModuleType):
                if not (is_users_module(value.__name__) or _is_stateless(value.__name__)):
                    return f"the module {value.__name__}"
            elif names := _LOOKUPS & list_names(value):
                return f"values through {min(names)}"
            elif hasattr(kind, "cache_info"):
                return "the results that a function has cached"
            elif issubclass(kind, np.ndarray) and value.nbytes >= _LARGE:
                return "a large NumPy array"
            elif issubclass(kind, Iterator) or not (contents or _is_transparent(kind, contents)):
                return f"an object of type {kind.__name__}"
        return ""


def _list_private(model: torch.nn.Module) -> set[int]:
    """Return the ids of a model's layers, and of their tables and tensors."""
    layers = [*model.modules()]
    tables = [one for layer in layers for one in vars(layer).values() if isinstance(one, dict)]
    return {*map(id, (*layers, *tables, *model.parameters(), *model.buffers()))}


def _has_settings(module: str | None) -> bool:
    """Return whether a module's variables may change; the user's own code may be installed."""
    if module is None or is_users_module(module):
        return True
    return not (_is_stateless(module) or module.partition(".")[0] in sys.stdlib_module_names)


def _is_stateless(module: str) -> bool:
    return module.partition(".")[0].lstrip("_") in _STATELESS


def _is_transparent(kind: type, contents: Contents | None) -> bool:
    return contents is not None or issubclass(kind, type) or _is_stateless(kind.__module__)


def _read_value(value: Any) -> Contents | None:
    """Return the contents of an object, or ``None`` to read it as `Inputs` does."""
    kind = type(value)
    if issubclass(kind, torch.nn.Module):  # most attributes are empty tables of hooks
        items = vars(value).items()
        attributes = {name: one for name, one in items if not isinstance(one, dict | set) or one}
        return attributes | {"__class__": kind}
    if issubclass(kind, torch.Tensor):
        return None if value.is_cpu else {CHECKSUM: hash((value.data_ptr(), version(value)))}
    if kind is weakref.ref:
        return {"referent": value()}
    if kind is ModuleType and (value is builtins or is_users_module(value.__name__)):
        # Code can read a setting there without naming it, as with getattr.
        return {name: one for name, one in vars(value).items() if type(one) in _SETTINGS}
    return read_structure(value) or None
