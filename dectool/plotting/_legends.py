"""Legends below the axes that explain each color, line style and marker.

The legend is anchored to the axes, so that matplotlib's layout engines reserve space for it. Its
labels are measured once; rows are then added and the font is reduced until it fits the figure.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from dectool.plotting._axes import as_label, escape_text

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.legend import Legend

_NARROW = 5.0
"""Figures narrower than this [inch] skip the largest font size."""
_FORMULA = re.compile(r"(?<!\\)\$.*?(?<!\\)\$")
_SIZES = (8.0, 7.0, 6.0, 5.0)
"""Candidate font sizes [point]; the first that leaves enough space for the curves is used."""
_SHARE = 0.3
"""Maximum fraction of the figure's height for the legend."""
_GAP = 0.04
"""Gap between the axis labels and the legend [inch]."""
_HANDLE, _BESIDE, _BETWEEN, _ABOVE = 3.0, 0.6, 1.2, 0.3
"""Handle length, handle-to-text padding, column spacing and row spacing, in font-size units."""
_LETTER = 0.55
"""Average character width, in font-size units."""


class LegendSection(NamedTuple):
    """A section of a legend: a title, and pairs of a handle and its label."""

    title: str
    entries: Sequence[tuple[Any, str]]


def collect_labels(axes: Axes) -> LegendSection:
    """Return the labeled curves of the axes as an untitled legend section."""
    handles, labels = axes.get_legend_handles_labels()
    return LegendSection("", list(zip(handles, labels, strict=True)))


def draw_legend(axes: Axes, parts: Sequence[LegendSection]) -> None:
    """Draw the sections side by side below the axes, in as few rows as the width allows.

    A figure without a layout engine gets the constrained layout, so that the legend is not clipped.
    Manually positioned axes get the legend inside.
    """
    parts = [part for part in parts if part.entries]
    if not parts:
        return
    figure: Any = axes.figure
    if axes.get_subplotspec() is None:
        _create_legend(axes, _arrange_columns(parts, 99), _SIZES[0]).set_loc("best")
        return
    if figure.get_layout_engine() is None:
        figure.figure.set_layout_engine("constrained")  # a subfigure's is its root
    free, left, below = _measure_margins(axes)
    wide, high = free * 72.0, _SHARE * figure.bbox.height / figure.dpi * 72.0
    widths, heights = _measure_labels(axes, parts)
    most = max(len(part.entries) for part in parts)
    narrow = figure.bbox.width < figure.dpi * _NARROW
    for size in _SIZES[int(narrow) :]:
        for lines in range(1, most + 1):
            columns = _arrange_columns(parts, lines)
            if _legend_width(columns, widths) * size <= wide:
                break
        if (lines + _has_titles(parts)) * (heights + _ABOVE) * size <= high:
            break
    legend = _create_legend(axes, columns, size)
    centered = _legend_width(columns, widths) * size <= wide - 72.0 * left
    _place(axes, legend, below, centered=centered)


def wrap_label(axes: Axes, name: str) -> str:
    """Escape a label and wrap it to fit below the axes."""
    wide = 72.0 * _cell_width(axes) / _SIZES[1] - _HANDLE - _BESIDE
    width = max(20, int(0.9 * wide / _LETTER))
    name = escape_text(name)
    formulas = _FORMULA.findall(name)
    # A formula must stay on one line, where it takes about half the width of its source.
    text = _FORMULA.sub(lambda match: "\0" + "\1" * (len(match[0]) // 2), name)
    lines = textwrap.wrap(text, width, break_long_words="$" not in name)
    return as_label(re.sub("\0\1*", lambda _: formulas.pop(0), "\n".join(lines)) or name)


def _measure_margins(axes: Axes) -> tuple[float, float, float]:
    """Return the width available for the legend, and the axes' left and lower margins [inch]."""
    from matplotlib.layout_engine import TightLayoutEngine

    figure: Any = axes.figure
    tight = isinstance(figure.get_layout_engine(), TightLayoutEngine)
    across, up = axes.xaxis.get_tightbbox(), axes.yaxis.get_tightbbox()
    below = 0.0 if across is None else axes.bbox.y0 - across.y0
    right = 0.0 if across is None else across.x1 - axes.bbox.x1
    left = 0.0 if up is None else axes.bbox.x0 - up.x0
    left, right, below = (max(0.0, length) / figure.dpi for length in (left, right, below))
    return _cell_width(axes) - right - (0.32 if tight else 0.12), left, below


def _cell_width(axes: Axes) -> float:
    """Return the width of the axes' cell in the subplot grid [inch]."""
    place, figure = axes.get_subplotspec(), axes.figure
    if place is None:
        return float(axes.bbox.width / figure.dpi)
    share = len(place.colspan) / place.get_gridspec().ncols
    return float(share * figure.bbox.width / figure.dpi)


_Column = list[tuple[Any, str]]


def _has_titles(parts: Sequence[LegendSection]) -> bool:
    return len(parts) > 1 and any(part.title for part in parts)


def _arrange_columns(parts: Sequence[LegendSection], lines: int) -> list[_Column]:
    """Arrange the entries in columns of ``lines`` rows, below a title row if there are titles.

    Entries without a handle are titles or padding.
    """
    columns = []
    for part in parts:
        for start in range(0, len(part.entries), lines):
            column = list(part.entries[start : start + lines])
            if _has_titles(parts):
                column.insert(0, (None, "" if start else part.title))
            columns.append(column)
    longest = max(map(len, columns))
    return [[*column, *[(None, "")] * (longest - len(column))] for column in columns]


def _measure_labels(axes: Axes, parts: Sequence[LegendSection]) -> tuple[dict[str, float], float]:
    """Return the width of each label and the maximum height, in font-size units."""
    size = 10.0
    boxes = {}
    probe = axes.text(0.0, 0.0, "", fontsize=size, transform=axes.transAxes)
    for text in {"", *(part.title for part in parts), *(t for p in parts for _, t in p.entries)}:
        probe.set_text(text)
        boxes[text] = probe.get_window_extent()
    probe.remove()
    scale = 72.0 / (axes.figure.dpi * size)
    widths = {text: box.width * scale if text else 0.0 for text, box in boxes.items()}
    return widths, max(1.0, *(box.height * scale for text, box in boxes.items() if text))


def _legend_width(columns: Sequence[_Column], widths: dict[str, float]) -> float:
    """Return the width of a legend, in font-size units."""
    texts = sum(max(widths[text] for _, text in column) for column in columns)
    return texts + len(columns) * (_HANDLE + _BESIDE + _BETWEEN) - _BETWEEN


def _create_legend(axes: Axes, columns: Sequence[_Column], size: float) -> Legend:
    from matplotlib.lines import Line2D

    entries = [entry for column in columns for entry in column]
    blank = Line2D([], [], linestyle="none")
    legend = axes.legend(
        [blank if handle is None else handle for handle, _ in entries],
        [text for _, text in entries],
        loc="upper center",
        ncols=len(columns),
        fontsize=size,
        frameon=False,
        handlelength=_HANDLE,
        handletextpad=_BESIDE,
        columnspacing=_BETWEEN,
        labelspacing=_ABOVE,
        borderpad=0.0,
        borderaxespad=0.0,
    )
    for text, (handle, _) in zip(legend.get_texts(), entries, strict=True):
        if handle is None:
            text.set_fontstyle("italic")
    return legend


def _place(axes: Axes, legend: Legend, below: float, *, centered: bool) -> None:
    """Anchor the legend below the x-axis labels, centered or right-aligned.

    Right alignment lets a wide legend extend under the y-axis labels.
    """
    from matplotlib.transforms import ScaledTranslation

    figure: Any = axes.figure
    down = ScaledTranslation(0.0, -below - _GAP, figure.dpi_scale_trans)
    legend.set_loc("upper center" if centered else "upper right")
    legend.set_bbox_to_anchor((0.5 if centered else 1.0, 0.0), axes.transAxes + down)
