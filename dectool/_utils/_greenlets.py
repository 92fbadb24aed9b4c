"""The one place that creates greenlets, so that none can crash a stack trace.

A greenlet starts on top of its creator's C stack, and that memory is reused once the creator has
moved on. A library that calls ``backtrace()`` then walks past the greenlet's first frame into
foreign data, which ends in a segmentation fault. NumPy does so before it reuses a temporary of
256 KiB or more, and PyTorch for every C++ error.
"""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable
from typing import Any

import greenlet

from dectool._kernels._extension import native

_NUMPY_FRAMES = 10
"""Depth of NumPy's stack trace (``MAX_STACKSIZE`` in its ``temp_elide.c``)."""


def create_greenlet(run: Callable[..., Any], parent: Any = None) -> Any:
    """Return a greenlet for a function, whose C stack traces end inside the greenlet."""
    if hasattr(native, "call_as_root"):
        return greenlet.greenlet(lambda *args: native.call_as_root(run, args), parent)
    # Without the extension, pad the stack: each of these calls is at least one C frame.
    call: Any = operator.call
    padding = [call] * (_NUMPY_FRAMES + 2)
    return greenlet.greenlet(functools.partial(call, *padding, run), parent)
