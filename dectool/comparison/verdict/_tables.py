"""A ranking as text and as HTML: the short answer, and the table with all columns."""

from __future__ import annotations

import math
import textwrap
from collections import Counter
from collections.abc import Iterator, Sequence
from html import escape
from statistics import mean
from typing import TYPE_CHECKING, Any

from dectool._display._html import format_html_table
from dectool._utils._text import duration, format_size, format_table
from dectool.comparison import _run
from dectool.comparison._significance import NOISE, select_finite
from dectool.comparison.verdict._verdict import SWITCH, Judge, describe
from dectool.comparison.verdict._whole_run import format_difference

if TYPE_CHECKING:
    from dectool.comparison.verdict._ranking import Ranking, Standing

WIDTH = 110
"""Columns of the text with all notes."""

_SHORT_WIDTH = 100

Columns = dict[tuple[str, str], list[str]]


def summarize(ranking: Ranking) -> str:
    """Return for each place the verdict, a short table, the bandwidth and the next step."""
    paragraphs = []
    for name, judge in ranking._judges.items():
        verdict = judge.decide()
        place = f"[{name}] " if len(ranking._judges) > 1 else ""
        paragraphs.append(
            _wrap(place + " ".join([verdict.sentence, *verdict.caveats]), _SHORT_WIDTH)
        )
        if len(rows := _list_short_rows(ranking, judge)) > 2:
            paragraphs.append("\n".join(format_table(rows)))
        is_command = verdict.decision == SWITCH and verdict.advice.startswith("dectool run ")
        advice = verdict.advice and f"{'Use it' if is_command else 'Next'}: {verdict.advice}"
        if "dectool " not in advice:  # a command stays on one line, to be copied
            advice = _wrap(advice, _SHORT_WIDTH)
        remarks = " ".join(filter(None, [_state_margin(ranking, judge), judge.find_crossing()]))
        paragraphs.append("\n".join(filter(None, [_wrap(remarks, _SHORT_WIDTH), advice])))
    return "\n\n".join(filter(None, paragraphs))


def format_text(ranking: Ranking) -> list[str]:
    """Return the lines of the verdict and of the table with all columns."""
    columns = [[*title, *cells] for title, cells in _list_columns(ranking).items()]
    verdict = [
        line if line.startswith("Next: ") else _wrap(line, WIDTH)
        for line in ranking.verdict.splitlines()
    ]
    table = format_table([*zip(*columns, strict=True)])
    return [*verdict, "", *table] if verdict else [*table]


def format_html(ranking: Ranking) -> str:
    """Return the verdict, the short table of each place, and the table with all columns."""
    columns = _list_columns(ranking)
    head = [" ".join(title).strip() for title in columns]
    table = format_html_table(head, zip(*columns.values(), strict=True))
    parts = [*map(_format_paragraph, ranking.verdict.splitlines())]
    for name, judge in ranking._judges.items():
        titles, *rows = _list_short_rows(ranking, judge)
        if len(rows) > 1:
            if len(ranking._judges) > 1:
                parts.append(f"<p>{escape(name)}</p>")
            parts.append(format_html_table(titles, rows))
    if any(part.endswith("</table>") for part in parts):
        table = f"<details><summary>Ranges, data sent and waiting</summary>{table}</details>"
    return "".join([*parts, table])


def _wrap(text: str, width: int) -> str:
    return textwrap.fill(text, width, break_on_hyphens=False, break_long_words=False)


def _list_short_rows(ranking: Ranking, judge: Judge) -> list[tuple[str, ...]]:
    """Return the titles, and a row for each strategy at the length that the verdict is about."""
    rows = judge.list_standings()
    if ranking._about.get("equal") == "time":
        # The verdict may be about the user's own length, which is not that of the ranking.
        first = rows[0]
        same = (
            standing for standing in ranking if standing.runs[0].key[:4] == first.runs[0].key[:4]
        )
        rows[1:1] = [standing for standing in same if standing is not first]
    columns = [["strategy", *map(describe, rows)]]
    strategies = {standing.strategy for standing in rows}
    if len(strategies) < len({(standing.strategy, standing.topology) for standing in rows}):
        columns.append(["topology", *(standing.topology for standing in rows)])
    if option := (ranking._about.get("length") or {}).get("option"):
        columns.append([option.strip("-="), *(str(standing.length) for standing in rows)])
    if ranking._is_of_whole_runs:
        columns.append(["time", *(_cell(standing.time, duration) for standing in rows)])
    else:
        columns.append([f"time to {ranking.target:.4g}", *map(_time_cell, rows)])
    columns.append(["speedup", *(_speedup_cell(ranking, standing) for standing in rows)])
    finals = (_cell(value, "{:#.4g}".format) for value in _average_finals(rows))
    columns.append([ranking._title, *finals])
    if len({len(standing.runs) for standing in rows}) > 1:
        columns.append(["seeds", *(str(len(standing.runs)) for standing in rows)])
    columns.append(["against the baseline", *map(_quality_cell, rows)])
    return [*zip(*columns, strict=True)]


def _average_finals(rows: Sequence[Standing]) -> Iterator[float]:
    """Yield each row's mean final value over the seeds that all have, so that rows compare."""
    shared = set.intersection(*({run.seed for run in row.runs} for row in rows))
    for row in rows:
        pairs = zip(row.runs, row.finals, strict=True)
        values = select_finite([final for run, final in pairs if run.seed in shared or not shared])
        yield mean(values) if values else math.nan


def _state_margin(ranking: Ranking, judge: Judge) -> str:
    """Return where the margin comes from, unless the user has given it or it decides nothing."""
    margin = ranking._find_margin(judge._base.runs)
    is_used = ranking._is_of_whole_runs and len(judge.list_standings()) > 1
    if ranking._given_margin or not (is_used and math.isfinite(margin.value)):
        return ""
    return f"The margin is {margin.value:g}: {margin.origin}; --margin sets it."


def _quality_cell(standing: Standing) -> str:
    """Return how a strategy ends, as "worse (-0.8 +- 0.3)"; nothing for the baseline."""
    if lost := _count_lost(standing):
        return ", ".join(lost)
    if standing.quality == "baseline":
        return ""
    if math.isnan(standing.difference):
        return "-"
    return f"{standing.quality} ({format_difference(standing)})"


def _count_lost(standing: Standing) -> list[str]:
    lost = Counter(r.status for r in standing.runs if r.status in ("diverged", "failed", "refused"))
    return [f"{count} {status}" for status, count in lost.items()]


def _list_columns(ranking: Ranking) -> Columns:
    """Return the cells of each column, by the two lines of its title."""
    is_training = ranking._runs[0].training
    columns = {("", "strategy" if is_training else "algorithm"): [s.strategy for s in ranking]}
    for name in _run.distinguishing(ranking._runs):
        columns["", name] = [getattr(standing, name) for standing in ranking]
    for name in dict.fromkeys(name for run in ranking._runs for name in run.across):
        columns["", name] = [str(standing.runs[0].across.get(name, "")) for standing in ranking]
    for name in dict.fromkeys(name for standing in ranking for name in standing.settings):
        columns["best", name] = [str(standing.settings.get(name, "")) for standing in ranking]
    target = "target" if math.isnan(ranking.target) else f"{ranking.target:.4g}"
    verdicts = [
        "-" if math.isnan(standing.final) else standing.final_verdict for standing in ranking
    ]
    if ranking._is_of_whole_runs:
        columns["", "time"] = [_cell(standing.time, duration) for standing in ranking]
        columns["", "steps"] = [f"{_run.count_steps(standing.runs):,}" for standing in ranking]
        verdicts = [_quality_cell(standing) or "baseline" for standing in ranking]
    else:
        columns["time to", target] = [_time_cell(standing) for standing in ranking]
        columns["steps to", target] = [_cell(s.steps_to_target, "{:,.0f}".format) for s in ranking]
    columns |= {
        ("", "speedup"): [_speedup_cell(ranking, standing) for standing in ranking],
        ("final", ranking._title): [_final_cell(standing) for standing in ranking],
        ("final value", "vs baseline"): verdicts,
        ("data", "sent"): [_cell(standing.bytes, format_size) for standing in ranking],
    }
    if is_training:
        columns["exposed", "communication"] = [_cell(s.exposed, "{:.0%}".format) for s in ranking]
    return columns


def _speedup_cell(ranking: Ranking, standing: Standing) -> str:
    if math.isnan(standing.speedup):
        return "-"
    text = f"{standing.speedup:.3g}x" if standing.speedup < 999 else f"{standing.speedup:.0f}x"
    if math.isinf(standing.time_to_target) and not ranking._is_of_whole_runs:
        text += f" to {standing.level:.4g}"
    if standing.time_verdict == NOISE and standing.final_verdict != "baseline":
        text += f", {NOISE}"
    return text


def _format_paragraph(line: str) -> str:
    """Return a line of a verdict as HTML: the decision in bold, or a command as code."""
    if line.startswith("Next: "):
        advice, program, arguments = escape(line).partition("dectool ")
        return f"<p>{advice}{program and f'<code>{program}{arguments}</code>'}</p>"
    decision, stop, caveats = escape(line).partition(". ")
    return f"<p><strong>{decision}{stop}</strong>{caveats}</p>"


def _cell(value: float, write: Any) -> str:
    return str(write(value)) if math.isfinite(value) else "-"


def _time_cell(standing: Standing) -> str:
    if math.isnan(standing.time_to_target):
        return "-"
    reached = len(select_finite(standing.times))
    count = len(standing.times)
    part = f" ({reached} of {count} seeds)" if 0 < reached < count else ""
    if standing.time_to_target == math.inf:
        return f"not reached (only {reached} of {count})" if reached else "not reached"
    return (duration(standing.time_to_target) if standing.time > 0.0 else "-") + part


def _final_cell(standing: Standing) -> str:
    finals = select_finite(standing.finals)
    cells = [f"{standing.final:#.4g}"] if finals else []
    if len(finals) > 1:
        cells[0] += f" ({min(finals):#.4g} to {max(finals):#.4g})"
    return ", ".join([*cells, *_count_lost(standing)]) or "-"
