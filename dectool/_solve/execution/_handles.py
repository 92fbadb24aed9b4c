"""Windows, requests and groups: handles of a rank that a history can neither copy nor restore."""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any, NamedTuple, NoReturn, final

import numpy as np

from dectool._device_arrays._placement import leave_device
from dectool._utils._text import format_count
from dectool.algorithms._states import find_groups, is_flat, is_plain, map_leaves
from dectool.communicator import Communicator, Window
from dectool.communicator._request import BaseRequest
from dectool.communicator.arrays._devices import all_of_host, is_on_device
from dectool.communicator.windows._cells import look
from dectool.errors import UnsupportedOperation

_REQUEST = "<request>"
_START_ANEW = "start a new run with x0=history.x instead of resume="


class NamedState(NamedTuple):
    """A state with a text in place of each handle, and the fields that have had any."""

    values: dict[str, Any]
    windows: list[str]
    requests: list[str]
    groups: list[str]


def name_handles(values: Mapping[str, Any]) -> NamedState:
    """Return the values with a text in place of each window, request and group."""
    windows: dict[str, None] = {}
    requests: dict[str, None] = {}
    groups: dict[str, None] = {}

    def describe(field: str, leaf: Any) -> Any:
        if type(leaf) is Window:
            windows[field] = None
            return f"<window {leaf.name!r}>"
        if isinstance(leaf, BaseRequest):
            requests[field] = None
            return _REQUEST
        if not is_plain(leaf) and (held := find_groups(leaf)):
            groups[field] = None
            texts = {id(group): f"<group of {format_count(group.size, 'rank')}>" for group in held}
            return copy.deepcopy(leaf, texts)  # as the memo, these stand in for the groups
        return leaf

    named = {
        name: value
        if is_plain(value) or is_flat(value)
        else map_leaves(partial(describe, name), value)
        for name, value in values.items()
    }
    return NamedState(named, [*windows], [*requests], [*groups])


@final
class WindowTracker:
    """Follows the windows that a rank opens on its communicator and on the groups of that."""

    def __init__(self, comm: Communicator) -> None:
        self._x0: Any = None
        self._windows: list[Window] = []
        self._models: list[Window] = []
        self._of_first_step: Window | None = None
        self._log = comm._exchanges
        self._log.on_window = self._add

    def _add(self, window: Window, value: Any) -> None:
        self._windows = [*self.list_open(), window]
        if value is self._x0:
            self._models.append(window)
        if self._log.graphs is not None and self._log.graphs.steps == 1:
            self._of_first_step = window

    @property
    def keeps_window_of_first_step(self) -> bool:
        """Whether the first step since the start or the resume has left a window open."""
        return self._of_first_step in self.list_open()

    def watch_init(self, init: Callable[[Any], Any], x0: Any) -> Any:
        """Return ``init(x0)``; a window that it opens with x0 itself holds the model at first."""
        self._x0 = x0
        state = init(x0)
        self._x0 = None
        return state

    def list_open(self) -> list[Window]:
        """Return the windows that have not been freed."""
        return [window for window in self._windows if window._open]

    def find_models(self, x: Any, known: Collection[Window] = ()) -> list[Window]:
        """Return the windows that hold the model, given the x that a step or init has returned.

        Their value equals x. Zeros are also the value of an empty sum, so they count only for a
        window that has held the model before. Those in ``known`` are not compared.
        """
        if not self._windows:
            return []
        self._models = [
            window
            for window in self._windows
            if window in known or (_has_value(window, x) and (window in self._models or x.any()))
        ]
        return self._models


def _has_value(window: Window, x: Any) -> bool:
    if window.push_sum or not window._open:  # nobody can add to it
        return False
    first, *others = window._store.seen
    if others:
        return False
    value: Any = read_value(window)[0] if is_on_device(first) else first
    # `array_equal` takes three times as long.
    return value.shape == x.shape and not np.count_nonzero(value != np.asarray(x))


def read_value(window: Window) -> tuple[Any, float]:
    """Return a host copy of a window's first array, and when another rank last added to it [s]."""
    content = look(window._store.own)
    with leave_device():  # or the copy would count as a fallback of the step
        return all_of_host(content.buffers)[0], content.time


class _MissingWindowError(UnsupportedOperation, KeyError):
    """A step may catch it as the ``KeyError`` of a window that it has yet to open."""

    __str__ = UnsupportedOperation.__str__  # that of KeyError adds quotes


@final
class _ResumedWindows(dict[str, Window]):
    def __missing__(self, name: str) -> NoReturn:
        raise _MissingWindowError(
            f"resume= cannot restore the window {name!r}: checkpoints do not store windows, and a "
            f"resumed run does not call init; {_START_ANEW}"
        )


@final
class _LostRequest(BaseRequest):
    def wait(self) -> NoReturn:
        raise UnsupportedOperation(
            "resume= cannot restore a request in the state: checkpoints do not store messages in "
            f"flight. Wait for the request in the step that starts it, or {_START_ANEW}"
        )

    test = wait
    result = property(wait)


def refuse_lost_handles(comm: Communicator, state: dict[str, Any]) -> dict[str, Any]:
    """Make the use of a window or request from before a resume raise; return the state."""

    def restore(leaf: Any) -> Any:
        return _LostRequest() if type(leaf) is str and leaf == _REQUEST else leaf

    # A rank in lockstep would take a plain assignment for the user's, and leave that path.
    object.__setattr__(comm, "_windows", _ResumedWindows())
    return {name: map_leaves(restore, value) for name, value in state.items()}
