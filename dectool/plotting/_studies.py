"""Figures of training runs over seeds, and of a swept hyperparameter."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool.plotting._axes import label_axes, literal, new_axes
from dectool.plotting._curves import _count_styles, _normalize_line, _space_markers
from dectool.plotting._key import LegendSection, collect_labels, draw_legend, wrap_label
from dectool.plotting._looks import INK, CurveStyles

if TYPE_CHECKING:
    from matplotlib.axes import Axes

Names = tuple[str, str]
"""The labels encoded by a curve's color and by its line style."""

_WIDE = 10.0
"""The cost axis is logarithmic if the longest run exceeds the shortest by more than this factor."""
_START = 10
"""The first 1/_START of a run is ignored for the y limits, so that its end is readable."""


def draw_seeds(
    groups: Mapping[Names, Sequence[Mapping[str, Any]]],
    y: str,
    x: str,
    target: float | None,
    ax: Axes | None,
    line: Mapping[str, Any],
) -> Axes:
    """Draw the median and the range of each group of records, and a line at the target."""
    axes = new_axes() if ax is None else ax
    key, ends, seen = _Legend(axes, list(groups), line), [], []
    for number, (names, tables) in enumerate(groups.items()):
        length = min(len(table[y]) for table in tables)
        along, values = (np.array([table[name][:length] for table in tables]) for name in (x, y))
        along, middle = np.median(along, axis=0), np.median(values, axis=0)
        shown = np.isfinite(middle)
        look = {"markevery": _space_markers(number, len(groups)), **key.look(names)}
        if x != "step" and length and not along.any():  # it sends nothing, or takes no time
            axes.axhline(middle[-1], **{**look, "marker": ""})
        else:
            axes.plot(along[shown], middle[shown], zorder=3, **look)
            ends += [*along[shown][-1:]]
            whole = np.isfinite(values).all(axis=0)
            band = along[whole], values.min(axis=0)[whole], values.max(axis=0)[whole]
            axes.fill_between(*band, color=look["color"], alpha=0.15, linewidth=0, zorder=1)
        if (
            length
            and shown.all()
            and abs(middle[-1]) <= 2 * np.abs(middle[: 1 + length // 2]).max()
        ):
            seen.append(values[:, length // _START :][np.isfinite(values[:, length // _START :])])
    if target is not None and np.isfinite(target):
        axes.axhline(target, color=INK, linewidth=0.6, zorder=2)
        place = {"xycoords": ("axes fraction", "data"), "va": "bottom", "fontsize": "small"}
        axes.annotate("target", (0.01, target), color=INK, **place)  # type: ignore[arg-type]
        seen += [np.array([target])] * bool(seen)
    if seen and not key.before.entries and (spread := np.ptp(both := np.concatenate(seen))):
        axes.set_ylim(both.min() - 0.05 * spread, both.max() + 0.05 * spread)
    if x != "step" and ends and max(ends) > _WIDE * min(ends) > 0:
        axes.set_xscale("log", nonpositive="mask")
        axes.set_xlim(left=min(ends) / (2 * _START))
    label_axes(axes, x, y)
    key.draw()
    return axes


def draw_sweep(
    groups: Mapping[Names, Mapping[Any, Sequence[float]]],
    y: str,
    x: str,
    ax: Axes | None,
    line: Mapping[str, Any],
) -> Axes:
    """Draw the median and the range of final values by hyperparameter; NaN as a cross on top."""
    axes = new_axes() if ax is None else ax
    key = _Legend(axes, list(groups), line)
    swept = list(dict.fromkeys(value for finals in groups.values() for value in finals))
    numeric = all(type(value) in (int, float) for value in swept)
    places = {value: value if numeric else k for k, value in enumerate(swept)}
    for number, (names, finals) in enumerate(groups.items()):
        look, points = key.look(names), []
        for value in sorted(finals, key=places.__getitem__):
            found = [one for one in finals[value] if np.isfinite(one)] or [np.nan]
            points.append((places[value], np.median(found), min(found), max(found)))
            if not np.isfinite(finals[value]).all():
                top = {"transform": axes.get_xaxis_transform(), "color": look["color"]}
                axes.plot(places[value], 0.98 - 0.03 * number, "x", **top)
        along, middle, low, high = np.array(points).T
        axes.plot(along, middle, **{**look, "marker": look["marker"] or "."})
        axes.vlines(along, low, high, color=look["color"], linewidth=0.8)
    if numeric and max(swept) > 2 * min(swept) > 0:
        axes.set_xscale("log")
    axes.set_xticks(list(places.values()), [literal(str(value)) for value in swept])
    axes.set_xticks([], minor=True)
    axes.set(xlabel=literal(x), ylabel=literal(f"final {y}"))
    key.draw()
    return axes


class _Legend:
    """The styles of the curves, and their legend."""

    def __init__(self, axes: Axes, names: Sequence[Names], line: Mapping[str, Any]) -> None:
        self._axes, self._line, self.before = axes, _normalize_line(line), collect_labels(axes)
        self._colored, self._dashed = ([*dict.fromkeys(one[k] for one in names)] for k in (0, 1))
        self._looks = CurveStyles(len(self._colored), len(self._dashed), first=_count_styles(axes))

    def look(self, names: Names) -> dict[str, Any]:
        look = self._looks.of(self._colored.index(names[0]), self._dashed.index(names[1]))
        text = ", ".join(names) if len(self._dashed) > 1 else names[0]
        return {**look, "label": wrap_label(self._axes, text), **self._line}

    def draw(self) -> None:
        from matplotlib.lines import Line2D

        if len(self._dashed) < 2:
            draw_legend(self._axes, [collect_labels(self._axes)])
            return
        parts = [
            LegendSection(
                "",
                [
                    (Line2D([], [], **look(k)), wrap_label(self._axes, n))
                    for k, n in enumerate(names)
                ],
            )
            for look, names in (
                (self._looks.color, self._colored),
                (self._looks.dash, self._dashed),
            )
        ]
        draw_legend(self._axes, [self.before, *parts])
