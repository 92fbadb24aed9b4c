"""The arguments ``tune`` and ``across`` of :func:`dectool.study`, as lists of settings."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from dectool._history_columns import KEYS, KNOWN
from dectool._studies._arguments import check_values, named
from dectool.comparison import Run
from dectool.errors import ArgumentError, ArgumentTypeError

_RESERVED = {"method", *KNOWN, *Run("", "", "", "", 0, "").row()} - {*KEYS[1:]}


class Setting(NamedTuple):
    """One point of a grid: the values that the experiment gets, and how tables show them."""

    values: dict[str, Any]
    labels: dict[str, Any]


class Method(NamedTuple):
    """A row of the table: its name, the argument ``method``, and the settings to try."""

    name: str
    value: Any
    grid: list[Setting]


def check_tune(tune: Any, across: Sequence[Setting]) -> list[Method]:
    """Return the methods with their grids."""
    if isinstance(tune, str) or not isinstance(tune, Mapping | Sequence):
        raise ArgumentTypeError(
            f"tune is {tune!r}; expected a grid for each method, such as "
            "{algorithms.DGD: {'lr': [0.01, 0.1]}}, or a list of methods"
        )
    methods = []
    for name, method in named("tune", list(tune), _name).items():
        grid = expand(f"tune[{name}]", tune[method] if isinstance(tune, Mapping) else None)
        for setting in grid:
            for shared in setting.values.keys() & across[0].values.keys():
                raise ArgumentError(
                    f"{shared} is in both tune[{name}] and across; keep it in tune to choose its "
                    "best value, or in across to show all"
                )
        methods.append(Method(name, method, grid))
    return methods


def check_across(across: Any) -> list[Setting]:
    """Return the columns of the table."""
    columns = expand("across", across)
    if len({tuple(column.values) for column in columns}) > 1:
        raise ArgumentError("the grids in across differ in their names; list the same in each")
    return columns


def expand(what: str, grid: Any) -> list[Setting]:
    """Return all combinations of a grid, or those of each in a list of grids.

    Example:
        >>> grids = [{"lr": [0.1, 1]}, {"decay": {"none": None}}]
        >>> [setting.labels for setting in expand("tune", grids)]
        [{'lr': 0.1}, {'lr': 1}, {'decay': 'none'}]
    """
    grids = grid if isinstance(grid, list | tuple) else [{} if grid is None else grid]
    if not grids or not all(isinstance(part, Mapping) for part in grids):
        raise ArgumentTypeError(
            f"{what} is {grid!r:.60}; expected values by name, such as {{'lr': [0.01, 0.1]}}"
        )
    settings: list[Setting] = []
    for part in grids:
        choices = {name: _label_values(what, name, values) for name, values in part.items()}
        for row in itertools.product(*choices.values()):
            labels = dict(zip(choices, row, strict=True))
            values = {name: choices[name][label] for name, label in labels.items()}
            settings.append(Setting(values, labels))
    if len({frozenset(setting.labels.items()) for setting in settings}) < len(settings):
        raise ArgumentError(f"the grids in {what} overlap; list each combination once")
    return settings


def _label_values(what: str, name: Any, values: Any) -> dict[Any, Any]:
    """Return the values of one name by their labels."""
    keys = check_values(what, name, values, _RESERVED)
    labels = [key if isinstance(key, int | float) else _name(key) for key in keys]
    if len(set(labels)) < len(labels):
        labels = [key if isinstance(key, int | float | str) else repr(key) for key in keys]
    # An address differs in the next process, which would not find the stored runs.
    is_unnamed = any(" at 0x" in str(label) or "\n" in str(label) for label in labels)
    if is_unnamed or not 0 < len(labels) == len(set(labels)):
        raise ArgumentError(
            f"{what}[{name!r}] is {values!r:.80}; list one or more distinct values, or name them "
            "in a dict, as in {'first': ..., 'second': ...}"
        )
    return dict(zip(labels, values.values() if isinstance(values, Mapping) else keys, strict=True))


def _name(value: Any) -> str:
    """Return the name of a class, a function, an algorithm or a topology; else the text."""
    for attribute in ("__name__", "name"):
        name = getattr(getattr(value, "func", value), attribute, None)
        if name and isinstance(name, str):
            return name
    return str(value)
