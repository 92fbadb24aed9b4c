"""Records one rank's part of a batched call, and then repeats that call on plain values.

A repeated call sends nothing and evaluates nothing. Its communicator and its oracle check that they
are asked what the batched call has asked, and answer from the tape.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import nullcontext
from datetime import date, timedelta
from functools import partial
from itertools import zip_longest
from typing import Any, NamedTuple, final

import numpy as np

from dectool._batched._device_base import is_device_array
from dectool._batched._graph_breaks import Mismatch
from dectool._batched._values import RUNNING_RANK, Batched
from dectool._vectorizer._gpu_tolerance import Rounded, Rounding
from dectool._vectorizer._group_view import GroupGenerator
from dectool._vectorizer._one_row import (
    Part,
    can_copy,
    copy_row,
    describe,
    has_plain_layout,
    is_any_array,
    list_parts,
)
from dectool._vectorizer._vectorize import BatchedPayload
from dectool.algorithms._states import _like, _parts
from dectool.communicator import Communicator
from dectool.communicator._members import OPERATIONS
from dectool.communicator._request import LazyRequest
from dectool.communicator.arrays._arrays import close_array, is_array, open_array
from dectool.problems import Oracle

LONGEST = 1 << 14
_MOST_BYTES = 1 << 29
"""The values and the bytes of a rank's call, above which it goes unchecked."""

_ABSENT: Any = "", (None, None)
_TIMES = (float, int, str, date, timedelta)
_METHOD = object()
_UNCHANGED = object()
"""The answer of a call that returns its first argument itself."""
_Facts = list[tuple[str, tuple[Any, Any]]]


class _Handle(NamedTuple):
    """An answer that takes further calls: a request, another oracle, or a group's generator."""

    name: str
    kind: type


@final
class Tape:
    """The calls of one row.

    Args:
        row: The row among all.
        rank: Its rank.
        rounding: Compares the numbers, if they need not have the same bits.

    Attributes:
        place: The row's position in the batched values of the call.
        is_usable: Whether the call can be repeated.
        reads_clock: Whether a single number in the state may be a time, which no call repeats.
        longest: The number of values at which it no longer can.
        count: Number of calls on the tape, or of those that the repeated call has made.
        values: Number of values in them.
        nbytes: Size of their arrays.
    """

    def __init__(self, row: int, rank: int, rounding: Rounding | None) -> None:
        self.row = row
        self.rank = rank
        self._rounding = rounding
        self.is_usable = True
        self.reads_clock = False
        self.longest = LONGEST
        self.clear()

    def clear(self) -> None:
        """Forget the rank's own state, which may refer to this object."""
        self._state: Any = None
        self._has_separate_state = False
        # By the id of each real generator: the generator, and its copy.
        self._streams: dict[int, tuple[Any, Any]] = {}

    def start(self, state: Any, place: int) -> None:
        """Begin the call again, as a group does after a branch."""
        self.place = place
        self.values = 0
        self.nbytes = 0
        self._calls: deque[tuple[str, _Facts, Any]] = deque()
        self._attributes: dict[tuple[int, str], Any] = {}
        self.count = 0
        if not self._has_separate_state:
            self._state = self._copy(state, is_state=True)

    def _list_parts(self, value: Any, path: str) -> list[Part]:
        """Return the parts of the row's value, and count them."""
        parts = list_parts(value, self.place, path, self.longest)
        arrays = (row_value for _, _, row_value in parts if is_any_array(row_value))
        self.nbytes += sum(array.nbytes for array in arrays)
        self.values += len(parts)
        self.is_usable &= self.values < self.longest and self.nbytes < _MOST_BYTES
        return parts

    def describe(self, value: Any, path: str) -> _Facts:
        """Return the path and the description of each part of the row's value."""
        try:
            return [
                (part.path, self._describe_part(part)) for part in self._list_parts(value, path)
            ]
        except Exception:  # users' values include sparse tensors and endless chains
            self.is_usable = False
            return []

    def _describe_part(self, part: Part) -> tuple[Any, Any]:
        if self.reads_clock and part.path.startswith("state") and isinstance(part.own, _TIMES):
            return type(part.own), None
        rounded = None if self._rounding is None else self._rounding.describe(part.own)
        return rounded or describe(part.own)

    def _copy(self, value: Any, *, is_state: bool = False) -> Any:
        """Return a copy of the row's value, in which each random stream has only one copy."""
        memo = {key: made for key, (_, made) in self._streams.items()}
        try:
            parts = self._list_parts(value, "")
            self.is_usable &= all(can_copy(part.own) for part in parts)
            self.is_usable &= not is_state or has_plain_layout(parts)
            result = copy_row(value, self.place, memo) if self.is_usable else None
        except Exception:  # a user's class may refuse to be copied
            self.is_usable = False
            return None
        for _, _, row_value in parts:
            if issubclass(type(row_value), np.random.Generator):
                # On a device, each call of comm.rng wraps the bit generator anew.
                self._streams |= {
                    id(s): (s, memo.get(id(s))) for s in (row_value, row_value.bit_generator)
                }
        return result

    def note_attribute(self, name: str, value: Any) -> None:
        """Note the value that an attribute has until the next call."""
        row_value = value._rows[self.place] if type(value) is Batched else value
        self._attributes[self.count, name] = row_value

    def note_call(self, name: str, asked: _Facts, answer: Any) -> None:
        """Note a call, with the description of its arguments."""
        if type(answer) is BatchedPayload:
            answer = answer.payload.row(self.row)
        elif type(answer) is Batched and type(answer._rows) is np.ndarray:
            answer = answer._rows[self.place].copy()
            self.nbytes += answer.nbytes
        elif type(answer) is not _Handle and answer is not _UNCHANGED and answer is not None:
            answer = self._copy(answer)
        self._calls.append((name, asked, answer))
        self.count += 1

    def repeat(self, method: Callable[..., Any], when: str) -> None:
        """Make the call on plain values; the rank keeps the resulting state for the next one.

        Raises:
            Mismatch: It asks for or returns something else than the batched call.
        """
        self._when = when
        self.count = 0
        comm = _Replay(self, "comm", Communicator)
        try:
            self._state = method(comm, self._state, _Replay(self, "grad", Oracle))
        except Exception as error:
            raise Mismatch(self._explain(f"it raises {error!r} when it runs alone")) from None
        self._has_separate_state = True
        self.read_call("return", self.describe(self._state, "state"))
        self._attributes.clear()

    def read_attribute(self, name: str) -> Any:
        """Return an attribute as the batched call has seen it at this point."""
        if (self.count, name) not in self._attributes:
            raise AttributeError(name)
        return self._attributes[self.count, name]

    def read_call(self, name: str, asked: _Facts) -> Any:
        """Return the next answer, if the batched call has asked the same."""
        recorded, expected, answer = self._calls.popleft()  # the last one is "return"
        self.count += 1
        if recorded != name:
            finding = f"it reaches {name} instead of {recorded} when it runs alone"
            raise Mismatch(self._explain(finding))
        for (path, row_value), (other_path, batched) in zip_longest(
            asked, expected, fillvalue=_ABSENT
        ):
            is_alike = (path, row_value[0]) == (other_path, batched[0])
            is_rounded = is_alike and type(row_value[1]) is Rounded
            if is_alike and not is_rounded and row_value[1] == batched[1]:
                continue
            difference = "other values" if is_alike else "another type or shape"
            finding = self._explain(f"{path or other_path} has {difference} when it runs alone")
            if self._rounding is None or not is_rounded:
                raise Mismatch(finding)
            self._rounding.compare(row_value[1], batched[1], finding)
        return answer

    def _explain(self, finding: str) -> str:
        where = f"rank {self.rank}, {self._when}"
        return f"has failed a spot check ({where}: {finding}), so it uses an operation"


@final
class Recording:
    """A batched communicator or oracle that writes its calls on some tapes.

    Args:
        target: The communicator or oracle.
        name: Its name on the tapes.
        tapes: Those of the running call. It is empty between checked calls, in which a step may
            still use this object, if its state has it.
    """

    def __init__(self, target: Any, name: str, tapes: list[Tape]) -> None:
        vars(self).update(_target=target, _name=name, _tapes=tapes)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return self._target.__class__  # type: ignore[no-any-return]

    def __setattr__(self, name: str, value: Any) -> None:
        self._call(f"{self._name}.{name}", partial(setattr, self._target, name), value)

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._target, name)
        # A rank calls these itself: they run its code, or return views of its arrays.
        is_local = name in ("computing", "layers", "per_rank")
        is_method = type(attribute) is not Batched and callable(attribute) and not is_local
        for tape in self._select_tapes():
            tape.note_attribute(f"{self._name}.{name}", _METHOD if is_method else attribute)
        return partial(self._call, f"{self._name}.{name}", attribute) if is_method else attribute

    def __call__(self, *args: Any, **options: Any) -> Any:
        return self._call(self._name, self._target, *args, **options)

    def _select_tapes(self) -> list[Tape]:
        running = RUNNING_RANK.get()  # in comm.per_rank
        return [tape for tape in self._tapes if tape.is_usable and running in (None, tape.place)]

    def _call(self, name: str, method: Any, /, *args: Any, **options: Any) -> Any:
        tapes = self._select_tapes()
        asked = [tape.describe([*args, *options.values()], f"{name}: args") for tape in tapes]
        answer = result = method(*args, **options)
        if type(result) is LazyRequest:
            answer = _Handle(f"{name}.wait", LazyRequest)
            result = LazyRequest(partial(self._call, answer.name, result.wait))
        elif tapes and (name.endswith(".of") or type(result) is GroupGenerator):
            kind = Oracle if name.endswith(".of") else np.random.Generator
            answer = _Handle(f"{name}({tapes[0].count})", kind)
            result = Recording(result, answer.name, self._tapes)
        elif args and result is args[0]:
            answer = _UNCHANGED
        for tape, facts in zip(tapes, asked, strict=True):
            tape.note_call(name, facts, answer)
        return result


@final
class _Replay:
    """The communicator or the oracle of a repeated call."""

    def __init__(self, tape: Tape, name: str, kind: type) -> None:
        vars(self).update(_tape=tape, _name=name, _kind=kind)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return self._kind  # type: ignore[no-any-return]

    def __setattr__(self, name: str, value: Any) -> None:
        self._call(f"{self._name}.{name}", value)

    def __getattr__(self, name: str) -> Any:
        attribute = self._tape.read_attribute(f"{self._name}.{name}")
        if name == "per_rank":
            return lambda function: function(self._tape.rank)
        if name == "computing":
            return lambda flops=None: nullcontext()
        return partial(self._call, f"{self._name}.{name}") if attribute is _METHOD else attribute

    def __call__(self, *args: Any, **options: Any) -> Any:
        return self._call(self._name, *args, **options)

    def _call(self, name: str, /, *args: Any, **options: Any) -> Any:
        tape = self._tape
        answer = tape.read_call(name, tape.describe([*args, *options.values()], f"{name}: args"))
        sent = args[0] if args and name.removeprefix("comm.") in OPERATIONS else None
        if type(answer) is not _Handle:
            return args[0] if answer is _UNCHANGED else _convert_like(sent, answer)
        if answer.kind is LazyRequest:
            return LazyRequest(lambda: _convert_like(sent, self._call(answer.name)))
        return _Replay(tape, *answer)


def _convert_like(sent: Any, answer: Any) -> Any:
    """Return the numbers of an answer in the form that a single rank's communicator gives them.

    The form on the tape is that of the batched call, and would repeat its faults.
    """
    if (parts := _parts(sent)) is not None and (answer_parts := _parts(answer)) is not None:
        return _like(sent, [*map(_convert_like, parts[1], answer_parts[1], strict=False)])
    if is_device_array(sent) or is_device_array(answer) or not is_array(sent):
        return answer
    if type(sent) is type(answer) is np.ndarray:
        return np.asarray(answer, order="C")
    leaf = open_array(sent)[1]._replace(shape=np.shape(answer))
    return close_array(np.asarray(answer, order="C"), leaf)
