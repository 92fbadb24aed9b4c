"""The file of a history: format 3 has the state of all ranks, and format 4 their mean.

:doc:`/reference/file_formats` lists the entries.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np

from dectool._io._archive import read_archive, write_archive
from dectool._io._atomic import sync_directory
from dectool._io._parts import name_folder
from dectool._io._paths import expand_home
from dectool.errors import DataError
from dectool.fault_report import FaultReport

if TYPE_CHECKING:
    from dectool.history import History

_H = TypeVar("_H", bound="History")

_WITH_STATE = 3
_WITH_MEAN = 4
_ATTEMPTS = 5
"""How often a checkpoint is read, if a running job replaces it meanwhile."""


def write_history(history: History, path: str | os.PathLike[str]) -> Path:
    """Write a history; one without a state names its parts, if it is a checkpoint."""
    from dectool.algorithms._states import encode

    arrays = {f"records/{name}": column for name, column in history.records.items()}
    state = history.state if history._has_state else history._local_state or {}
    head = {
        "status": history.status,
        "about": history.about,
        "nested_state": _encode_state(state, arrays),
        "streams": encode(history._streams, "random streams", arrays),
        "faults": None if history.faults is None else history.faults.to_dict(),
    }
    if history._previous is not None:
        arrays["previous"] = history._previous
    if history._identity is not None:
        head["identity"] = history._identity
    if history._evaluations is not None:
        head["evaluations"] = history._evaluations.tolist()
    if history._timing is not None:
        head["timing"] = encode(history._timing, "timing", arrays)
    starts = history._starts
    if history._has_state:
        return write_archive(path, _WITH_STATE, head, {**arrays, "x0": starts})
    head["size"] = len(starts)
    head["parts"] = [part.name for part in history._parts]
    head["norm"] = history._norm
    arrays["x0"] = starts if starts.strides[0] else starts[:1]
    return write_archive(path, _WITH_MEAN, head, {**arrays, "mean": history.mean})


def read_history(kind: type[_H], path: str | os.PathLike[str], *, with_values: bool) -> _H:
    """Read a file without its parts; without values, the state is empty, and ``x0`` a shape."""
    from dectool.algorithms._states import decode

    needed = None if with_values else "records/"
    with read_archive(path, _WITH_MEAN, "History", needed) as (head, arrays):
        starts = arrays["x0"]
        if len(starts) < head.get("size", 0):
            starts = np.broadcast_to(starts, (head["size"], *starts.shape[1:]))
        records = _select(arrays, "records/")
        # Older files do not have the number of alive ranks: all were.
        records.setdefault("alive", np.full(len(records["step"]), len(starts)))
        state = _decode_state(head, arrays) if with_values else {}
        faults = head.get("faults") if with_values else None
        report = None if faults is None else FaultReport.from_dict(faults)
        history = kind(records, state, starts, head["status"], head["about"], report)
        if head["format"] == _WITH_MEAN:
            history._drop_state(arrays["mean"], state or None)
            folder = name_folder(expand_home(path))
            history._parts = [folder / Path(name).name for name in head["parts"]]
            history._norm = head["norm"]
        if not with_values:
            return history
        history._streams = decode(head["streams"], arrays) if "streams" in head else []
        history._identity = head.get("identity")
        if "evaluations" in head:
            history._evaluations = np.array(head["evaluations"], np.int64)
        if "timing" in head:
            history._timing = decode(head["timing"], arrays)
        if "previous" in arrays:
            history._previous = arrays["previous"]
        return history


def load_history(kind: type[_H], path: str | os.PathLike[str]) -> _H:
    """Read a file, and gather the state from its parts if it has any."""
    history = read_history(kind, path, with_values=True)
    for _ in range(_ATTEMPTS):
        try:
            return gather_parts(history)
        except DataError:
            parts = history._parts
            history = read_history(kind, path, with_values=True)
            if history._parts == parts:
                raise
    return gather_parts(history)


def gather_parts(history: _H) -> _H:
    """Give a history the state in its parts, as a run that gathers would have."""
    from dectool.algorithms._states import gather

    if not history._parts:
        return history
    states, previous = zip(*map(read_part, history._parts), strict=True)
    dtype = np.result_type(*{state["x"].dtype for state in states})
    for state in states:
        state["x"] = state["x"].astype(dtype, copy=False)
    names = [name for name in states[0] if all(name in state for state in states)]
    history.state = {name: gather([state.pop(name) for state in states]) for name in names}
    if previous[0] is not None:
        history._previous = np.stack(previous)
    for name in ("_mean", "_local_state", "_parts", "_norm"):
        delattr(history, name)
    return history


def write_part(path: Path, state: Mapping[str, Any], previous: Any) -> None:
    """Write a rank's state, and its iterate at the last regular record unless that is x."""
    arrays = {} if previous is None else {"previous": previous}
    write_archive(path, _WITH_MEAN, {"nested_state": _encode_state(state, arrays)}, arrays)
    sync_directory(path.parent)  # it must outlive an outage before the head does


def read_part(path: Path) -> tuple[dict[str, Any], Any]:
    """Return the arguments of :func:`write_part`.

    Raises:
        DataError: The file is missing or corrupt.
    """
    with _explain_absence(path), read_archive(path, _WITH_MEAN, "History") as (head, arrays):
        return _decode_state(head, arrays), arrays.get("previous")


def list_parts(kind: type[History], path: Path) -> Sequence[Path]:
    """Return the parts of a checkpoint; none if it is missing, or another file."""
    try:
        return read_history(kind, path, with_values=False)._parts
    except (FileNotFoundError, DataError):
        return ()


@contextmanager
def _explain_absence(part: Path) -> Iterator[None]:
    try:
        yield
    except FileNotFoundError:
        raise DataError(
            f"{part} is missing. A checkpoint of gather=False needs the folder {part.parent.name} "
            "beside it, on a file system that all ranks share; copy or rename the two together"
        ) from None


def _encode_state(state: Mapping[str, Any], arrays: dict[str, Any]) -> dict[str, Any]:
    """Add the arrays of a state to those of a file; return its other fields for the head."""
    from dectool.algorithms._states import encode

    nested = {}
    for name, value in state.items():
        if isinstance(value, np.ndarray) and not value.dtype.hasobject:
            arrays[f"state/{name}"] = value
        else:
            nested[name] = encode(value, name, arrays)
    return nested


def _decode_state(head: Mapping[str, Any], arrays: dict[str, Any]) -> dict[str, Any]:
    from dectool.algorithms._states import decode

    state = _select(arrays, "state/")
    state |= head.get("shared_state", {})  # format 1: scalars, as plain JSON
    return state | {name: decode(own, arrays) for name, own in head.get("nested_state", {}).items()}


def _select(arrays: Mapping[str, Any], prefix: str) -> dict[str, Any]:
    return {key.removeprefix(prefix): arrays[key] for key in arrays if key.startswith(prefix)}
