"""Figures of training runs over seeds, and of a swept hyperparameter."""

from __future__ import annotations

import textwrap
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from dectool._utils._text import duration
from dectool.plotting._axes import as_label, label_axes, new_axes
from dectool.plotting._curves import AVERAGES, _count_styles, normalize_line, space_markers
from dectool.plotting._labels import shorten_labels
from dectool.plotting._legends import LegendSection, collect_labels, draw_legend, wrap_label
from dectool.plotting._line_styles import INK, CurveStyles
from dectool.plotting._sweeps import (
    format_values,
    name_settings,
    scale_results,
    scale_swept,
    thin_labels,
)

if TYPE_CHECKING:
    from matplotlib.axes import Axes

Names = tuple[str, str]
"""The labels encoded by a curve's color and by its line style."""

_WIDE = 10.0
"""The cost axis is logarithmic if the longest run exceeds the shortest by more than this factor."""
_START = 10
"""The first 1/_START of a run is ignored for the y limits, so that its end is readable."""
_CROSS, _ROWS = 0.04, 8
"""Height of a row of crosses, as a fraction of the axes, and the largest number of rows."""
_HUGE = 1e100
"""A larger final value counts as diverged; the margins of an axis would overflow near 1e308."""


class SweepPoint(NamedTuple):
    """The final values of a setting, one per seed, and the other swept values chosen for it."""

    finals: Sequence[float]
    chosen: Mapping[str, Any]


def draw_seeds(
    groups: Mapping[Names, Sequence[Mapping[str, Any]]],
    chosen: Mapping[Names, Mapping[str, Any]],
    y: str,
    x: str,
    target: float | None,
    ax: Axes | None,
    line: Mapping[str, Any],
    average: str,
) -> Axes:
    """Draw the average and the range of each group of records, and a line at the target.

    The legend names the swept values that were ``chosen`` for each group.
    """
    axes = new_axes() if ax is None else ax
    key, ends, seen = _Legend(axes, {names: chosen[names] for names in groups}, line), [], []
    for number, (names, tables) in enumerate(groups.items()):
        length = min(len(table[y]) for table in tables)
        along, values = (np.array([table[name][:length] for table in tables]) for name in (x, y))
        along = AVERAGES[average](along, axis=0)
        middle = AVERAGES[average](values, axis=0)
        shown = np.isfinite(middle)
        look = {"markevery": space_markers(number, len(groups)), **key.look(names)}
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
            later: Any = values[:, length // _START :]
            seen.append(later[np.isfinite(later)])
    if target is not None and np.isfinite(target):
        axes.axhline(target, color=INK, linewidth=0.6, zorder=2)
        placement = {"xycoords": ("axes fraction", "data"), "va": "bottom", "fontsize": "small"}
        axes.annotate("target", (0.01, target), color=INK, **placement)  # type: ignore[arg-type]
        if seen:
            seen.append(np.array([target]))
    if seen and not key.before.entries and (spread := np.ptp(both := np.concatenate(seen))):
        axes.set_ylim(both.min() - 0.05 * spread, both.max() + 0.05 * spread)
    if x != "step" and ends and max(ends) > _WIDE * min(ends) > 0:
        axes.set_xscale("log", nonpositive="mask")
        axes.set_xlim(left=min(ends) / (2 * _START))
    label_axes(axes, x, y)
    key.draw()
    return axes


def draw_sweep(
    groups: Mapping[Names, Mapping[Any, SweepPoint]],
    y: str,
    x: str,
    ax: Axes | None,
    line: Mapping[str, Any],
    average: str,
    *,
    linear: bool = False,
) -> Axes:
    """Draw the average and the range of final values by hyperparameter; NaN as a cross on top.

    Other swept values are named in the legend if a whole curve shares them, else at each point.
    The y axis suits the values, unless it has to be ``linear``.
    """
    axes = new_axes() if ax is None else ax
    shared = {names: _find_shared(list(points.values())) for names, points in groups.items()}
    key = _Legend(axes, shared, line)
    swept = list(dict.fromkeys(value for points in groups.values() for value in points))
    numeric = all(type(value) in (int, float) and np.isfinite(value) for value in swept)
    swept = sorted(swept) if numeric else swept
    positions = {value: value if numeric else k for k, value in enumerate(swept)}
    seen = [v for one in axes.lines if one.get_transform() is axes.transData for v in _ys(one)]
    crossed = 0
    for names, points in groups.items():
        look, rows, lost = key.look(names), [], []
        for value in sorted(points, key=positions.__getitem__):
            finals = [one for one in points[value].finals if abs(one) < _HUGE]
            if len(finals) < len(points[value].finals):
                lost.append(positions[value])
            seen += finals
            finals = finals or [np.nan]
            rows.append((positions[value], AVERAGES[average](finals), min(finals), max(finals)))
            specific = {k: v for k, v in points[value].chosen.items() if k not in shared[names]}
            if specific and np.isfinite(finals[0]):
                _name_point(axes, name_settings([specific])[0], rows[-1][:2], look["color"])
        along, middle, low, high = np.array(rows).T
        axes.plot(along, middle, **{**look, "marker": look["marker"] or "."})
        axes.vlines(along, low, high, color=look["color"], linewidth=0.8)
        if lost:
            top = {"transform": axes.get_xaxis_transform(), "color": look["color"]}
            axes.plot(lost, [0.97 - _CROSS * (crossed % _ROWS)] * len(lost), "x", **top)
            crossed += 1
    if numeric:
        scale_swept(axes, swept)
    if not linear:
        scale_results(axes, seen)
    _fit_limits(axes, list(positions.values()), seen, min(crossed, _ROWS))
    texts = [as_label(text) for text in shorten_labels(format_values(swept))]
    axes.set_xticks(list(positions.values()), thin_labels(texts) if numeric else texts)
    axes.set_xticks([], minor=True)
    axes.set(xlabel=as_label(x), ylabel=as_label(f"final {y}"))
    key.draw(crosses=bool(crossed))
    return axes


def draw_step_times(times: Mapping[str, tuple[float, float]], axes: Axes) -> None:
    """Draw a bar for each name: the computation and the exposed communication of a step [s]."""
    parts, positions = np.array(list(times.values())), range(len(times))
    totals = parts.sum(axis=1)
    unit, scale = ("s", 1.0) if totals.max() >= 1.0 else ("ms", 1e3)
    computing, exposed = scale * parts.T
    axes.barh(positions, computing, 0.6, color="0.75", label="computation")
    bars = axes.barh(positions, exposed, 0.6, computing, color="0.3", label="exposed communication")
    axes.bar_label(bars, [duration(total) for total in totals], padding=3)
    axes.set_yticks(positions, [as_label(textwrap.fill(name, 32)) for name in times])
    axes.set(xlabel=f"time per step [{unit}]", xlim=(0.0, 1.2 * scale * totals.max()))
    axes.invert_yaxis()
    axes.figure.legend(loc="outside lower right", ncols=2, frameon=False, fontsize="small")


def draw_speedups(
    curves: Mapping[str, Mapping[float, float]], rate: float | None, baseline: str, axes: Axes
) -> None:
    """Draw each strategy's speedup by the factor that divides the network's bandwidth.

    The axis has the bandwidth if the network has one ``rate`` [byte/s], else multiples of its own.
    """
    from matplotlib.ticker import EngFormatter, LogLocator, NullFormatter

    here = 1.0 if rate is None else 8 * rate
    # Strategies without a curve keep their place, so that colors are those of the other figures.
    key = _Legend(axes, {(name, ""): {} for name in (baseline, *curves)}, {})
    axes.axhline(1.0, **{**key.look((baseline, "")), "marker": ""})
    for name, speedups in filter(lambda item: item[1], curves.items()):
        look = key.look((name, ""))
        along = [here / factor for factor in speedups]
        axes.plot(along, [*speedups.values()], **{**look, "marker": look["marker"] or "."})
    axes.axvline(here, color=INK, linewidth=0.6, zorder=1)
    placement: dict[str, Any] = {"xycoords": ("data", "axes fraction"), "va": "top"}
    axes.annotate(" this network", (here, 0.98), color=INK, fontsize="small", **placement)
    axes.set(xscale="log", yscale="log", ylabel="speedup")
    if rate is None:
        axes.set_xlabel("bandwidth, as a multiple of this network's")
        axes.xaxis.set_major_formatter("{x:g}")
    else:
        axes.set_xlabel("bandwidth [bit/s]")
        axes.xaxis.set_major_formatter(EngFormatter())
    axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    axes.yaxis.set_major_formatter("{x:g}")
    axes.yaxis.set_minor_formatter(NullFormatter())
    if (limits := axes.get_ylim())[1] < 4 * limits[0]:  # too few ticks
        axes.set_yscale("linear")
    key.draw()


def _ys(line: Any) -> list[float]:
    return [value for value in line.get_xydata()[:, 1].tolist() if np.isfinite(value)]


def _find_shared(points: Sequence[SweepPoint]) -> dict[str, Any]:
    """Return the other swept values that are the same for all points with a final value."""
    chosen = [point.chosen for point in points if np.isfinite(point.finals).any()]
    first = chosen[0] if chosen else {}
    return {k: v for k, v in first.items() if all(one.get(k) == v for one in chosen)}


def _name_point(axes: Axes, text: str, at: Any, color: Any) -> None:
    placement: dict[str, Any] = {"textcoords": "offset points", "ha": "center", "va": "bottom"}
    axes.annotate(as_label(text), at, (0, 3), color=color, fontsize="x-small", **placement)


def _fit_limits(axes: Axes, xs: Sequence[float], ys: Sequence[float], rows: int) -> None:
    """Fit the limits to the values, also where all runs diverged, below some rows of crosses."""
    earlier = [x for x in axes.dataLim.intervalx if np.isfinite(x)]
    for axis, values, room, set_limits in (
        (axes.xaxis, [*xs, *earlier], 0.0, axes.set_xlim),
        (axes.yaxis, ys, 1.5 * _CROSS * rows, axes.set_ylim),
    ):
        if values and min(values) < max(values):
            scale = axis.get_transform()
            low, high = scale.transform(np.array([min(values), max(values)]))
            ends = [low - 0.06 * (high - low), high + (0.06 + room) * (high - low)]
            set_limits(*scale.inverted().transform(np.array(ends)), auto=None)


class _Legend:
    """The styles of the curves, and their legend, which names the swept values of each."""

    def __init__(
        self, axes: Axes, chosen: Mapping[Names, Mapping[str, Any]], line: Mapping[str, Any]
    ) -> None:
        self._axes, self._line, self.before = axes, normalize_line(line), collect_labels(axes)
        self._colored, self._dashed = ([*dict.fromkeys(one[k] for one in chosen)] for k in (0, 1))
        self._looks = CurveStyles(len(self._colored), len(self._dashed), first=_count_styles(axes))
        self._chosen = dict(zip(chosen, name_settings(list(chosen.values())), strict=True))
        texts = [*self._colored, *self._dashed]
        self._short = dict(zip(texts, shorten_labels(texts), strict=True))

    def look(self, names: Names) -> dict[str, Any]:
        look = self._looks.of(self._colored.index(names[0]), self._dashed.index(names[1]))
        shown = names if len(self._dashed) > 1 else names[:1]
        parts = [*(self._short[name] for name in shown), self._chosen[names]]
        text = ", ".join(filter(None, parts))
        return {**look, "label": wrap_label(self._axes, text), **self._line}

    def draw(self, *, crosses: bool = False) -> None:
        from matplotlib.lines import Line2D

        cross = Line2D([], [], color=INK, marker="x", linestyle="none")
        last = LegendSection("", [(cross, "diverged or failed")] if crosses else [])
        # A section for each style cannot name values that differ from curve to curve.
        if len(self._dashed) < 2 or any(self._chosen.values()):
            entries = [*collect_labels(self._axes).entries, *last.entries]
            draw_legend(self._axes, [LegendSection("", entries)])
            return
        parts = [
            LegendSection(
                "",
                [
                    (Line2D([], [], **look(k)), wrap_label(self._axes, self._short[n]))
                    for k, n in enumerate(names)
                ],
            )
            for look, names in (
                (self._looks.color, self._colored),
                (self._looks.dash, self._dashed),
            )
        ]
        draw_legend(self._axes, [self.before, *parts, last])
