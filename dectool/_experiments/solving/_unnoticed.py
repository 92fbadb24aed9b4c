"""Hides a run that the user has not asked for: its output, and what it changes."""

from __future__ import annotations

import copy
import io
import logging
import operator
import sys
import warnings
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout
from types import FunctionType
from typing import Any

import numpy as np

from dectool._experiments.solving._execute import _EXPLAINED
from dectool._utils._code import assigned_in
from dectool._utils._origin import is_builtin
from dectool.communicator._generators import seed_globals
from dectool.communicator._reach import find_reachable
from dectool.errors import UnsupportedOperation
from dectool.problems._differentiable import is_tensor

_LARGEST = 1 << 24
"""Size [byte] above which an array counts as constant data."""


@contextmanager
def hide_effects(code: Any) -> Iterator[None]:
    """Silence a block, and afterwards restore the generators and the data that ``code`` reaches.

    Raises:
        UnsupportedOperation: It reaches an iterator or a file, which cannot be restored.
    """
    with ExitStack() as stack:
        # A logger leads to all other loggers and their files; it is silenced instead.
        logs = {id(one) for one in find_reachable(logging.root.manager)}
        stack.callback(logging.disable, logging.root.manager.disable)
        logging.disable()
        for value in find_reachable(code):
            if id(value) not in logs and value is not sys.stdout:
                _save(value, stack)
        # The user's own run must still get the warnings that are given only once.
        explained = {kind: set(messages) for kind, messages in _EXPLAINED.items()}
        stack.callback(_EXPLAINED.update, explained)
        stack.callback(_EXPLAINED.clear)
        stack.enter_context(seed_globals(0, "pilot"))
        stack.enter_context(warnings.catch_warnings(action="ignore"))
        stack.enter_context(np.errstate(all="ignore"))
        stack.enter_context(redirect_stdout(io.StringIO()))
        yield


def _save(value: Any, stack: ExitStack) -> None:
    """Make ``stack`` restore one object when it closes."""
    if isinstance(value, Iterator):
        raise UnsupportedOperation(f"a {type(value).__name__} cannot be restored")
    if isinstance(value, dict | list | set | deque):
        stack.callback(_restore_items, value, copy.copy(value))
    elif isinstance(value, np.ndarray):
        if value.flags.writeable and value.nbytes <= _LARGEST:
            stack.callback(np.copyto, value, value.copy())
    elif isinstance(value, np.random.Generator):
        stack.callback(setattr, value.bit_generator, "state", value.bit_generator.state)
    elif isinstance(value, FunctionType):
        names, cells = assigned_in(value.__code__)
        variables = value.__globals__
        stack.callback(variables.update, {k: variables[k] for k in names if k in variables})
        for name, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
            if name in cells:
                stack.callback(setattr, cell, "cell_contents", cell.cell_contents)
    elif isinstance(value, type) and not is_builtin(value):
        stack.callback(_restore_attributes, value, dict(vars(value)))
    elif is_tensor(value) and value.is_contiguous() and value.nbytes <= _LARGEST:
        stack.callback(value.data.copy_, value.data.clone())


def _restore_items(value: Any, before: Any) -> None:
    pair = (value.values(), before.values()) if isinstance(value, dict) else (value, before)
    if len(value) != len(before) or any(map(operator.is_not, *pair)):
        value.clear()
        (value.extend if isinstance(value, list | deque) else value.update)(before)


def _restore_attributes(kind: type, before: dict[str, Any]) -> None:
    for name, value in before.items():
        if vars(kind).get(name) is not value:
            setattr(kind, name, value)
