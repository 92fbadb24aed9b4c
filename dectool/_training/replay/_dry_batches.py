"""Lets a ``DataLoader`` repeat a batch, while its rank is far behind the others after a restart.

The sampler runs as always. Whether a batch is loaded is decided when the script takes it, and the
requests to workers are held back until then, so prefetching never hands a real step a false batch.
An ``IterableDataset`` is read in full, as nothing else moves its position.
"""

from __future__ import annotations

import copy
import functools
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any, final

import numpy as np
import torch

from dectool._training import _torch_compat
from dectool._training._tensors import find_leaves
from dectool._training._training_events import subscribe_to_backward
from dectool.communicator import Communicator
from dectool.communicator.operations._restart_interface import find_loop

_CYCLE = r"itertools\.cycle\b|from itertools import .*\bcycle\b"

_passes = 0
"""Number of backward passes."""


def _count_pass(backward: object) -> None:
    global _passes
    _passes += 1


def _is_behind(comm: Communicator) -> bool:
    """Return whether the rank is far enough behind to skip loading, in the main thread."""
    loop = find_loop(comm._operations)
    return (
        bool(loop and loop.can_skip_computing)
        and threading.current_thread() is threading.main_thread()
    )


@final
class _LoaderPass:
    """One pass over a loader, whose batches may be repeated once they are seen to feed training.

    That is so if backward passes come between them, the script reads at most one step ahead, and it
    does not keep them.
    """

    def __init__(self, is_behind: Callable[[], bool], is_in_source: Callable[[str], bool]) -> None:
        self._is_behind = is_behind
        self._is_in_source = is_in_source
        self._requests: _torch_compat.LoaderRequests | None = None
        self._seen = _passes
        self._taken = [0]  # batches before the first backward pass, the second, and since the last
        self._first: list[weakref.ref[object]] | None = None
        self._kept: tuple[int, object] | None = None
        self._is_cached = False

    def _feeds_training(self) -> bool:
        """Return whether the batches so far meet the conditions in the class's docstring."""
        if len(self._taken) < 3 or self._is_cached or not torch.is_grad_enabled():
            return False
        first, usual, latest = self._taken
        is_freed = bool(self._first) and all(reference() is None for reference in self._first or ())
        return is_freed and first <= 2 * usual and latest <= usual

    def fetch(self, iterator: object, run: Callable[[], object]) -> object:
        """Return the next batch, which ``run`` loads."""
        if self._seen != _passes and self._taken[-1]:
            self._taken = [*self._taken[:2], 0]
        self._seen = _passes
        self._taken[-1] += 1
        if not self._is_behind():
            self._kept = None
            return run() if self._requests is None else self._requests.take(run, hold=False)[0]
        if self._requests is None:
            self._requests = _torch_compat.LoaderRequests(iterator)
            # Its cache may hold copies on a GPU, so that the batches themselves are freed.
            self._is_cached = self._is_in_source(_CYCLE)
        skips = self._feeds_training()
        batch, indices, is_loaded = self._requests.take(
            run, hold=skips, replace=self._repeat if skips else None
        )
        if self._first is None:
            self._first = [
                weakref.ref(leaf)
                for leaf in find_leaves(batch)
                if isinstance(leaf, (torch.Tensor, np.ndarray)) or hasattr(leaf, "__dict__")
            ]
        if is_loaded and indices is not None:
            with suppress(TypeError, RuntimeError, copy.Error):  # then every batch is loaded
                self._kept = self._size(indices), copy.deepcopy(batch)
        return batch

    def _size(self, indices: Any) -> int:
        return len(indices) if isinstance(indices, (list, tuple)) else int(np.size(indices))

    def _repeat(self, indices: object) -> tuple[object] | None:
        """Return a batch of as many samples, which the script may count and change."""
        if self._kept is None or self._kept[0] != self._size(indices):
            return None
        return (copy.deepcopy(self._kept[1]),)


def _fetch(begin: Callable[[], _LoaderPass], iterator: object, run: Callable[[], object]) -> object:
    """Return an iterator's next batch, through its :class:`_LoaderPass` if it has indices."""
    if not _torch_compat.reads_by_index(iterator):
        return run()
    if "dectool_pass" not in vars(iterator):  # a rank may fall behind in the middle of a pass
        vars(iterator)["dectool_pass"] = begin()
    return vars(iterator)["dectool_pass"].fetch(iterator, run)


def _restart(iterator: object, run: Callable[[], object]) -> object:
    if vars(iterator).pop("dectool_pass", None) is not None:  # persistent workers start anew
        _torch_compat.LoaderRequests.detach(iterator)
    return run()


def install(comm: Communicator, is_in_source: Callable[[str], bool]) -> None:
    """Follow every loader, and the backward passes; call it once in a process.

    Args:
        comm: The rank's communicator.
        is_in_source: Returns whether the running script's code matches a regular expression.
    """
    begin = functools.partial(_LoaderPass, functools.partial(_is_behind, comm), is_in_source)
    subscribe_to_backward(_count_pass)
    _torch_compat.wrap_loaders(_restart, functools.partial(_fetch, begin))
