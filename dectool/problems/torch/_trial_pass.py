"""What a pass does that its CUDA graph could not repeat, found without disturbing other threads.

PyTorch's own check for waits, ``set_sync_debug_mode``, would raise in all threads of the process.
A wait that is missed here makes the capture fail.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterable
from typing import Any, final

import torch
from torch.multiprocessing.reductions import StorageWeakRef

from dectool._utils._torch_compat import TO_COPY, DispatchMode, list_leaves, list_written

_aten = torch.ops.aten
_COPIES = (TO_COPY, _aten.copy_.default)
_ASSIGNMENTS = (_aten.index_put.default, _aten.index_put_.default)


class DeclinedError(Exception):
    """The passes cannot be graphs; the message gives the reason."""


@final
class TrialPass(DispatchMode):
    """Raises `DeclinedError` at a wait or an upload, and before a write that others would see.

    Args:
        own: The tensors that a pass may write, besides those that it creates.
    """

    def __init__(self, own: Iterable[torch.Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._own = _list_storages([*own])

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # otherwise the first operator imports the compiler, which takes seconds

    def __torch_dispatch__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        given = _list_tensors((args, kwargs))
        if any(one.is_cuda for one in given) and _waits(op, args, kwargs):
            raise DeclinedError("a pass waits for the GPU")
        # A write through .data changes neither the address nor the version of a tensor.
        if not _list_storages(list_written(op, args, kwargs)) <= self._own:
            raise DeclinedError("a pass writes a tensor that the ranks share")
        older = _list_storages(given)
        results = op(*args, **kwargs)
        # Without a wait, a graph would keep the address of a temporary on the host.
        if _involves_host(op, [*given, *_list_tensors(results)]):
            raise DeclinedError("a pass copies values between the host and the GPU")
        self._own |= _list_storages(results) - older
        return results


def _list_tensors(values: Any) -> list[torch.Tensor]:
    return [one for one in list_leaves(values) if isinstance(one, torch.Tensor)]


def _list_storages(values: Any) -> set[StorageWeakRef]:
    dense = [one for one in _list_tensors(values) if one.is_cuda and one.layout is torch.strided]
    return {StorageWeakRef(one.untyped_storage()) for one in dense}  # type: ignore[no-untyped-call]


def _waits(op: Any, args: Any, options: dict[str, Any]) -> bool:
    """Return whether an operator on a GPU makes the host wait, as for the shape of its result."""
    if op is _aten.index.Tensor:
        return _has_mask(args[1])
    if op in _ASSIGNMENTS:  # a number fills a mask directly, and is uploaded for other indices
        return bool(args[2].is_cpu != _has_mask(args[1]))
    if torch.Tag.dynamic_output_shape in op.tags:
        return options.get("output_size") is None
    return torch.Tag.data_dependent_output in op.tags


def _has_mask(indices: Any) -> bool:
    return any(index.dtype in (torch.bool, torch.uint8) for index in _list_tensors(indices))


def _involves_host(op: Any, tensors: list[torch.Tensor]) -> bool:
    if not any(one.is_cuda for one in tensors):
        return False
    if op is _aten.lift_fresh.default:  # torch.tensor has uploaded it, unseen by any mode
        return True
    # Other operators take a single number by its value.
    return any(one.is_cpu and (one.numel() > 1 or op in _COPIES) for one in tensors)


@final
class WatchedOutput:
    """Stands in for ``sys.stdout``, and notes whether a pass that starts now prints."""

    def __init__(self) -> None:
        self.has_printed = False
        self._stream = sys.stdout
        # A backward pass runs in a thread of PyTorch, which Python does not list.
        self._others = {thread.ident for thread in threading.enumerate()} - {threading.get_ident()}

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        """Pass on some text."""
        if text and threading.get_ident() not in self._others:
            self.has_printed = True
        return len(text) if self._stream is None else self._stream.write(text)

    def flush(self) -> None:
        """Flush the stream; a program without a console has none."""
        if self._stream is not None:
            self._stream.flush()
