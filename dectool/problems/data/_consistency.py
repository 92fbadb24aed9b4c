"""Checks that two tables mean the same by their labels, their units and their numbers."""

from __future__ import annotations

from dectool.errors import ArgumentError
from dectool.problems.data._reading import Reading, simplify_name


def check_label(reading: Reading, other: Reading, argument: str) -> None:
    """Raise if a table lacks the other one's label column, or takes its labels from another."""
    roles = {column.name: column.role for column in reading.columns}
    label = other._label
    if label and roles.get(label) == "feature":
        raise ArgumentError(
            f"{argument} has its labels from the column {reading._label!r}, but "
            f"{other.file} from {label!r}; load both with the same label_column="
        )
    fix = "a Dataset needs labels, so add that column"
    if reading.header and other.header:
        features = [column.name for column in other.columns if column.role == "feature"]
        if label not in roles and reading._label and reading._label in features:
            raise ArgumentError(f"{argument} lacks the label {label!r} of {other.file}; {fix}")
    elif reading.columns and len(reading._list_used()) == len(other._list_used()) - 1:
        raise ArgumentError(
            f"{argument} has one column fewer than {other.file}, so it lacks the label or a "
            f"feature; {fix}"
        )


def check_numbers(reading: Reading, other: Reading) -> None:
    """Raise if a column has other units in two tables, or one has misread the other's notation."""
    for first, second in (reading, other), (other, reading):
        is_alike = first.delimiter == second.delimiter and second.decimal == ","
        if is_alike and first._decimal_basis == "assumed":
            raise ArgumentError(
                f"{second.file} has decimal commas, so the points in {first.file} may separate "
                f"thousands; load {first.file} with decimal=',' if they do, or with decimal='.'"
            )
    by_name = bool(reading.header and other.header)
    others = _list_units(other, by_name=by_name)
    for key, unit in _list_units(reading, by_name=by_name).items():
        units = unit, others.get(key, unit)
        # A bare number is taken to have the other file's unit, but 0.5 is 50%.
        if units[0] != units[1] and (all(units) or "%" in units):
            shown = [repr(unit) if unit else "no unit" for unit in units]
            raise ArgumentError(
                f"{key} has {shown[0]} in {reading.file}, but {shown[1]} in {other.file}; convert "
                "one of the files, so that the column has the same unit in both"
            )


def _list_units(reading: Reading, *, by_name: bool) -> dict[str, str]:
    """Return the unit of each numeric column that has values, by its name in a message."""
    units = {}
    for count, index in enumerate(reading._list_used() if reading._units else ()):
        name = simplify_name(reading.columns[index].name)
        key = f"the column {name!r}" if by_name else f"feature {count}"
        if (unit := reading._units[index]) is not None:
            units[key if count else "the label"] = unit
    return units
