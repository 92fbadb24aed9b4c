"""A comparison as one HTML file that needs nothing else."""

from __future__ import annotations

import base64
import io
import math
import re
from collections.abc import Callable, Iterator
from functools import partial
from html import escape
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool._display._html import format_cell, format_html_table
from dectool._utils._optional import require
from dectool._utils._text import duration, format_size
from dectool.comparison._run import (
    COSTS,
    REACHED,
    Run,
    count_steps,
    distinguishing,
    is_training_loss,
    label,
    list_columns,
    spell,
)
from dectool.comparison.verdict._bandwidths import state_assumption
from dectool.comparison.verdict._ranking import Ranking

if TYPE_CHECKING:
    from matplotlib.axes import Axes

    from dectool.comparison._comparison import Comparison

# The policy keeps a browser from running or loading anything, whatever a script has printed.
_HEAD = """<!DOCTYPE html>
<html lang="en"><head><meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="Content-Security-Policy"
 content="default-src 'none'; img-src data:; style-src 'unsafe-inline'">
<style>
body { font: 15px/1.5 system-ui, sans-serif; color: #222; background: #fff; max-width: 1240px;
  margin: 2em auto; padding: 0 1em }
h1 { font-size: 1.5em } h2 { font-size: 1.15em; margin-top: 1.6em }
table { border-collapse: collapse; font-variant-numeric: tabular-nums; font-size: 14px }
th, td { padding: .3em .7em; border-bottom: 1px solid #ddd }
th { border-bottom: 2px solid #888; vertical-align: bottom }
pre { background: #f5f5f5; padding: .8em; white-space: pre-wrap; overflow-wrap: anywhere }
section { overflow-x: auto } summary { cursor: pointer } li { overflow-wrap: anywhere }
code { background: #f5f5f5; padding: .15em .3em; overflow-wrap: anywhere }
figure { display: inline-block; vertical-align: top; width: 600px; max-width: 100%;
  margin: 0 1em 1em 0 }
figcaption { color: #555; text-align: center } img { width: 100% }
</style>
"""
_COLUMNS: dict[str, tuple[str, Callable[[Any], str]]] = {
    "steps_to": ("steps to target", "{:,.0f}".format),
    "time_to": ("time to target", duration),
    "bytes_to": ("data sent to target", format_size),
    "messages_to": ("messages to target", "{:,.0f}".format),
    "step": ("steps", "{:,.0f}".format),
    "time": ("time", duration),
    "bytes": ("data sent", format_size),
    "messages": ("messages", "{:,.0f}".format),
    "gradients": ("gradient evaluations", "{:,.0f}".format),
    "rate": ("contraction per step", "{:.4g}".format),
    "exposed": ("exposed communication", duration),
}
"""The title of each column of costs, and its format."""

_CAPTIONS = {
    "time": "Against time: where each run ends, and when.",
    "step": "Against steps: how much each step achieves, whatever it costs.",
    "bytes": "Against the data that all ranks have sent.",
}
_SAME_SHAPE = 1.05
"""A cost gets no figure if its ratio to a cost that has one varies less than this between runs."""

_CONTROL_CODES = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]|[\x00-\x08\x0b-\x1f]")


def html(comparison: Comparison, ranking: Ranking) -> str:
    """Return the report."""
    about = comparison.about
    title = escape(f"Comparison on {about.get('problem', '')}")
    assumptions = "".join(f"<li>{escape(phrase)}</li>" for phrase in about.get("assumptions", ()))
    sections = {
        "Result": ranking._html(),
        "Figures": "\n".join(_figures(comparison, ranking)),
        "Assumptions": assumptions and f"<ul>{assumptions}</ul>",
        "Command": _text(about.get("command", "")),
        "All runs": _runs(comparison),
        "Output of rank 0": "\n".join(
            f"<details><summary>{escape(f'{label(run)}, {run.network}: {run.status}')}</summary>"
            f"{run.directory and f'<p>Stored in <code>{escape(run.directory)}</code></p>'}"
            f"{_text(run.output)}</details>"
            for run in comparison
            if run.output
        ),
    }
    body = "\n".join(f"<h2>{k}</h2>\n<section>{v}</section>" for k, v in sections.items() if v)
    return f"{_HEAD}<title>{title}</title></head>\n<body><h1>{title}</h1>\n{body}\n</body></html>\n"


def _text(text: str) -> str:
    # A progress bar redraws its line after a carriage return.
    lines = (line.rstrip("\r").rpartition("\r")[2] for line in text.split("\n"))
    plain = _CONTROL_CODES.sub("", "\n".join(lines))
    return plain and f"<pre>{escape(plain)}</pre>"


def _runs(comparison: Comparison) -> str:
    rows = comparison._rows()
    first = comparison.runs[0]
    names = [name for name in rows[0] if len({format_cell(row[name]) for row in rows}) > 1]
    names = [name for name in names or rows[0] if name not in ("error", "directory")]
    metrics = list_columns(comparison.runs)

    def format_title(name: str) -> str:
        if name in _COLUMNS:
            return _COLUMNS[name][0]
        if name in metrics:
            return f"final {_name_metric(first, name)}"
        return "strategy" if name == "algorithm" and first.training else name

    def format_value(name: str, value: Any) -> str:
        if isinstance(value, float) and math.isnan(value):
            return "not reached" if name in REACHED else "-"
        if name in _COLUMNS:
            return _COLUMNS[name][1](value)
        return f"{value:.4g}" if isinstance(value, float) and value < 1e3 else format_cell(value)

    align = "".join("<" if isinstance(rows[0][name], str) else ">" for name in names)
    cells = ([format_value(name, row[name]) for name in names] for row in rows)
    table = format_html_table([*map(format_title, names)], cells, align)
    return f"<details><summary>{len(rows)} runs</summary>{table}</details>"


def _name_metric(run: Run, metric: str) -> str:
    return "training loss" if is_training_loss(run, metric) else spell(metric)


def _choose_costs(comparison: Comparison) -> list[str]:
    """Return the costs to draw the ranked metric against; no two give the same picture."""
    tables = [run.records for run in comparison if run.records]
    ends = {x: np.array([max(table[x], default=0) for table in tables], float) for x in _CAPTIONS}
    if comparison._is_training and ends["time"].any():
        del ends["bytes"]  # their effect is the exposed communication, which has its own figure
    chosen: list[str] = []
    for x, totals in ends.items():
        with np.errstate(all="ignore"):
            ratios = [totals / ends[shown] for shown in chosen]
        if totals.any() and not any(ratio.max() <= _SAME_SHAPE * ratio.min() for ratio in ratios):
            chosen.append(x)
    return chosen


def _figures(comparison: Comparison, ranking: Ranking) -> Iterator[str]:
    from dectool.plotting._studies import draw_speedups, draw_step_times

    metric = ranking.metric
    first = comparison.runs[0]

    def spell_axis(plot: Callable[..., Axes], y: str) -> Callable[[Axes], None]:
        def draw(ax: Axes) -> None:
            plot(ax=ax)
            if first.training:
                ax.set_ylabel(ax.get_ylabel().replace(y, _name_metric(first, y)))

        return draw

    has_seeds = first.training and len({run.seed for run in comparison}) > 1
    for k, x in enumerate(_choose_costs(comparison)):
        caption = _CAPTIONS[x]
        if has_seeds and k == 0:
            caption += " Lines are medians over the seeds, and bands their range."
        yield _figure(spell_axis(partial(comparison.plot, metric, x), metric), caption)
    if times := _split_step_times(comparison, ranking):
        caption = "Time of a step. Communication is exposed where no computation hides it."
        yield _figure(partial(draw_step_times, times), caption, min(8.0, 1.3 + 0.4 * len(times)))
    places = ranking._list_speedups()
    goal = "of the whole run that is as good" if ranking._own_target else "to the target"
    for place, (baseline, rate, curves, doubt) in places.items():
        caption = (
            f"Speedup {goal} against bandwidth{f' ({place})' if len(places) > 1 else ''}. Each "
            "point is the same runs, timed again from their logs"
            f"{f', {state_assumption(doubt)}' if doubt else ''}."
        )
        yield _figure(partial(draw_speedups, curves, rate, baseline), caption)
    for name in dict.fromkeys(name for run in comparison for name in run.settings):
        caption = f"Final {_name_metric(first, metric)} for each value of {name}."
        yield _figure(spell_axis(partial(comparison.plot_sweep, name, metric), metric), caption)
    others = list_columns(comparison.runs)
    titles = {y: _name_metric(first, y) for y in others if y not in (*COSTS, metric)}
    if first.training and titles:
        figures = "".join(
            _figure(spell_axis(partial(comparison.plot, y, "step"), y), f"The {title} by step.")
            for y, title in titles.items()
        )
        summary = escape(f"Other metrics: {', '.join(titles.values())}")
        yield f"<details><summary>{summary}</summary>{figures}</details>"


def _split_step_times(comparison: Comparison, ranking: Ranking) -> dict[str, tuple[float, float]]:
    """Return the computation and the exposed communication per step of each standing [s]."""
    names = ["strategy", *distinguishing(comparison.runs)]
    times = {}
    for standing in ranking:
        if standing.exposed >= 0.0 and (steps := count_steps(standing.runs)):
            computing = (1 - standing.exposed) * standing.time / steps
            exposed = standing.exposed * standing.time / steps
            times[", ".join(getattr(standing, name) for name in names)] = (computing, exposed)
    return times


def _figure(draw: Callable[[Any], object], caption: str, height: float = 4.2) -> str:
    matplotlib = require("matplotlib", extra="plot", purpose="a report")
    from matplotlib.figure import Figure

    figure = Figure(figsize=(6.4, height), layout="constrained")
    content = io.BytesIO()
    draw(figure.add_subplot())
    with matplotlib.rc_context({"svg.hashsalt": "dectool"}):
        figure.savefig(content, format="svg", metadata={"Date": None})
    data = base64.b64encode(content.getvalue()).decode()
    text = escape(caption)
    image = f'<img alt="{text}" src="data:image/svg+xml;base64,{data}">'
    return f"<figure>{image}<figcaption>{text}</figcaption></figure>"
