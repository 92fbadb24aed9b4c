"""Follows gradients through the operations of a script, to tell them from metrics.

A tensor *holds* the gradients of some parameters if it is their ``grad``, shares memory with one
that holds them, or was computed from such a tensor without losing elements. So a flat bucket or
a cast holds gradients, and their norm does not. Memory is followed, since views share it.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any, final

import torch
from torch.overrides import TorchFunctionMode

from dectool._training import _torch_compat

_GET_GRADIENT = torch.Tensor.grad.__get__  # type: ignore[union-attr]
_NOTHING: frozenset[int] = frozenset()


@final
class GradientTracker(TorchFunctionMode):
    """Watches the calls of PyTorch between :meth:`start` and :meth:`stop`."""

    def __init__(self) -> None:
        super().__init__()
        self._held = weakref.WeakKeyDictionary[torch.UntypedStorage, set[int]]()

    def start(self) -> bool:
        """Watch this thread and the backward passes that it runs; return whether that is new."""
        return _torch_compat.place_function_mode(self, active=True)

    def stop(self) -> None:
        """Stop watching, and keep what is known."""
        _torch_compat.place_function_mode(self, active=False)

    def forget(self) -> None:
        """Drop what is known; a buffer may be used for something else in the next step."""
        self._held.clear()

    def find_held(self, tensors: Iterable[torch.Tensor]) -> set[int]:
        """Return the ids of the parameters whose gradients some tensors hold."""
        return set[int]().union(*map(self._look_up, tensors))

    def _look_up(self, tensor: torch.Tensor) -> set[int] | frozenset[int]:
        storage = _find_storage(tensor)
        return _NOTHING if storage is None else self._held.get(storage, _NOTHING)

    def _add(self, tensor: torch.Tensor, parameters: Iterable[int]) -> None:
        """Record that a tensor's storage holds the gradients of the parameters with these ids.

        Only floating-point tensors can, which excludes masks and indices computed from gradients.
        """
        if tensor.is_floating_point() and (storage := _find_storage(tensor)) is not None:
            held = self._held.setdefault(storage, set())
            # After an in-place operation or a view, `parameters` is this storage's own set.
            if held is not parameters:
                held.update(parameters)

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        """Run a call of PyTorch, and note whether its result holds gradients.

        Tracking starts where the script reads ``parameter.grad``, and continues from there through
        the results of later calls.
        """
        result = func(*args, **(kwargs or {}))
        if torch.compiler.is_compiling():
            return result
        if func == _GET_GRADIENT:
            if result is not None:
                self._add(result, (id(args[0]),))
        elif self._held:
            self._follow(getattr(func, "__name__", ""), [*args, *(kwargs or {}).values()], result)
        return result

    def _follow(self, name: str, args: list[Any], result: Any) -> None:
        """Mark the outputs of the operation ``name`` as holding the gradients that its inputs hold.

        Norms, and outputs with fewer elements than the input, are statistics and are not marked.
        """
        if name.startswith("_foreach"):  # each position of the lists is an operation of its own
            lists = [value for value in args if isinstance(value, list | tuple)]
            # A trailing underscore means in place, on the first list.
            outputs = lists[0] if name.endswith("_") else result
            for output, *inputs in zip(outputs, *lists, strict=False):
                self._follow(name.removeprefix("_foreach"), inputs, output)
            return
        # An assignment to an index returns nothing, and writes to its first argument.
        outputs = _list_tensors([args[0] if name == "__setitem__" else result])
        if not outputs or "norm" in name:
            return
        for source in _list_tensors(args):
            # `held` has the ids of the parameters whose gradients this input contains.
            if held := self._look_up(source):
                for output in outputs:
                    # The second test catches the reduction of a one-element gradient to a scalar.
                    if output.numel() >= source.numel() and output.ndim >= min(source.ndim, 1):
                        self._add(output, held)


def _list_tensors(values: Iterable[Any]) -> list[torch.Tensor]:
    items = (x for value in values for x in (value if isinstance(value, list | tuple) else [value]))
    return [item for item in items if isinstance(item, torch.Tensor)]


def _find_storage(tensor: torch.Tensor) -> torch.UntypedStorage | None:
    """Return the memory of a tensor's values, unless a transform or a subclass hides it."""
    try:
        return (tensor._values() if tensor.is_sparse else tensor).untyped_storage()
    except RuntimeError, NotImplementedError:
        return None
