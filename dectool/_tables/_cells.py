"""Parsing of table cells: numbers in common notations, units, and missing values."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

MISSING = frozenset(
    ["", "?", "-", "--", ".", "na", "n/a", "#n/a", "<na>", "nan", "null", "none", "missing"]
)
"""Strings that denote a missing value, in lower case."""
TRUTHS = {"true": 1.0, "false": 0.0, "yes": 1.0, "no": 0.0}
"""Numeric values of boolean strings, keyed in lower case."""

_SPACES = "\u00a0\u202f\u2009' "
_TIDY = str.maketrans({"\u2212": "-", "D": "e", "d": "e"})
_EXPONENT = r"(?:[eEdD][+-]?\d+)?"
_NUMBER = {
    ".": re.compile(rf"[+-]?(?:\d+\.?\d*|\.\d+){_EXPONENT}"),
    ",": re.compile(rf"[+-]?(?:\d+,?\d*|,\d+){_EXPONENT}"),
}
_GROUPED = {
    ".": re.compile(rf"[+-]?\d{{1,3}}(?:[,{_SPACES}]\d{{3}})+(?:\.\d*)?"),
    ",": re.compile(rf"[+-]?\d{{1,3}}(?:[.{_SPACES}]\d{{3}})+(?:,\d*)?"),
}
_GROUPS = {mark: re.compile(rf"[{'.' if mark == ',' else ','}{_SPACES}]") for mark in ".,"}
_WITH_UNIT = re.compile(
    rf"([$€£¥]|USD|EUR|GBP|CHF)?\s*[+-]?\d[\d.,{_SPACES}]*([^\W\d_]{{1,4}}|[%°][CF]?|[$€£¥])?"
)
_CURRENCIES = {"USD": "$", "EUR": "€", "GBP": "£"}
THREE_DIGITS = re.compile(r"[+-]?[1-9]\d{0,2}[.,]\d{3}")
"""A number whose mark may be a decimal mark or a thousands separator."""


def is_missing(cell: str) -> bool:
    """Return whether a cell denotes a missing value.

    Example:
        >>> is_missing(" NA "), is_missing("0")
        (True, False)
    """
    return cell.strip().lower() in MISSING


def number(cell: str, decimal: str = ".") -> float | None:
    """Parse a cell as a number with decimal mark "." or ","; ``None`` if it is not one.

    Example:
        >>> number("1,234.5"), number("1.234,5", ","), number("1 234"), number("1_0")
        (1234.5, 1234.5, 1234.0, None)
    """
    text = cell.strip()
    # float() alone would also accept "1_0", "inf" and "nan".
    if decimal == "." and text[-1:].isdigit() and "_" not in text and text.isascii():
        try:
            return float(text)  # most cells are plain numbers
        except ValueError:
            pass
    if not text.isascii():
        text = unicodedata.normalize("NFKC", text).translate(_TIDY)
    if _NUMBER[decimal].fullmatch(text):
        return float(text.translate(_TIDY).replace(",", "."))
    if _GROUPED[decimal].fullmatch(text):
        return float(_GROUPS[decimal].sub("", text).replace(",", "."))
    return None


def is_number(cell: str) -> bool:
    """Return whether a cell is a number with either decimal mark.

    Example:
        >>> is_number("1,5"), is_number("1.5"), is_number("x")
        (True, True, False)
    """
    return number(cell) is not None or number(cell, ",") is not None


class Unit(NamedTuple):
    """The prefix and suffix shared by the numbers of a column, such as "$" or "cm"."""

    before: str
    after: str

    def strip(self, cell: str) -> str:
        """Return the cell without the prefix and suffix."""
        return cell.strip().removeprefix(self.before).removesuffix(self.after).strip()


def simplify_unit(unit: str) -> str:
    """Return one spelling for a unit; case counts only where it tells mW from MW, or kb from kB.

    Example:
        >>> simplify_unit("[KG]"), simplify_unit("EUR"), simplify_unit("MW")
        ('kg', '€', 'MW')
    """
    unit = unicodedata.normalize("NFKC", unit).strip("[]() ")
    unit = _CURRENCIES.get(unit, unit)
    return unit if re.fullmatch(r"m.*|.*b", unit, re.IGNORECASE) else unit.lower()


def is_quantity(cell: str) -> bool:
    """Return whether a cell is a number, with or without a unit.

    Example:
        >>> is_quantity("5 cm"), is_quantity("5"), is_quantity("red")
        (True, True, False)
    """
    return is_number(cell) or _WITH_UNIT.fullmatch(cell.strip()) is not None


def unit_of(cells: Iterable[str]) -> Unit | None:
    """Return the unit that all numbers share, or ``None``.

    Example:
        >>> unit_of(["$3", "$4.50"]), unit_of(["5 cm", "6 mm"]), unit_of(["5", "6"])
        (Unit(before='$', after=''), None, None)
    """
    unit = None
    for cell in cells:
        if is_missing(cell):
            continue
        match = _WITH_UNIT.fullmatch(cell.strip())
        if match is None:
            return None
        parsed = Unit(match[1] or "", match[2] or "")
        if parsed == Unit("", "") or unit not in (None, parsed):
            return None
        unit = parsed
    return unit


class Marks(NamedTuple):
    """Example cells that indicate which decimal mark a table uses.

    Attributes:
        point: A cell that indicates a decimal point, such as "0.5".
        comma: A cell that parses only with a decimal comma.
        either: A cell whose comma may be a decimal mark or a thousands separator, such as "1,234".
    """

    point: str | None
    comma: str | None
    either: str | None


def marks(cells: Iterable[str]) -> Marks:
    """Find example cells that indicate which decimal mark is in use.

    Example:
        >>> marks(["1,5", "3"]), marks(["1,234"])
        (Marks(point=None, comma='1,5', either=None), Marks(point=None, comma=None, either='1,234'))
    """
    examples: dict[str, str] = {}
    for cell in cells:
        if "," not in cell and ("." not in cell or "sure ." in examples):
            continue
        text = cell.strip()
        if THREE_DIGITS.fullmatch(text):
            examples.setdefault("point" if "." in text else "either", text)
            continue
        by = [mark for mark in ".," if number(text, mark) is not None]
        if len(by) == 1:
            examples.setdefault("sure " + by[0], text)
    comma = examples.get("sure ,")
    # "1.234" is a decimal fraction unless other numbers have a decimal comma.
    point = examples.get("sure .") or (examples.get("point") if comma is None else None)
    return Marks(point, comma, examples.get("either"))


def column(cells: Sequence[str], decimal: str) -> NDArray[np.float64] | None:
    """Parse a column of plain numbers; ``None`` if a cell needs the slower parser.

    Example:
        >>> column(["1", " 2.5"], "."), column(["1", "x"], ".")
        (array([1. , 2.5]), None)
    """
    given: Any = cells if decimal == "." else [cell.replace(",", ".") for cell in cells]
    if decimal != "." and any("." in cell for cell in cells):
        return None
    try:
        values = np.array(given, dtype=np.float64)
    except ValueError:
        return None
    return values if np.isfinite(values).all() else None
