"""A plan on one screen: the advice, its rivals, what it assumes, and how to start it."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator
from typing import TYPE_CHECKING

from dectool._utils._text import duration, format_count
from dectool.optim._traits import NOTHING
from dectool.planning import _convergence, _headline, _notes, _report, _search
from dectool.planning._result import Prediction

if TYPE_CHECKING:
    from dectool.planning._plan import Plan
    from dectool.planning._simulation import Scenario


def text(plan: Plan, scenario: Scenario) -> str:
    """Return the summary."""
    shown = _select(plan, scenario)
    return _report.join_parts(
        [textwrap.fill(_headline.advise(plan, scenario), _report.WIDTH, break_on_hyphens=False)],
        [_report.format_title(scenario), *_report.format_rows(_tabulate(plan, scenario, shown))],
        _report.format_rows(_report.tabulate_ranking(plan)) if plan.ranking else [],
        _report.format_notes(_list_notes(plan, scenario, shown)),
        _headline.instruct(plan, scenario),
    )


def _select(plan: Plan, scenario: Scenario) -> list[Prediction]:
    """Return all given candidates; of the defaults, those that a reader would weigh."""
    ordered = [p for members in plan.groups.values() for p in members]
    if not plan._are_defaults:
        return ordered
    names = {p.name for p in (plan._baseline, *plan.finalists)}
    if plan.advice is None or plan.advice.changes == NOTHING:
        return [p for p in ordered if p.name in names]
    # Of each other strategy in the advice's group, the shortest round that keeps the GPUs busy.
    limit = _search.ABOUT * _search.find_allowed_step(scenario)
    rivals = {type(plan._candidates[plan.advice.name].between): plan.advice.name}
    members = sorted(plan.groups[plan.advice.changes], key=lambda p: (p.tight, -p.step_time))
    for rival in members:
        if rival.step_time <= limit and rival.fits is not False:
            rivals.setdefault(type(plan._candidates[rival.name].between), rival.name)
    names |= {*rivals.values()}
    names |= {p.name for p in plan if _convergence.find_published_factor(scenario, p.strategy)}
    return [p for p in ordered if p.name in names]


def _cite(scenario: Scenario, prediction: Prediction) -> str:
    if prediction.changes == NOTHING:
        return "exact"
    if factor := _convergence.find_published_factor(scenario, prediction.strategy):
        return f"{factor:.2f} x tokens"
    run = _convergence.find_evidence(scenario, prediction.strategy)
    return "-" if run is None else run.name


def _tabulate(plan: Plan, scenario: Scenario, shown: list[Prediction]) -> _report.Table:
    rows = []
    for prediction in shown:
        steps = _headline.count_steps(prediction)
        cells = {
            "": f"{'*' if prediction is plan.advice else ' '} {prediction.name}",
            "step": duration(prediction.step_time),
        }
        if scenario.work is None:
            cells["range"] = _report.format_span(*prediction.step_range)
        elif prediction.fits is False:
            cells |= {"whole run": "-", "range": "-"}
        else:
            cells["whole run"] = duration(steps * prediction.step_time)
            cells["range"] = _report.format_span(*(steps * end for end in prediction.step_range))
        cells["busy"] = f"{prediction.efficiency:.0%}"
        if (useful := _headline.get_useful_share(prediction)) is not None:
            cells["goodput"] = f"{useful:.1%}"
        cells["memory"] = _report.format_memory(prediction)
        cells["published"] = _cite(scenario, prediction)
        rows.append(cells)
    return [[*rows[0]], *([*cells.values()] for cells in rows)] if rows else [["", ""]]


def _list_notes(plan: Plan, scenario: Scenario, shown: list[Prediction]) -> Iterator[str]:
    advice = plan.advice
    yield from scenario.choices
    yield from scenario.model.notes
    if any(p.tight or p.fits is False for p in shown):
        yield "Memory marked ? is tight, and ! does not fit; --details has a recipe with room."
        yield from _notes.list_offloads(shown)
    if advice is None or advice.tight:
        yield from _notes.describe_remedy(plan, scenario)
    if advice is not None and advice.changes != NOTHING and scenario.simulated.size > 1:
        factor = plan.break_even(advice.name)[0]
        if factor <= 1:
            yield "The advice is the best of your candidates, but all-reduce is at least as fast."
        elif not plan.ranking:
            run = _convergence.find_evidence(scenario, advice.strategy)
            yield (
                f"Times are for equal data. The advice changes the updates, and wins unless it "
                f"needs over {factor:.3g} times the steps."
                + (f" {run.name} trained {run.description}." if run else "")
            )
    yield from _notes.describe_backend(plan, scenario)
    yield from (note for note in plan._skipped if note.startswith("Skipped"))
    hidden = len(plan) - len(shown)
    more = f"{format_count(hidden, 'more candidate')}, and " if hidden else ""
    yield f"--details, or plan.details(), has {more}all tables and assumptions."
