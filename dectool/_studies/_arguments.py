"""Checks of the arguments that all kinds of comparisons share."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from dectool._history_columns import KEYS, KNOWN
from dectool._utils._checks import check_int, is_int
from dectool.errors import ArgumentError, ArgumentTypeError

Sweep = Mapping[str, Sequence[Any]]

_PLACEHOLDER = re.compile(r"\{(\{[A-Za-z_]\w*\})\}|\{([A-Za-z_]\w*)\}")
_RESERVED = (*KEYS, *KNOWN, "strategy", "seed", "status", "error", "exposed", "loss", "dir")


def named(what: str, given: Any, name: Callable[[Any], str]) -> dict[str, Any]:
    """Return members by name; those of a list get their own, or their ``repr`` if it repeats."""
    if isinstance(given, Mapping):
        members = {str(key): value for key, value in given.items()}
    elif isinstance(given, Sequence) and not isinstance(given, str):
        members = _by_own_name(what, given, name)
    else:
        raise ArgumentTypeError(
            f"{what} is a {type(given).__name__}; expected a list, or a dict keyed by name"
        )
    if not members:
        raise ArgumentError(f"{what} is empty; there is nothing to compare")
    return members


def _by_own_name(what: str, given: Sequence[Any], name: Callable[[Any], str]) -> dict[str, Any]:
    try:
        short = [name(value) for value in given]
    except AttributeError as error:
        raise ArgumentTypeError(f"{what} contains an invalid entry: {error}") from error
    names = [repr(v) if short.count(s) > 1 else s for s, v in zip(short, given, strict=True)]
    if len(set(names)) < len(names):
        raise ArgumentError(
            f"{what} contains a duplicate; pass a dict keyed by name to distinguish the entries"
        )
    return dict(zip(names, given, strict=True))


def check_seeds(seeds: Any) -> tuple[int, ...]:
    """Return distinct, non-negative seeds, given them or their number."""
    if is_int(seeds):
        return tuple(range(check_int("seeds", seeds, 1)))
    if isinstance(seeds, Iterable) and not isinstance(seeds, str):
        seeds = list(seeds)
    if not isinstance(seeds, list) or not seeds:
        raise ArgumentTypeError(
            f"seeds is {seeds!r}; expected their number, or a list of seeds, such as range(5)"
        )
    for seed in seeds:
        if not is_int(seed) or seed < 0:
            raise ArgumentError(
                f"seeds contains {seed!r}; each seed must be a non-negative integer"
            )
    if len(set(seeds)) < len(seeds):
        raise ArgumentError(f"seeds={list(seeds)} contains a duplicate; seeds must be distinct")
    return tuple(map(int, seeds))


def check_sweep(sweep: Any) -> Sweep:
    """Return the distinct values of each swept name."""
    if not isinstance(sweep, Mapping | None):
        raise ArgumentTypeError(f"sweep is {sweep!r}; expected a dict such as {{'lr': [0.1, 0.3]}}")
    checked = {}
    for name, values in (sweep or {}).items():
        checked[name] = check_values("sweep", name, values, _RESERVED)
        if not 0 < len(checked[name]) == len(set(map(format_swept, checked[name]))):
            has_functions = any(map(callable, checked[name]))
            fix = ", and define functions with distinct names" if has_functions else ""
            raise ArgumentError(
                f"sweep[{name!r}] is {values!r}; list one or more distinct values{fix}"
            )
    return checked


def check_values(what: str, name: Any, values: Any, reserved: Collection[str]) -> list[Any]:
    """Check one name of a grid and its values; return those, with Python's numbers for NumPy's."""
    if not (isinstance(name, str) and name.isidentifier()) or name in reserved:
        raise ArgumentError(
            f"{what} has the name {name!r}; use an identifier that is no column of the results, "
            "such as 'lr'"
        )
    if isinstance(values, str) or not isinstance(values, Iterable):
        raise ArgumentTypeError(f"{what}[{name!r}] is {values!r:.60}; expected a list of values")
    return [value.item() if isinstance(value, np.generic) else value for value in values]


def combinations(sweep: Sweep, used: Collection[str]) -> list[dict[str, Any]]:
    """Return all combinations of the values of some swept names."""
    names = [name for name in sweep if name in used]
    return [dict(zip(names, row, strict=True)) for row in itertools.product(*map(sweep.get, names))]  # type: ignore[arg-type]


def format_swept(value: Any) -> Any:
    """Return a swept value as a table has it: as a number where possible, or else as text.

    Example:
        >>> format_swept("1e-3"), format_swept("50"), format_swept("adam"), format_swept((1, 2))
        (0.001, 50, 'adam', '(1, 2)')
    """
    if isinstance(value, (int, float)):
        return value
    for kind in (int, float):
        with suppress(ValueError):
            return kind(str(value))
    return str(getattr(value, "__name__", value))


def placeholders(text: str) -> list[str]:
    """Return the names that a text has in single braces."""
    return [match[2] for match in _PLACEHOLDER.finditer(text) if match[2]]


def filled(text: str, values: Mapping[str, Any]) -> str:
    """Return a text with values in place of its placeholders; other braces stay.

    Example:
        >>> filled('--lr={lr} {{step}} {"a": 1}', {"lr": 0.1})
        '--lr=0.1 {step} {"a": 1}'
    """
    return _PLACEHOLDER.sub(lambda match: match[1] or str(values[match[2]]), text)
