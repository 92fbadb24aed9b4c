"""The environment variables and settings of NumPy and PyTorch that go with a job."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import Any, NamedTuple

import numpy as np

from dectool._seeds._process_seeds import when_imported
from dectool._user_code._environment import is_setting

_FUNCTIONS = ("default_dtype", "deterministic_debug_mode", "float32_matmul_precision")
"""PyTorch has a ``get_`` and a ``set_`` function for each."""
_FLAGS = (
    "cudnn.enabled", "cudnn.benchmark", "cudnn.deterministic", "cudnn.allow_tf32",
    "mkldnn.enabled", "mkldnn.deterministic",
    "cuda.matmul.allow_bf16_reduced_precision_reduction",
    "cuda.matmul.allow_fp16_reduced_precision_reduction", "cuda.matmul.allow_fp16_accumulation",
    # A precision also sets the more specific ones, so these come last.
    "fp32_precision", "cudnn.fp32_precision", "mkldnn.fp32_precision",
    "cuda.matmul.fp32_precision", "cudnn.conv.fp32_precision", "cudnn.rnn.fp32_precision",
    "mkldnn.matmul.fp32_precision", "mkldnn.conv.fp32_precision", "mkldnn.rnn.fp32_precision",
)  # fmt: skip
"""The attributes of ``torch.backends``."""

_latest: dict[str, dict[str, Any]] = {}
"""The settings that came with the latest job; before that, those of this process."""


class GlobalSettings(NamedTuple):
    """NumPy's error state, and PyTorch's settings by name, as text if they are dtypes."""

    errors: dict[str, Any]
    torch: dict[str, Any]

    def apply(self) -> when_imported:
        """Make the changes that the caller has made since its latest job; return the pending part.

        What an earlier program has set otherwise stays, since it may have imported a module that
        sets it. PyTorch gets its settings once it is imported.
        """
        if self.errors != _latest.setdefault("errors", _read_errors()):
            np.seterrcall(self.errors["call"])
            np.seterr(**self.errors["modes"])
            _latest["errors"] = self.errors
        return when_imported("torch", self._apply_to_torch)

    def _apply_to_torch(self, torch: Any) -> None:
        latest = _latest.setdefault("torch", _read_torch(torch))
        for name, getter, setter in _list_accessors(torch):
            if (value := self.torch.get(name)) not in (None, latest[name], _read(getter)):
                setter(getattr(torch, value.split(".")[1]) if name == "default_dtype" else value)
        latest.update(self.torch)


def read_global_settings() -> GlobalSettings:
    """Return the settings of this process."""
    torch = sys.modules.get("torch")
    return GlobalSettings(_read_errors(), _read_torch(torch) if torch else {})


def read_environment(fixed: Container[str] = ()) -> dict[str, str]:
    """Return the environment variables that a running process can take over, except ``fixed``."""
    return {name: os.environ[name] for name in os.environ if is_setting(name) and name not in fixed}


def change_environment(old: Mapping[str, str], new: Mapping[str, str]) -> None:
    """Repeat the changes between two environments of the script in that of this process."""
    for name in old.keys() - new.keys():
        os.environ.pop(name, None)
    os.environ.update(new.items() - old.items())


def _read_errors() -> dict[str, Any]:
    return {"modes": np.geterr(), "call": np.geterrcall()}


def _list_accessors(torch: Any) -> Iterator[tuple[str, Callable[[], Any], Callable[[Any], Any]]]:
    """Yield the name of each setting, and the functions that read and write it."""
    for name in _FUNCTIONS:
        yield name, getattr(torch, f"get_{name}"), getattr(torch, f"set_{name}")
    for name in _FLAGS:
        path, _, last = f"backends.{name}".rpartition(".")
        owner = attrgetter(path)(torch)
        yield name, partial(getattr, owner, last), partial(setattr, owner, last)


def _read(getter: Callable[[], Any]) -> Any:
    # PyTorch refuses to read an older flag for TF32 once a newer one has been set.
    with suppress(AttributeError, RuntimeError):
        value = getter()
        return value if isinstance(value, int) else str(value)
    return None


def _read_torch(torch: Any) -> dict[str, Any]:
    return {name: _read(getter) for name, getter, _ in _list_accessors(torch)}
