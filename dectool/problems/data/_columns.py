"""Selection of the label and feature columns of a table."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace

from dectool._io._input_files import Source
from dectool._tables import Shape
from dectool._utils._text import nearest
from dectool.errors import ArgumentError, DataError
from dectool.problems.data._reading import Column

_LABELS = frozenset(
    "label labels target targets class y outcome response diagnosis species".split()  # noqa: SIM905
)
"""Common names of the label column, in lower case."""


def is_position(text: str) -> bool:
    """Return whether an argument is a position, not a name.

    Example:
        >>> is_position("last"), is_position("2-5"), is_position("age")
        (True, True, False)
    """
    return text in ("first", "last") or re.fullmatch(r"\d+(-\d+)?", text) is not None


def _select_columns(source: Source, shape: Shape, what: str, wanted: int | str) -> range:
    """Return the columns that an argument selects."""
    if isinstance(wanted, str):
        if wanted in shape.names:
            if shape.names.count(wanted) > 1:
                raise ArgumentError(
                    f"{what}={wanted!r} is the name of several columns; pass its number instead"
                )
            index = shape.names.index(wanted)
            return range(index, index + 1)
        if not is_position(wanted):
            names = [name for name in shape.names if name]
            raise ArgumentError(f"{what}={wanted!r} is not in the header; {nearest(wanted, names)}")
        if wanted in ("first", "last"):
            start = shape.indices.stop if 0 in shape.indices else 0
            index = start if wanted == "first" else shape.width - 1
            return range(index, index + 1)
        first, _, last = wanted.partition("-")
        selected = range(int(first) - 1, int(last or first))
        if 0 <= selected.start < selected.stop <= shape.width:
            return selected
    elif -shape.width <= wanted < shape.width:
        return range(wanted % shape.width, wanted % shape.width + 1)
    raise ArgumentError(f"{what}={wanted} is out of range: {source.name} has {shape.width} columns")


def find_label(source: Source, shape: Shape, wanted: int | str | None, notes: list[str]) -> int:
    """Return the index of the label column; a guess is added to ``notes``.

    Raises:
        ArgumentError: There is no such column.
        DataError: The guessed column is empty, or two columns may be the label.
    """
    if wanted is not None:
        return _select_columns(source, shape, "label_column", wanted)[0]
    data = [j for j, kind in enumerate(shape.kinds) if kind != "empty" and j not in shape.indices]
    lacking = [j for j, kind in enumerate(shape.kinds) if kind == "empty" and shape.names]
    for j in lacking:
        if shape.names[j].lower() in _LABELS or (shape.names[j] and j == shape.width - 1):
            raise DataError(
                f"{source.name}: {shape.column(j)} contains no values; if it is not the label, "
                "select the label with label_column= (--label)"
            )
    called = [j for j in data if shape.names and shape.names[j].lower() in _LABELS]
    words = [j for j in data if shape.kinds[j] == "text"]
    if data[-1] in called:
        return data[-1]
    if not shape.names and len(words) == 1 and words[0] != data[-1]:
        raise DataError(
            f"{source.name} has no header, and the label may be {shape.column(words[0])}, the only "
            f"non-numeric one, or the last; specify which with label_column={words[0]} or "
            f"label_column={data[-1]} (--label {words[0] + 1} or {data[-1] + 1})"
        )
    label, why = (called[0], "by its name") if called else (data[-1], "the last one")
    notes.append(f"the label is {shape.column(label)}, {why}")
    return label


def find_features(
    source: Source, shape: Shape, label: int, wanted: Sequence[int | str] | None
) -> list[int]:
    """Return the indices of the feature columns.

    Raises:
        ArgumentError: A column does not exist, is given twice, or is the label.
        DataError: No column is left.
    """
    if wanted is None:
        chosen = [
            j
            for j in range(shape.width)
            if j not in (label, *shape.indices) and shape.kinds[j] != "empty"
        ]
    else:
        chosen = [j for one in wanted for j in _select_columns(source, shape, "features", one)]
        if label in chosen:
            raise ArgumentError(f"features contains the label, {shape.column(label)}; omit it")
        if len(set(chosen)) < len(chosen):
            raise ArgumentError("features lists a column twice")
    if not chosen:
        raise DataError(f"{source.name} has no column except the label; add the features")
    return chosen


def settle_kinds(shape: Shape, label: int, *, fills_means: bool, has_categories: bool) -> Shape:
    """Return a shape in which the columns without a value have the kind to read them as."""
    kinds = [*shape.kinds]
    for j, kind in enumerate(kinds):
        name = shape.names[j] if shape.names else ""
        if kind == "missing" or (kind == "empty" and j == label):
            may_have_names = j == label or (has_categories and shape.na_values is not None)
            kinds[j] = "text" if may_have_names else "number"
        elif kind == "empty" and fills_means and name and not name.startswith("Unnamed: "):
            kinds[j] = "number"  # a feature that was not measured, which must not vanish
    return replace(shape, kinds=tuple(kinds))


def describe_categorical(source: Source, shape: Shape, index: int, label: int) -> str:
    """Return the advice for a categorical feature, for error messages."""
    return (
        f"{source.name}: {shape.column(index)} is categorical; encode it with "
        "categories='one-hot' (--categories one-hot), select other columns with features= "
        f"(--features), or use it as the label instead of {shape.column(label)} with "
        "label_column= (--label)"
    )


def describe(shape: Shape, index: int, label: int, chosen: Sequence[int]) -> Column:
    """Return the name, role and kind of a column."""
    role = "left out"
    if index == label:
        role = "label"
    elif index in chosen:
        role = "feature"
    elif index in shape.indices:
        role = "index"
    elif shape.kinds[index] == "empty":
        role = "empty"
    return Column(shape.names[index] if shape.names else "", role, shape.kinds[index])
