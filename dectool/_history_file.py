"""The file of a history: format 3 has the state of all ranks, and format 4 their mean.

:doc:`/reference/file_formats` lists the entries.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from dectool._io._archive import read_archive, write_archive
from dectool._io._atomic import sync_directory
from dectool._io._checkpoint_parts import name_folder
from dectool._io._json import from_json, to_json
from dectool._io._paths import expand_home
from dectool.errors import ArgumentTypeError, DataError
from dectool.fault_report import FaultReport

if TYPE_CHECKING:
    from dectool.algorithms._rank_states import Layout, RankStates
    from dectool.history import History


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
    if history._inboxes is not None:
        head["inboxes"] = encode(history._inboxes, "messages in transit", arrays)
    starts = history._starts
    if history._has_state and history._rank_states is not None:
        head["ranks"] = _encode_ranks(history._rank_states, arrays)
    if history._has_state:
        return write_archive(path, _WITH_STATE, head, {**arrays, "x0": starts})
    head["size"] = len(starts)
    head["parts"] = [part.name for part in history._parts]
    head["norm"] = history._norm
    arrays["x0"] = starts if starts.strides[0] else starts[:1]
    return write_archive(path, _WITH_MEAN, head, {**arrays, "mean": history.mean})


def drop_unstorable[H: History](history: H) -> H:
    """Return a history without the fields that no file can hold; ``about["lost"]`` names a loss."""
    from dectool.algorithms._states import encode

    losses = [history._loss] if history._loss else []
    state = dict(history.state if history._has_state else history._local_state or {})
    own = {} if history._rank_states is None else history._rank_states.fields
    for name, value in (state | own).items():
        try:
            encode(value, name, {})
        except (ArgumentTypeError, RecursionError) as error:  # a value may contain itself
            losses.append(str(error))
            state.pop(name, None)
    if not losses:
        return history
    kept = copy.copy(history)
    vars(kept)["state" if history._has_state else "_local_state"] = state
    kept._rank_states = None
    kept.about = history.about | {"lost": losses[0]}
    return kept


def read_history[H: History](
    kind: type[H], path: str | os.PathLike[str], *, with_values: bool
) -> H:
    """Read a file without its parts; without values, the state is empty, and ``x0`` a shape."""
    from dectool.algorithms._states import decode

    needed = None if with_values else "records/"
    with read_archive(path, _WITH_MEAN, "History", needed) as (head, arrays):
        state = _decode_state(head, arrays) if with_values else {}
        history = _create_history(kind, head, arrays, state)
        if head["format"] == _WITH_MEAN:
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
        if "inboxes" in head:
            history._inboxes = decode(head["inboxes"], arrays)
        if "ranks" in head:
            history._rank_states = _decode_ranks(head["ranks"], arrays)
        if "previous" in arrays:
            history._previous = arrays["previous"]
        return history


def _create_history[H: History](
    kind: type[H], head: dict[str, Any], arrays: dict[str, Any], state: dict[str, Any]
) -> H:
    starts = arrays["x0"]
    if len(starts) < head.get("size", 0):
        starts = np.broadcast_to(starts, (head["size"], *starts.shape[1:]))
    records = _select(arrays, "records/")
    # Older files do not have the number of alive ranks: all were.
    records.setdefault("alive", np.full(len(records["step"]), len(starts)))
    faults = head.get("faults")
    report = None if faults is None else FaultReport.from_dict(faults)
    history = kind(records, state, starts, head["status"], head["about"], report)
    if head["format"] == _WITH_MEAN:
        history._drop_state(arrays["mean"], state or None)
    return history


def load_records[H: History](kind: type[H], path: str | os.PathLike[str]) -> H:
    """Read the records and the mean of a file; of the ranks' states, only x is read for that."""
    with read_archive(path, _WITH_MEAN, "History", ("records/", "x0", "mean", "state/x")) as stored:
        head, arrays = stored
        history = _create_history(kind, head, arrays, {"x": arrays.get("state/x")})
        if head["format"] != _WITH_MEAN:
            history._drop_state(history.mean, None)
    history._local_state = None
    return history


def load_history[H: History](kind: type[H], path: str | os.PathLike[str]) -> H:
    """Read a file, and gather the state from its parts if it has any."""
    history = read_history(kind, path, with_values=True)
    if history._parts and not history._parts[0].parent.is_dir():
        return history  # a copy of the head has the records and the mean
    for _ in range(_ATTEMPTS):
        try:
            return gather_parts(history)
        except DataError:
            parts = history._parts
            history = read_history(kind, path, with_values=True)
            if history._parts == parts:
                raise
    return gather_parts(history)


def gather_parts[H: History](history: H) -> H:
    """Give a history the state in its parts, as a run that gathers would have."""
    from dectool.algorithms._rank_states import RankStates
    from dectool.algorithms._states import gather, list_common

    if not history._parts:
        return history
    states, previous, layouts = zip(*map(read_part, history._parts), strict=True)
    history._rank_states = RankStates.find(states, layouts)
    dtype = np.result_type(*{state["x"].dtype for state in states})
    for state in states:
        state["x"] = state["x"].astype(dtype, copy=False)
    names = list_common(states)
    history.state = {name: gather([state.pop(name) for state in states]) for name in names}
    if previous[0] is not None:
        history._previous = np.stack(previous)
    for name in ("_mean", "_local_state", "_parts", "_norm"):
        delattr(history, name)
    return history


class Part(NamedTuple):
    """A rank's state, its iterate at the last regular record unless that is x, and its layout."""

    state: dict[str, Any]
    previous: Any
    layout: Layout | None


def write_part(path: Path, part: Part) -> None:
    """Write a rank's part of a checkpoint."""
    arrays = {} if part.previous is None else {"previous": part.previous}
    head = {"nested_state": _encode_state(part.state, arrays)}
    if part.layout is not None:
        head["layout"] = to_json((*part.layout,), str)
    write_archive(path, _WITH_MEAN, head, arrays)
    sync_directory(path.parent)  # it must outlive an outage before the head does


def read_part(path: Path) -> Part:
    """Read a rank's part of a checkpoint.

    Raises:
        DataError: The file is missing or corrupt.
    """
    with _explain_absence(path), read_archive(path, _WITH_MEAN, "History") as (head, arrays):
        layout = _decode_layout(head["layout"]) if "layout" in head else None
        return Part(_decode_state(head, arrays), arrays.get("previous"), layout)


def would_lose_states(history: History, path: str | os.PathLike[str]) -> bool:
    """Return whether a history without states would replace a file from which a run can resume."""
    if history._has_state or history._parts:
        return False
    try:
        stored = read_history(type(history), path, with_values=False)
    except OSError, DataError:
        return False
    return bool(stored._parts) or (stored._has_state and history._local_state is None)


def list_parts(kind: type[History], path: Path) -> Sequence[Path]:
    """Return the parts of a checkpoint; none if it is missing, or another file."""
    try:
        return read_history(kind, path, with_values=False)._parts
    except FileNotFoundError, DataError:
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


def _encode_ranks(ranks: RankStates, arrays: dict[str, Any]) -> dict[str, Any]:
    """Return the entry "ranks" of a head."""
    from dectool.algorithms._states import encode

    return {
        "layouts": [to_json((*layout,), str) for layout in ranks.layouts],
        "values": encode(ranks.values, "numbers", arrays),
        "fields": {name: encode(values, name, arrays) for name, values in ranks.fields.items()},
    }


def _decode_ranks(stored: dict[str, Any], arrays: dict[str, Any]) -> RankStates:
    from dectool.algorithms._rank_states import RankStates
    from dectool.algorithms._states import decode

    fields = {name: decode(values, arrays) for name, values in stored["fields"].items()}
    layouts = [*map(_decode_layout, stored["layouts"])]
    return RankStates(layouts, decode(stored["values"], arrays), fields)


def _decode_layout(stored: Any) -> Layout:
    from dectool.algorithms._rank_states import Layout

    return Layout(*from_json(stored, str))


def _decode_state(head: Mapping[str, Any], arrays: dict[str, Any]) -> dict[str, Any]:
    from dectool.algorithms._states import decode

    state = _select(arrays, "state/")
    state |= head.get("shared_state", {})  # format 1: scalars, as plain JSON
    return state | {name: decode(own, arrays) for name, own in head.get("nested_state", {}).items()}


def _select(arrays: Mapping[str, Any], prefix: str) -> dict[str, Any]:
    return {key.removeprefix(prefix): arrays[key] for key in arrays if key.startswith(prefix)}
