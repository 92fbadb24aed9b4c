"""Hooks that do not keep an optimizer, and through it a model, alive."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from types import MethodType
from typing import Any, cast, final

import torch


def bind_weakly(method: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that calls a bound method for as long as its object exists.

    The garbage collector cannot see reference cycles through tensor hooks or suspended greenlets.
    """
    bound = cast(MethodType, method)
    # Several times faster than weakref.WeakMethod, and hooks call it for every gradient.
    reference = weakref.ref(bound.__self__)
    function = bound.__func__

    def call(*args: Any) -> Any:
        alive = reference()
        return None if alive is None else function(alive, *args)

    return call


@final
class ModuleHook:
    """A hook of a module; copies and pickles of the module get one that does nothing.

    Args:
        call: What to call with the hook's arguments, usually a result of :func:`bind_weakly`.
        optional: Whether ``torch.compile`` leaves the call out instead of breaking its graph.

    Attributes:
        keeps: An object that must live as long as the module.
    """

    keeps: Any = None

    def __init__(self, call: Callable[..., None], *, optional: bool = False) -> None:
        self._call = call
        self._optional = optional

    def __call__(self, *args: Any) -> None:
        if not (self._optional and torch.compiler.is_compiling()):
            self._call(*args)

    def __reduce__(self) -> Any:
        # This takes any arguments, returns None, and unpickles without dectool.
        return getattr, ((), "__init__")
