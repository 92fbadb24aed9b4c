"""Which calls of a communicator autograd must follow. This module does not import PyTorch."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from typing import Any, cast, final
from weakref import WeakKeyDictionary

import numpy as np

from dectool._utils._scopes import set_attribute
from dectool._utils._types import DICTS, T
from dectool.communicator.compressed._coded import is_payload
from dectool.errors import UnsupportedOperation

_COMPRESSED: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()
"""The value that each payload was made of, if that requires grad."""


def list_tracked(values: Iterable[Any]) -> list[Any]:
    """Return the tensors in containers and payloads that require grad; none in no-grad mode."""
    torch = sys.modules.get("torch")
    tracked: list[Any] = []
    for x in values if torch is not None and torch.is_grad_enabled() else ():
        if x is None or type(x) is np.ndarray:
            continue
        if isinstance(x, (list, tuple, *DICTS)):
            tracked += list_tracked(x.values() if isinstance(x, DICTS) else x)
        elif isinstance(x, torch.Tensor):  # type: ignore[union-attr]
            tracked += [x] if x.requires_grad else []
        elif _COMPRESSED and is_payload(x):
            tracked += _COMPRESSED.get(x, [])
    return tracked


def note_compressed(x: Any, payload: Any) -> None:
    """Remember the tensors behind a payload, so that a backward pass cannot bypass them."""
    if type(x) is not np.ndarray and (tensors := list_tracked([x])):
        _COMPRESSED[payload] = tensors


@final
class Scope:
    """Whether a rank is inside ``comm.differentiable()``; its groups share this object."""

    is_open = False

    def set(self, *, is_open: bool) -> AbstractContextManager[None]:
        """Return a block that is inside or outside."""
        return set_attribute(self, "is_open", is_open)

    def follows(self, *arguments: Any) -> bool:
        """Return whether a call must go through :func:`record`.

        Inside the block all calls do, so that ranks number them alike if one passes a constant.
        """
        return self.is_open or bool(list_tracked(arguments))

    def require_data(self, x: Any, operation: str) -> None:
        """Raise inside the block if ``x`` requires grad, for an operation that carries data."""
        if self.is_open and list_tracked([x]):
            raise UnsupportedOperation(
                f"{operation} got a tensor that requires grad inside comm.differentiable(), but no "
                "gradient can flow back through it; pass x.detach(), or use a blocking neighbor "
                "operation or collective"
            )


def record(operation: Callable[..., T], arguments: dict[str, Any]) -> T:
    """Return the result of a method of ``Communicator``, connected to autograd's graph.

    Args:
        operation: The unbound method.
        arguments: Its ``locals()`` on entry.
    """
    from dectool.communicator.derivatives import _record

    return cast("T", _record.record(operation, dict(arguments)))
