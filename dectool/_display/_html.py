"""HTML displays of results in notebooks: a title, a short table, notes, and a small picture.

Text has the colors of the notebook's theme. A picture is drawn on a figure of its own, which pyplot
does not know.
"""

from __future__ import annotations

import base64
import functools
import io
import math
import reprlib
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from html import escape
from numbers import Real
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool._utils._text import format_size

if TYPE_CHECKING:
    from matplotlib.axes import Axes


_WHOLE, _HEAD, _TAIL = 8, 3, 3
"""Rows up to which a table is whole, and those that are left of a longer one at each end."""
_LETTERS = 60
_VALUE = 40
_NOTE = 300
_WIDTH, _HEIGHT = 3.4, 2.4
"""Size of a picture [inch]."""
_DPI = 96
_LOOK = "display: flex; flex-wrap: wrap; align-items: flex-start; gap: 0.5em"


def display[Shown](method: Callable[[Shown], str]) -> Callable[[Shown], str | None]:
    """Return a ``_repr_html_`` that never raises; for ``None``, IPython shows the ``repr``."""

    @functools.wraps(method)
    def shown(self: Shown) -> str | None:
        try:
            return method(self)
        except Exception:
            return None

    return shown


def panel(title: str, table: str, *, notes: Sequence[str] = (), picture: str = "") -> str:
    """Return a title, a table with a picture beside it, and notes below.

    Args:
        title: Plain text.
        table: HTML of :func:`table_of`.
        notes: Plain texts, a line each.
        picture: HTML of :func:`picture_of`.
    """
    above, *below = (f"<div>{escape(shorten(text, _NOTE))}</div>" for text in (title, *notes))
    return f'<div>{above}<div style="{_LOOK}">{table}{picture}</div>{"".join(below)}</div>'


def table_of(
    names: Sequence[str],
    count: int,
    row: Callable[[int], Sequence[object]],
    *,
    whole: int = _WHOLE,
) -> str:
    """Return a table of the first and the last rows, and how many lie between.

    Args:
        names: Names of the columns, which may be empty. Numbers under "bytes" get a unit.
        count: Number of rows.
        row: Function of a row's number that returns its cells; called for those that are shown.
        whole: Rows up to which none is left out.

    Example:
        >>> table_of(["x"], 1, lambda i: ["<b>"]).count("&lt;b&gt;")
        1
    """
    shown = range(count) if count <= whole else (*range(_HEAD), *range(count - _TAIL, count))
    values = [row(i) for i in shown]
    align = "".join(">" if isinstance(cell, Real) else "<" for cell in (values or [names])[0])
    rows: list[Sequence[str]] = [
        [*map(format_entry, names, cells, strict=False)] for cells in values
    ]
    if len(rows) < count:
        rows.insert(_HEAD, f"... {count - len(rows)} more ...")
    # The names of columns break, so that there is room for the picture.
    return format_html_table(names, rows, align, "table-layout: auto; width: min-content")


def format_html_table(
    head: Sequence[str], rows: Iterable[Sequence[str]], align: str = "", style: str = ""
) -> str:
    """Return an HTML table of plain texts.

    Args:
        head: Titles of the columns; without any, the table has no header.
        rows: Cells of each row. A shorter row is a heading, and a string a centered remark.
        align: "<" or ">" for each column; further columns are left-aligned.
        style: CSS of the table.
    """
    sides = ["right" if side == ">" else "left" for side in align.ljust(len(head))]

    def format_row(cells: Sequence[str], tag: str, look: str) -> str:
        parts = (
            f'<{tag} style="text-align: {side}{look}">{escape(cell)}</{tag}>'
            for cell, side in zip(cells, sides, strict=True)
        )
        return f"<tr>{''.join(parts)}</tr>"

    body, span = [], f'colspan="{len(head)}" style="text-align'
    for cells in rows:
        if isinstance(cells, str):
            body.append(f'<tr><td {span}: center">{escape(cells)}</td></tr>')
        elif len(cells) < len(head):
            body.append(f'<tr><th {span}: left">{escape(cells[0])}</th></tr>')
        else:
            body.append(format_row(cells, "td", "; white-space: nowrap"))
    above = f"<thead>{format_row(head, 'th', '')}</thead>" if any(head) else ""
    look = style and f' style="{style}"'
    return f"<table{look}>{above}<tbody>{''.join(body)}</tbody></table>"


def picture_of(draw: Callable[[Axes], object], about: str) -> str:
    """Return a small picture; nothing without matplotlib, or if it cannot be drawn.

    Args:
        draw: Draws on the axes that it is given.
        about: What it shows, for those who do not see it.
    """
    try:
        from matplotlib.figure import Figure

        from dectool.plotting._style import style

        with warnings.catch_warnings(action="ignore"), style(_WIDTH, _HEIGHT):
            figure = Figure()
            draw(figure.add_subplot())
            content = io.BytesIO()
            figure.savefig(content, format="png", dpi=2 * _DPI)
    except Exception:  # the table says it all, and a display must not fail
        return ""
    data = base64.b64encode(content.getvalue()).decode()
    size = f'width="{_WIDTH * _DPI:.0f}" height="{_HEIGHT * _DPI:.0f}"'
    return f'<img alt="{escape(about)}" {size} src="data:image/png;base64,{data}">'


def find_varying(columns: Mapping[str, Sequence[Any]]) -> tuple[list[str], dict[str, Any]]:
    """Return the names of columns that tell rows apart, and the value of each that does not.

    Columns without numbers or text are in neither.

    Example:
        >>> find_varying({"a": [1, 2], "b": ["x", "x"], "c": [math.nan, math.nan]})
        (['a'], {'b': 'x'})
    """
    differ, same = [], {}
    for name, values in columns.items():
        if not any(_says(value) for value in values):
            continue
        if len(values) > 1 and all(value == values[0] for value in values):
            same[name] = values[0]
        else:
            differ.append(name)
    return differ, same


def shorten(text: str, most: int = _LETTERS) -> str:
    """Return a text in one line, cut after ``most`` letters.

    Example:
        >>> shorten("ab  cdefghijk", 9)
        'ab cd ...'
    """
    line = " ".join(text[: 4 * most].split())
    return line if len(line) <= most else f"{line[: most - 4]} ..."


def format_cell(value: object) -> str:
    """Return a cell as plain text, a number with three digits or all of a whole one.

    Example:
        >>> format_cell(0.123456), format_cell(np.float64("nan")), format_cell(123456.7)
        ('0.123', '–', '123457')
    """
    if not isinstance(value, Real):
        return shorten(str(value))
    number = float(value)
    if math.isnan(number):
        return "–"
    whole = number.is_integer() or abs(number) >= 1e3
    return f"{number:.0f}" if whole and abs(number) < 1e9 else f"{number:.3g}"


def format_entry(column: str, value: object) -> str:
    """Return a cell as :func:`format_cell` does, but a number of whole bytes with a unit.

    Example:
        >>> format_entry("bytes", 1.2e6), format_entry("step", 1.2e6)
        ('1.2 MB', '1200000')
    """
    size = float(value) if column == "bytes" and isinstance(value, Real) else math.nan
    return format_size(size) if size == 0 or 1 <= size < math.inf else format_cell(value)


def outline(value: object) -> str:
    """Return a short text of any value, also of large ones and of those that cannot be printed.

    Example:
        >>> outline([1] * 100), outline(np.arange(100.0) / 7)
        ('[1, 1, 1, 1, 1, 1, ...]', '[ 0. 0.143 ... 14. 14.143]')
    """
    limits = reprlib.Repr()
    limits.maxother = limits.maxstring = _VALUE
    with np.printoptions(threshold=4, edgeitems=2, precision=3):
        text = str(value) if isinstance(value, np.ndarray) else limits.repr(value)
    return shorten(text, _VALUE)


def _says(value: object) -> bool:
    return not math.isnan(value) if isinstance(value, Real) else bool(value)
