"""The figure of a study: a panel for each column of its table, and one legend."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool._utils._optional import require
from dectool.errors import ArgumentError
from dectool.plotting import _curves
from dectool.plotting._axes import as_label, escape_text, label_axes, new_figure
from dectool.plotting._labels import name_value, shorten_labels
from dectool.plotting._line_styles import CurveStyles
from dectool.plotting._sweeps import format_values

if TYPE_CHECKING:
    from matplotlib.axes import Axes

Panel = Mapping[str, Sequence[Any]]
"""The runs of each method, one per seed."""

_WIDEST = 4
"""Most panels in a row, and most values of a hyperparameter in an entry of the legend."""
_LEGEND = "dectool-methods"


def draw_panels(
    panels: Mapping[str, Panel],
    width: int,
    y: str,
    x: str,
    ax: Any,
    line: dict[str, Any],
    replaced: Sequence[str],
    average: str,
) -> Axes:
    """Draw the panels, by title, in rows of ``width``; return the axes of the first."""
    runs = [run for panel in panels.values() for group in panel.values() for run in group]
    recorded = [run.records for run in runs if run.records]
    y, x = _curves.check_columns(recorded, y, x)
    grid = _create_axes(len(panels), min(width, _WIDEST), ax)
    methods = [*dict.fromkeys(method for panel in panels.values() for method in panel)]
    styles = CurveStyles(len(methods))
    for axes, title, panel in zip(grid, shorten_labels(panels), panels.values(), strict=True):
        bottom = _curves.set_scale(axes, y, recorded)
        top = _curves.find_cutoff([run for group in panel.values() for run in group], y)
        for method, group in panel.items():
            if tables := [run.records for run in group if run.records]:
                _curves.check_clock(y, x, tables, f"the run of {method}")
                number = methods.index(method)
                look = {
                    **styles.of(number),
                    "markevery": _curves.space_markers(number, len(methods)),
                    "label": as_label(_label(method, [*panels.values()])),
                    **_curves.normalize_line(line),
                }
                _curves.draw_average(axes, tables, y, x, (bottom, top), look, len(methods), average)
        label_axes(axes, x, y, replaced)
        axes.set_title(as_label(title), fontsize="medium")
        if (place := axes.get_subplotspec()) and len(grid) > 1 and not place.is_first_col():
            axes.set_ylabel("")
    _draw_legend(grid)
    return grid[0]


def _create_axes(count: int, width: int, ax: Any) -> list[Axes]:
    """Return new axes, the given ones, or the parts of a single one."""
    rows = math.ceil(count / width)
    if ax is None:
        settings = require("matplotlib", extra="plot", purpose="drawing").rcParams
        size = tuple(settings["figure.figsize"])
        # A size that the user has set, such as the width of a page, stays.
        if count > 1 and size == (6.4, 4.8):
            size = (3.4 * width, 2.8 * rows + 0.6)
        figure = new_figure(figsize=size)
        return [figure.add_subplot(rows, width, number + 1) for number in range(count)]
    given: list[Axes] = np.ravel(ax).tolist()
    if len(given) == count:
        return given
    if len(given) != 1 or (place := given[0].get_subplotspec()) is None:
        raise ArgumentError(
            f"ax has {len(given)} axes, but the figure has {count} panels; pass one for each, or "
            "select a column, as in study.select(skew=1).plot(ax=ax)"
        )
    cells = place.subgridspec(rows, width)
    given[0].set_subplotspec(cells[0])
    return [*given, *(given[0].figure.add_subplot(cells[k]) for k in range(1, count))]


def _label(method: str, panels: Sequence[Panel]) -> str:
    """Return a method with its chosen values: one for all panels, or one for each in order."""
    settings: list[Mapping[str, Any]] = [
        panel[method][0].settings if method in panel else {} for panel in panels
    ]
    parts = [escape_text(method)]
    for name in dict.fromkeys(name for own in settings for name in own):
        texts = shorten_labels(format_values(own.get(name, "-") for own in settings))
        texts = texts[:1] if len(set(texts)) == 1 else texts
        if len(texts) <= _WIDEST:
            parts.append(name_value(name, " / ".join(texts)))
    return ", ".join(parts)


def _draw_legend(grid: Sequence[Axes]) -> None:
    """Draw the figure's legend, which keeps the entries of earlier calls, in the fewest rows."""
    figure: Any = grid[0].figure
    entries: dict[str, Any] = {}
    for earlier in [legend for legend in figure.legends if legend.get_gid() == _LEGEND]:
        labels = [text.get_text() for text in earlier.get_texts()]
        entries.update(zip(labels, earlier.legend_handles, strict=True))
        earlier.remove()
    for axes in grid:
        handles, labels = axes.get_legend_handles_labels()
        entries.update(zip(labels, handles, strict=True))
    if figure.get_layout_engine() is None:
        figure.figure.set_layout_engine("constrained")
    for rows in range(1, len(entries) + 1):
        legend = figure.legend(
            [*entries.values()],
            [*entries],
            loc="outside lower center",
            ncols=math.ceil(len(entries) / rows),
            fontsize="small",
            frameon=False,
            handlelength=3.0,
        )
        legend.set_gid(_LEGEND)
        if rows == len(entries) or legend.get_window_extent().width <= figure.bbox.width:
            break
        legend.remove()
