"""The runs of algorithms, for ``compare`` and ``study``: from a history to a stored outcome."""

from __future__ import annotations

import dataclasses
import json
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import numpy as np

from dectool._history_columns import select_numbers
from dectool._solve._inputs import Sources
from dectool._solve.records._interrupt import attach_comparison, expect_errors
from dectool._studies._advice import SCHEDULES, Evidence, collect_evidence, review_runs
from dectool._studies._cached_results import describe_conflict, find_conflict
from dectool._studies._execution import Execution
from dectool._studies._storage import CACHED, FOREIGN, UNCHECKED
from dectool._studies._trial import Outcome, Trial
from dectool._studies._versions import (
    RESUMED,
    RESUMES_OLD,
    is_old,
    parse_release,
    reuses_old_runs,
)
from dectool._user_code._environment import digest_variable, is_variable
from dectool._utils._origin import get_version
from dectool._utils._text import listing
from dectool._utils._warnings import Advice, advise_once, warn
from dectool.backends._jobs._worker_process import record_runtime_warnings
from dectool.comparison import Comparison, Run
from dectool.history import History
from dectool.metrics import COLUMNS

_FIELDS = frozenset(field.name for field in dataclasses.fields(Run))
_NOTED = ("replaced", "untimed", "channel", "ignores_topology")
"""The entries of a history's ``about`` that a comparison needs to judge the run."""
_OF_STORAGE = {
    UNCHECKED: "the study cannot check all data files of its stored runs, because {}; use a new "
    "directory after you change a shard or a dataset",
    FOREIGN: "a run is not stored, because it resumes a checkpoint that differs in {}; delete that "
    "checkpoint, or give each run a file of its own",
}
"""The warning for each of these entries of an outcome; a stored study gives it once."""


@contextmanager
def record_warnings() -> Iterator[list[str]]:
    """Collect the warnings of a run, which hold for it whenever it is loaded."""
    with (
        warnings.catch_warnings(action="default", category=RuntimeWarning),
        record_runtime_warnings() as texts,
    ):
        warnings.filterwarnings("ignore", ".* diverged", RuntimeWarning)  # the status says so
        yield texts


def summarize(history: History, limits: Mapping[str, float], warned: Sequence[str]) -> Outcome:
    """Return the outcome of a history, which has converged where it meets some limits."""
    advice = [text for text in dict.fromkeys(warned) if isinstance(text, Advice)]
    reached = history.first(**limits) if limits else None
    return {
        "status": history.status,
        "rate": history.rate(),
        "reached": reached and {name: reached[name] for name in select_numbers(history.records)},
        "records": history.records,
        "warned": json.dumps([*dict.fromkeys(warned)]),
        **({"advice": json.dumps(advice)} if advice else {}),
        **{name: json.dumps(history.about[name]) for name in _NOTED if name in history.about},
    }


def describe_sources(sources: Sources) -> Outcome:
    """Return the entries of an outcome that decide whether it is stored, and how long it holds."""
    entries: dict[str, Any] = {}
    if resumed := sources.versions - {get_version()}:
        entries[RESUMED] = min(resumed, key=parse_release)
    if sources.inputs.digests or sources.inputs.unchecked:
        entries |= {"inputs": sources.inputs.digests, UNCHECKED: sources.inputs.unchecked}
    if sources.schedules:
        entries[SCHEDULES] = json.dumps(sorted(sources.schedules))
    if sources.differences:
        entries[FOREIGN] = listing(sorted(sources.differences))
    return entries


def read_warnings(outcome: Outcome) -> list[str]:
    """Return the warnings that :func:`summarize` has put into an outcome."""
    advice = json.loads(outcome.get("advice", "[]"))
    texts = json.loads(outcome.get("warned", "[]"))
    return [Advice(text) if text in advice else text for text in texts]


def run_solves(
    execution: Execution,
    trials: Sequence[Trial],
    parts: Mapping[str, Any],
    conclude: Callable[[list[Run], list[str], dict[str, Any]], Comparison],
    failed: Callable[[Run, Exception], Run] | None = None,
) -> Comparison:
    """Return the comparison of some trials, and show each of their warnings once.

    ``conclude`` creates it from runs, their warnings, and what they add to ``Comparison.about``.

    Raises:
        KeyboardInterrupt: With the finished runs as its attribute ``comparison``, if any.
    """
    finished: dict[str, Run] = {}
    evidence: dict[str, Evidence] = {}
    replaced: set[str] = set()
    untimed: set[tuple[str, str]] = set()
    is_shown: dict[str, bool] = {}
    cached: dict[str, str] = {}
    ignores: dict[str, bool] = {}
    trials_by_name = {_identify(trial.run): trial for trial in trials}
    unsaid = {} if execution.directory is None else dict(_OF_STORAGE)
    # The threads of an executor share this process's handler of warnings, and replace it.
    may_have_threads = execution.executor is not None

    def show_warnings() -> None:
        for text in [text for text in is_shown if not is_shown[text]]:
            is_shown[text] = True
            warn(text)

    def finish(run: Run, outcome: Outcome) -> Run:
        name = _identify(run)
        texts = read_warnings(outcome)
        if RESUMED in outcome and is_old(outcome[RESUMED]) and not reuses_old_runs():
            texts.append(RESUMES_OLD)
        if execution.executor is not None:
            texts += _compare_variables(outcome)
        if function := find_conflict(outcome.get(CACHED, {}), cached):
            texts.append(describe_conflict(function))
        cached.update(outcome.get(CACHED, {}))
        for text in texts:
            is_shown.setdefault(text, False)
        for entry in [entry for entry in unsaid if outcome.get(entry)]:
            text = unsaid.pop(entry).format(outcome[entry])
            is_shown[Advice(text) if entry == UNCHECKED else text] = False
        if not may_have_threads:
            show_warnings()
        fields = {name: outcome[name] for name in outcome.keys() & _FIELDS}
        if records := fields.get("records"):  # earlier versions have stored fewer columns
            fields["records"] = {name: np.full(len(records["step"]), np.nan) for name in COLUMNS}
            fields["records"].update(records)
        run = dataclasses.replace(run, **fields)
        finished[name] = run
        if run.records:  # under its planned names, since those of a study may depend on the seed
            planned = dataclasses.replace(
                trials_by_name[name].run, status=run.status, records=run.records
            )
            evidence[name] = collect_evidence(planned, outcome)
        replaced.update(json.loads(outcome.get("replaced", "[]")))
        ignores[run.algorithm] = ignores.get(run.algorithm, True) and "ignores_topology" in outcome
        if "untimed" in outcome:
            untimed.add((run.network, run.compute))
        return run

    def compare(runs: list[Run]) -> Comparison:
        about = {"replaced": sorted(replaced), "untimed": [*map(list, sorted(untimed))]}
        about["ignores_topology"] = sorted(filter(ignores.get, ignores))
        noted = {name: value for name, value in about.items() if value}
        return conclude(runs, sorted(map(str, is_shown)), noted)

    execution = dataclasses.replace(execution, shares_runs=True)
    restores_handler = warnings.catch_warnings() if may_have_threads else nullcontext()
    try:
        with restores_handler, advise_once(), expect_errors():
            runs = execution.run(trials, finish, parts, failed)
    except KeyboardInterrupt as interrupt:
        names = [_identify(trial.run) for trial in trials]
        if kept := [finished.pop(name) for name in names if name in finished]:
            attach_comparison(interrupt, compare(kept))
        raise
    for text in review_runs([evidence[name] for name in trials_by_name if name in evidence]):
        is_shown.setdefault(text, False)
    show_warnings()
    return compare(runs)


def _compare_variables(outcome: Outcome) -> list[Advice]:
    """Return advice for each environment variable that had another value on an executor."""
    return [
        Advice(
            f"a worker of the executor has read another value of {path} than this process has, so "
            "a later study will not reuse its runs; give both the same value"
        )
        for path, known in outcome.get("inputs", {}).items()
        if is_variable(path) and digest_variable(path) != known
    ]


def _identify(run: Run) -> str:
    """Return what tells a planned run from the others of its study."""
    place = run.topology, run.network, run.compute
    return repr((run.algorithm, place, run.seed, run.settings, run.across))
