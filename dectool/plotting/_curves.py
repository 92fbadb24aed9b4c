"""Curves of histories and comparisons."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool._history_columns import (
    AGAINST_OPTIMUM,
    ALIASES,
    COSTS,
    KEYS,
    KNOWN,
    has_negative_gap,
    main_column,
    require_number,
)
from dectool._utils._text import nearest
from dectool._utils._types import Floats
from dectool.errors import ArgumentError
from dectool.plotting._axes import as_label, escape_text, label_axes, new_axes
from dectool.plotting._data import ComparisonData, HistoryData, TrainingData
from dectool.plotting._labels import distinguish_labels, shorten_labels
from dectool.plotting._legends import LegendSection, collect_labels, draw_legend, wrap_label
from dectool.plotting._line_styles import CurveStyles
from dectool.plotting._sweeps import name_settings

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_Names = tuple[str, ...]

_BEYOND = 30.0
"""Diverged curves are cut off at this multiple of the largest other value."""
_CROWD = 12
"""With more curves than this, each gets half as many markers."""
_MOST_LINES = 10_000
"""Most entries of an array that are drawn."""
_NOISY = 8
"""A band has no outline if its edge turns more often than this."""
AVERAGES: dict[str, Any] = {"median": np.median, "mean": np.mean}
_SETTINGS = ("weights", "problem", "channel", "network", "compute", "batch_size", "seed")
"""Entries of a history's ``about`` that may tell its curve from another."""
_NAMED = "_dectool_named"
"""Attribute of a line with a default label: its name, its settings, and that label."""


def draw_history(
    history: HistoryData, y: str, x: str, ax: Axes | None, line: dict[str, Any]
) -> Axes:
    """Plot one column of a history against another; see :meth:`dectool.History.plot`."""
    y, x = check_columns([history.records], y, x)
    check_clock(y, x, [history.records], "this run")
    values, along = history[y].astype(float), history[x].astype(float)
    keys = ["algorithm"] if history.about.get("ignores_topology") else ["algorithm", "topology"]
    name = ", ".join(escape_text(history.about[key]) for key in keys)
    axes = new_axes() if ax is None else ax
    shown = np.isfinite(values) & (values > set_scale(axes, y, [history.records]))
    label_axes(axes, x, y, history.about.get("replaced", ()))
    if values.ndim > 1:
        _draw_entries(axes, along, np.where(shown, values, np.nan), normalize_line(line))
        draw_legend(axes, [collect_labels(axes)])
        return axes
    settings = {key: history.about[key] for key in _SETTINGS if key in history.about}
    settings = {**history.about.get("parameters", {}), **settings, "y": y}
    draw_line(axes, along[shown], values[shown], name, settings, line)
    return axes


def _draw_entries(axes: Axes, along: Floats, values: Floats, look: dict[str, Any]) -> None:
    """Draw a line for each entry of an array (records, ...); a label names all, or each color."""
    colors = next(length for length in reversed(values.shape) if length > 1)
    styles = CurveStyles(colors, first=_count_styles(axes))
    labels = look.get("label")
    if labels is None or isinstance(labels, str):
        labels = [labels]
    elif len(labels := [escape_text(str(label)) for label in labels]) != colors:
        raise ArgumentError(
            f"label has {len(labels)} names; pass one, or one for each of the {colors} colors"
        )
    for number, entry in enumerate(values.reshape(len(along), -1).T):
        own = {"color": styles.of(number % colors)["color"], "linewidth": 1.0, **look}
        axes.plot(
            along, entry, **{**own, "label": labels[number] if number < len(labels) else None}
        )


def draw_line(
    axes: Axes,
    along: Floats,
    values: Floats,
    name: str,
    settings: Mapping[str, Any],
    line: dict[str, Any],
) -> None:
    """Draw one curve in a style that the axes do not use yet, and update the legend."""
    drawn = _count_styles(axes)
    look = {
        **CurveStyles(first=drawn).of(),
        "markevery": space_markers(drawn),
        "label": wrap_label(axes, name),
    }
    (curve,) = axes.plot(along, values, **{**look, **normalize_line(line)})
    if "label" not in line:
        vars(curve)[_NAMED] = (name, settings, curve.get_label())
        _relabel_lines(axes)
    draw_legend(axes, [collect_labels(axes)])


def _relabel_lines(axes: Axes) -> None:
    """Make the default labels distinct; a label that the user has set stays."""
    curves = {}
    for curve in axes.lines:
        if _NAMED in vars(curve):
            name, settings, label = vars(curve)[_NAMED]
            if label == curve.get_label():
                curves[curve] = (name, settings)
    for curve, text in zip(curves, distinguish_labels([*curves.values()]), strict=True):
        curve.set_label(wrap_label(axes, text))
        vars(curve)[_NAMED] = (*curves[curve], curve.get_label())


def draw_training(
    curves: TrainingData, y: str, x: str, ax: Axes | None, line: dict[str, Any]
) -> Axes:
    """Plot one training metric against another; see :meth:`dectool.optim.Curves.plot`."""
    x = "time" if x == "seconds" else x
    along, values = curves[x], curves[y]
    check_clock(y, x, [curves.records], "this run")
    axes = new_axes() if ax is None else ax
    label_axes(axes, x, y)
    logged = ~np.isnan(values)
    draw_line(axes, along[logged], values[logged], curves.name, {"y": y}, line)
    return axes


def draw_comparison(
    comparison: ComparisonData,
    y: str,
    x: str,
    ax: Axes | None,
    line: dict[str, Any],
    average: str = "median",
) -> Axes:
    """Plot every configuration of a comparison; see :meth:`dectool.Comparison.plot`."""
    recorded = [run.records for run in comparison if run.records]
    y, x = check_columns(recorded, y, x)
    groups, settings = {}, []
    for key, runs in comparison.groups().items():
        tables = [run.records for run in runs if run.records]
        if tables:
            groups[key] = tables
            settings.append(runs[0].settings)
            check_clock(y, x, tables, f"the run {', '.join(key)}")
    fields = [field for key in groups for field in key]
    short = dict(zip(fields, shorten_labels(fields), strict=True))
    groups = {tuple(short[field] for field in key): tables for key, tables in groups.items()}
    axes = new_axes() if ax is None else ax
    before, drawn = collect_labels(axes), _count_styles(axes)
    line, ways = normalize_line(line), _assign_styles(list(groups))
    values = [list(dict.fromkeys(_select_fields(key, way) for key in groups)) for way in ways]
    colored, dashed, marked, *_ = (*map(len, values), 1, 1, 1)
    looks = CurveStyles(colored, dashed, marked, first=drawn)
    top, chosen = find_cutoff(comparison, y), name_settings(settings)
    bottom = set_scale(axes, y, recorded)
    for number, (key, tables) in enumerate(groups.items()):
        places = [
            known.index(_select_fields(key, way)) for known, way in zip(values, ways, strict=True)
        ]
        names = [key[0], key[1], *(key[i] for way in ways for i in way if i > 1)]
        look = {**looks.of(*places), "markevery": space_markers(number, len(groups))}
        is_varied = any(1 in way for way in ways)
        if key[0] in comparison.about.get("ignores_topology", ()) and not is_varied:
            del names[1]
        label = as_label(", ".join(names))
        if any(chosen):
            names = [key[0], *(key[i] for way in ways for i in way if i > 0), chosen[number]]
            label = wrap_label(axes, ", ".join(filter(None, names)))
        look = {**look, "label": label, **line}
        draw_average(axes, tables, y, x, (bottom, top), look, len(groups), average)
    label_axes(axes, x, y, comparison.about.get("replaced", ()))
    shown = {name: value for name, value in line.items() if name != "label"}
    # A section for each style cannot name swept values, which differ from curve to curve.
    parts = (
        [before, *_build_legend(axes, looks, ways, values, shown)]
        if ways and not any(chosen)
        else [collect_labels(axes)]
    )
    draw_legend(axes, parts)
    return axes


def check_average(average: Any) -> None:
    """Raise an ``ArgumentError`` for an unknown average over the seeds."""
    if not isinstance(average, str) or average not in AVERAGES:
        raise ArgumentError(f"average={average!r} is unknown; pass 'median' or 'mean'")


def draw_average(
    axes: Axes,
    tables: Sequence[Mapping[str, Any]],
    y: str,
    x: str,
    limits: tuple[float, float],
    look: dict[str, Any],
    many: int,
    average: str,
) -> None:
    """Draw the average over the seeds and its band, up to the shortest run, as one of ``many``."""
    length = min(len(table[y]) for table in tables)
    values = np.array([table[y][:length] for table in tables], dtype=np.float64)
    along = np.mean([table[x][:length] for table in tables], axis=0)
    if values.ndim > 2:
        middle = AVERAGES[average](values, axis=0)
        shown = (middle > limits[0]) & (np.abs(middle) <= limits[1])
        _draw_entries(axes, along, np.where(shown, middle, np.nan), look)
        return
    along, low, middle, high = _summarize_seeds(along, values, average, *limits)
    axes.plot(along, middle, **look)
    if len(tables) > 1:
        _draw_band(axes, (along, low, high), look, many)


def set_scale(axes: Axes, y: str, tables: Sequence[Mapping[str, Any]]) -> float:
    """Choose the scale of the y axis; return the value at or below which nothing can be shown."""
    linear = y == "accuracy" or (y == "gap" and any(map(has_negative_gap, tables)))
    earlier = (np.asarray(line.get_ydata(), float) for line in axes.lines)
    if any(np.ndim(table[y]) > 1 for table in tables):
        linear = not any(_decays(table[y]) for table in tables)
        linear |= any((drawn < 0.0).any() for drawn in (*earlier, *(table[y] for table in tables)))
    elif y == "objective" or y not in KNOWN:
        values = np.concatenate([[], *earlier, *(table[y] for table in tables)])
        sizes = values[np.isfinite(values) & (values > 0.0)]
        wide = sizes.size and (y == "objective" or sizes.max() > 100.0 * sizes.min())
        linear = not wide or bool((values < 0.0).any())
    axes.set_yscale("linear" if linear else "log")
    return -np.inf if linear else 0.0


def _decays(arrays: Floats) -> bool:
    """Return whether the largest entry falls by more than two decades, as that of errors does."""
    largest = np.fmax.reduce(arrays.reshape(len(arrays), -1), axis=1)
    return bool(np.fmax.reduce(largest) > 100.0 * largest[-1])


def find_cutoff(comparison: Iterable[Any], y: str) -> float:
    """Return the value up to which curves are drawn, so that diverged ones do not hide others."""
    lost = [run.status == "diverged" for run in comparison if run.records]
    if y in COSTS or not any(lost):
        return np.inf
    tables = [run.records for run in comparison if run.records]
    seen = [table[y][:1] if gone else table[y] for table, gone in zip(tables, lost, strict=True)]
    return _BEYOND * float(np.nanmax(np.abs(np.concatenate(seen, axis=None).astype(float))))


@np.errstate(over="ignore", invalid="ignore")  # of diverged runs
def _summarize_seeds(
    along: Floats, values: Floats, average: str, bottom: float, top: float
) -> Floats:
    """Return x, and the average of some values (seeds, records) between its band; (4, records).

    The band of a median is the interquartile range, and that of a mean one standard error. Records
    are dropped unless they are finite, above ``bottom`` and at most ``top``.
    """
    shown = np.isfinite(values).all(axis=0)
    if average == "median":
        shown &= (values > bottom).all(axis=0)
        band = np.quantile(values[:, shown], (0.25, 0.5, 0.75), axis=0)
    else:
        mean = values.mean(axis=0)
        shown &= mean > bottom
        error = values.std(axis=0) / np.sqrt(max(1, len(values) - 1))
        # If one seed dominates, the band would reach far below all others on a logarithmic axis.
        low = np.maximum(mean - error, np.where(values > bottom, values, mean).min(axis=0))
        band = np.stack([low, mean, mean + error])[:, shown]
    drawn: Floats = np.stack([along[shown], *band])
    return drawn[:, drawn[2] <= top]


def _assign_styles(keys: list[_Names]) -> list[tuple[int, ...]]:
    """Assign the varying key fields to styles: first color, then line style, then marker."""
    varied = [i for i in range(len(KEYS)) if len({key[i] for key in keys}) > 1]
    ways: list[tuple[int, ...]] = [(i,) for i in varied[:2]]
    return [*ways, tuple(varied[2:])] if varied[2:] else ways


def _select_fields(key: _Names, way: tuple[int, ...]) -> _Names:
    return tuple(key[i] for i in way)


def _build_legend(
    axes: Axes,
    looks: CurveStyles,
    ways: list[tuple[int, ...]],
    values: list[list[_Names]],
    line: dict[str, Any],
) -> list[LegendSection]:
    """Return the legend sections for colors, line styles and markers."""
    from matplotlib.lines import Line2D

    parts = []
    for way, known, look in zip(ways, values, (looks.color, looks.dash, looks.mark), strict=False):
        handles = [Line2D([], [], **{**look(number), **line}) for number in range(len(known))]
        texts = [wrap_label(axes, ", ".join(names)) for names in known]
        title = ", ".join(KEYS[i] for i in way)
        parts.append(LegendSection(title, list(zip(handles, texts, strict=True))))
    return parts


def _draw_band(axes: Axes, band: tuple[Any, Any, Any], look: dict[str, Any], many: int) -> None:
    """Shade the range over the seeds, with edges in the curve's line style if they are smooth."""
    from matplotlib.colors import to_rgba

    turns = np.count_nonzero(np.diff(band[2][1:] > band[2][:-1]))
    is_noisy = turns > _NOISY
    axes.fill_between(
        *band,
        facecolor=to_rgba(look["color"], 0.6 / (many + 2)),
        edgecolor=to_rgba(look["color"], 0.0 if is_noisy else 0.8),
        linestyle=look["linestyle"],
        linewidth=0.5,
    )


def normalize_line(line: Mapping[str, Any]) -> dict[str, Any]:
    """Expand aliases in line arguments, so that ``c`` overrides the default ``color``."""
    from matplotlib.cbook import normalize_kwargs
    from matplotlib.lines import Line2D

    given = dict(normalize_kwargs(dict(line), Line2D))
    if isinstance(given.get("label"), str):
        given["label"] = escape_text(given["label"])
    # An explicit marker is drawn at every point.
    return {"markevery": None, **given} if "marker" in given else given


def _count_styles(axes: Axes) -> int:
    """Return the number of distinct styles already used on the axes."""
    return len({(str(line.get_color()), str(line.get_marker())) for line in axes.lines})


def space_markers(number: int, many: int = 1) -> tuple[float, float]:
    """Return a curve's ``markevery``: offset and spacing, as fractions of the axes' diagonal.

    The offsets follow the golden ratio, so that the markers of coinciding curves do not overlap.
    """
    apart = 0.34 if many > _CROWD else 0.17
    return (apart * (0.05 + 0.618 * number % 1.0), apart)


def check_columns(tables: Sequence[Mapping[str, Any]], y: str, x: str) -> tuple[str, str]:
    """Validate column names, and resolve the aliases that are not columns themselves."""
    columns = [*dict.fromkeys([*KNOWN, *(name for table in tables for name in table)])]
    for name in (y, x):
        if name not in (*columns, *ALIASES):
            hint = nearest(name, columns)
            known = "" if hint.startswith("known") else f" Available: {', '.join(columns)}"
            raise ArgumentError(f"no column {name!r}; {hint}{known}")
    y, x = (name if name in columns else ALIASES[name] for name in (y, x))
    _check_known(y, x, tables)
    for table in tables:
        require_number("the x axis", x, np.shape(table[x])[1:])
        if (entries := np.size(table[y][:1])) > _MOST_LINES:
            raise ArgumentError(
                f"y={y!r} has {entries:,} entries, too many for a line each; record fewer, or plot "
                f"a part of records[{y!r}] with Matplotlib"
            )
    return y, x


def _check_known(y: str, x: str, tables: Sequence[Mapping[str, Any]]) -> None:
    """Raise if the runs have no values for a column."""
    for axis, name in (("y", y), ("x", x)):
        may_lack = name in (*AGAINST_OPTIMUM, "objective", *COSTS)
        empty = (
            name not in t or (may_lack and len(t[name]) and np.isnan(t[name]).all()) for t in tables
        )
        if not tables or not (all(empty) or any(name not in table for table in tables)):
            continue
        why = "the problem does not provide it"
        if name in COSTS:
            why = "the run was saved by a release that did not count them"
        elif main_column(tables[0]) == "consensus_error":
            why = "the run has no problem"
        fix = "'step'" if axis == "x" else repr(main_column(tables[0]))
        raise ArgumentError(
            f"{axis}={name!r} has no value in any record, because {why}; plot {fix}"
        )


def check_clock(y: str, x: str, tables: Sequence[Mapping[str, Any]], whose: str) -> None:
    """Raise if an axis shows time but the run has no timing."""
    if "time" in (x, y) and not all(np.max(table["time"]) > 0.0 for table in tables):
        name = "x" if x == "time" else "y"
        raise ArgumentError(
            f'{name}="time", but {whose} has no timing: no time elapsed. Run it with '
            "network=dectool.sim.AlphaBeta(latency=1e-3), with compute=, or both (backend "
            '"stacked" or "sim"), or plot against "step" or "bytes"'
        )
