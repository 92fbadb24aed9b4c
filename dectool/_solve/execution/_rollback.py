"""Keeps what an attempt on batched values changes from the next attempt.

The step's arrays are read-only, so they need no copy. Its containers and attributes are restored.
Callbacks are not repeated, so the recorder makes their changes again at the same records.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._batched._graph_breaks import NotVectorized
from dectool._user_code._effects import is_stateless, may_change_items, protect_arrays
from dectool._user_code._undo import is_dense_tensor, prepare_undo
from dectool._user_code._walk import find_reachable, list_names
from dectool._vectorizer._captured_constants import Contents, identify

if TYPE_CHECKING:
    from dectool._solve.records._recorder import HistoryRecorder

_COPIED_BYTES = 1 << 27
"""Total size of the arrays and tensors that stay writable and are copied."""
_COPIED_ITEMS = 100_000
"""Size of a container above which it is copied only for code that changes items."""
_COMPARED_ITEMS = 10_000
"""Size of the data that a step shares with callbacks, up to which it is compared at each record."""
_REPLAYED = 100
"""Number of the callbacks' changes that are kept for another attempt."""
_NEED_WRITABLE = {"as_tensor", "from_numpy"}
"""PyTorch's functions that warn of a read-only array."""


@contextmanager
def rewind_on_graph_break(
    reached: list[Any],
    others: Sequence[Any],
    callbacks: Sequence[Any],
    recorder: HistoryRecorder,
    *,
    protects: bool,
) -> Iterator[Callable[[], None] | None]:
    """Undo the changes of an attempt that raises ``NotVectorized``.

    Args:
        reached: The objects of the algorithm.
        others: The other code that runs during a step, such as the problem.
        callbacks: The code that runs at a record.
        recorder: It calls them.
        protects: Whether arrays may be made read-only.

    Yields:
        What to call before each call of the step, if anything.
    """
    in_steps = _list_changeable(others)
    at_records = {*map(identify, _list_changeable(callbacks))}
    objects = [*reached, *in_steps]
    data = [value for value in objects if type(value) in (dict, list, set, np.ndarray)]
    shared = [value for value in data if identify(value) in at_records]
    compared = [value for value in shared if _is_small(value)]
    kept = {*map(id, shared)} - {*map(id, compared)}
    if not may_change_items(objects):
        containers = (value for value in data if type(value) is not np.ndarray)
        kept |= {id(value) for value in containers if len(value) > _COPIED_ITEMS}
    writable = at_records | {*map(identify, in_steps)}
    protected = [value for value in reached if identify(value) not in writable]
    if not protects or any(_NEED_WRITABLE & list_names(value) for value in reached):
        protected = []
    with protect_arrays(protected):
        undone = [value for value in objects if id(value) not in kept]
        undo = prepare_undo(undone, _find_largest_copy(undone))
        arrays = [value for value in compared if type(value) is np.ndarray]
        contents = Contents(arrays, [value for value in compared if type(value) is not np.ndarray])
        try:
            yield CallbackCheck(contents, recorder, _REPLAYED) if compared else None
        except NotVectorized:
            undo()
            contents.restore()
            raise


def _find_largest_copy(objects: list[Any]) -> int:
    """Return a size up to which all arrays and tensors among some objects can be copied [byte]."""
    arrays = [value for value in objects if isinstance(value, np.ndarray) and value.flags.writeable]
    sizes = [value.nbytes for value in (*arrays, *filter(is_dense_tensor, objects))]
    return _COPIED_BYTES if sum(sizes) <= _COPIED_BYTES else _COPIED_BYTES // len(sizes)


def _list_changeable(codes: Sequence[Any]) -> list[Any]:
    """Return the objects of the code that may have side effects."""
    impure = tuple(code for code in codes if code is not None and not is_stateless(code))
    return find_reachable(impure)


def _is_small(value: Any) -> bool:
    """Return whether a value is data that is cheap to compare."""
    if type(value) is np.ndarray:
        return value.flags.writeable and not value.dtype.hasobject and value.size <= _COMPARED_ITEMS
    return len(value) <= _COMPARED_ITEMS


@final
class CallbackCheck:
    """Notes the changes that a metric or another callback makes to the data of the step.

    Args:
        contents: The data at the start of the attempt.
        recorder: It makes each change again, if the run starts over.
        allowed: Number of changes with which the attempt goes on.
    """

    def __init__(self, contents: Contents, recorder: HistoryRecorder, allowed: int = 0) -> None:
        self._first = self._contents = contents
        self._recorder = recorder
        self._allowed = allowed
        self._checked = recorder.records.latest

    def __call__(self) -> None:
        if (latest := self._recorder.records.latest) == self._checked:
            return
        self._checked = latest
        if not self._contents.have_changed():
            return
        self._contents = self._contents.read_again()
        self._recorder.effects[latest] = self._contents.restore
        self._allowed -= 1
        if self._allowed < 0:
            self._first.restore()
            raise NotVectorized("has data that a callback changes")
