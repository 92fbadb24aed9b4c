"""Compares a run with the history that it resumes, and refuses the history of another run."""

from __future__ import annotations

import math
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._solve._identity import DEFINING, METRIC, RECORDS, has_all_keys
from dectool._solve._inputs import current_sources
from dectool._solve._signatures import REMEDY, Objective
from dectool._solve.arguments._among import create_judge
from dectool._solve.arguments._checkpoint import (
    _check_path,
    blank_columns,
    get_keys,
    list_edited_metrics,
)
from dectool._utils._text import listing
from dectool._utils._warnings import Advice, warn
from dectool.errors import ArgumentError
from dectool.history import History
from dectool.metrics import measure
from dectool.problems.torch._evaluated_state import judged_model

if TYPE_CHECKING:
    from dectool._solve._request import SolveRequest

_OF_STEPS = (
    "parameters",
    "topology",
    "weights",
    "network",
    "compute",
    "seed",
    "batch_size",
    "sampler",
    "version",
    "passes",
)
"""The entries of ``about`` that stay those of the history if no step remains."""


@final
class Resumption:
    """How a run differs from its history.

    Args:
        request: The run.
        history: What it resumes.
        about: The ``about`` of its own history.

    Attributes:
        history: The history, with NaN in the columns of metrics that ``compare`` finds edited.
        about: The run's own ``about``, with the entries that it keeps from the history.
        expected: An objective that the ranks are to check, since this process cannot.
    """

    def __init__(self, request: SolveRequest, history: History, about: Mapping[str, Any]) -> None:
        self._request = request
        self._is_finished = request.first == request.steps > 0
        before = history.about
        self.about = dict(about)
        if self._is_finished:
            del self.about["version"]  # a history before 0.10 has none
            self.about |= {name: before[name] for name in _OF_STEPS if name in before}
        self.history = history
        self._settings = _compare_settings(history, about)
        self._numbers = _compare_numbers(
            before.get("parameters", {}), about["parameters"], is_finished=self._is_finished
        )
        checks_objective = request.options.check and "objective" not in request.metrics
        checks_objective &= "among" not in self._settings
        # A GPU may compute with three digits.
        is_precise = before.get("device", "cpu") == about["device"] == "cpu"
        last = Objective(history.last.get("objective", math.nan), 1e-4 if is_precise else 2e-2)
        # This comes first, so that the identity leaves out what an evaluation changes.
        self._objective = self._compare_objective(last) if checks_objective else None
        keys = get_keys(request.options.resume)
        parts = {}
        if request.place.records_here and history._identity is not None:
            has_x0 = request.resumes_own and not keys  # compare has checked x0, and omits it
            # A run that continues from another file may change a schedule, as it may a number.
            is_same_call = request.resumes_own or self._is_finished
            schedules = () if is_same_call else request.algorithm._schedules()
            parts = request.identity.continue_from(
                history._identity, has_x0=has_x0, schedules=schedules
            )
            if not (self._is_finished or has_all_keys(history)):  # the next stage of a run
                parts.pop("algorithm", None)
        self._has_other_records = parts.pop(RECORDS, None) is not None
        self._metrics = [name for name in request.metrics if METRIC + name in parts]
        self._parts = {name: where for name, where in parts.items() if not name.startswith(METRIC)}
        if keys:
            self._metrics = list_edited_metrics(history, keys)
            self.history = blank_columns(history, self._metrics)
        is_unchecked = checks_objective and (request.is_spread or request.keeps_states)
        self.expected = last if is_unchecked else None

    def _compare_objective(self, last: Objective) -> str | None:
        """Return a message about other data, which keys may be missing for or may not cover."""
        request = self._request
        if request.is_spread or request.keeps_states or not request.place.records_here:
            return None
        evaluated = request.judged
        X = evaluated.models(np.asarray(self.history.state["x"], np.float64))
        describe = partial(
            last.describe_other,
            lambda: measure(evaluated.problem, X, optimum=False)["objective"],
        )
        other = describe()
        # The stored objective has the ranks' masks, unless version 0.11 or earlier has written it.
        if other and (judge := create_judge(request.algorithm, request.problem)):
            ranks = evaluated.models(request.problem.ranks).tolist()
            with judged_model.set(judge.choose_last(self.history.state, ranks)):
                return describe()
        return other

    def check(self) -> None:
        """Refuse the history of another run, or else issue one warning with all differences.

        Raises:
            ArgumentError: The run differs in a part that defines it, or in any setting of its steps
                if no step remains.
        """
        request = self._request
        differences = [*self._settings.values()]
        parts = [
            f"{name} ({where})" if _is_named(where) else name
            for name, where in self._parts.items()
            # x0 serves only the first job, and may be random in each.
            if name not in self._settings and (name != "x0" or self._is_finished)
        ]
        if parts:
            differences.append(f"resume holds a run that differs in {listing(parts, len(parts))}")
        if self._objective:
            differences.append(self._objective)
        # Other numbers alone may be the next stage of a step size.
        is_advice = not (differences or self._metrics)
        if self._is_finished or request.resumes_own:
            differences += self._numbers.values()
        certain = request.identity.certain
        is_other = self._settings or self._objective or certain.intersection(DEFINING)
        is_ignored = self._is_finished and (certain or self._numbers)
        refusal = "; ".join([*differences, REMEDY]) if is_other or is_ignored else ""
        if (tasks := request.place.tasks) is not None:  # only rank 0 knows all differences
            refusal = tasks.gather(refusal)[0]
        if refusal:
            raise ArgumentError(refusal)
        if differences and self._is_finished:
            differences.append(
                "the result is that of the old run, so use another file to start a new one"
            )
        elif differences:
            differences.append(
                "pass the same arguments to continue that run, or check=False to change them"
            )
        is_blanked = bool(get_keys(self._request.options.resume))
        values = "are NaN" if is_blanked else "may have another meaning"
        differences += [
            f"the metric {name!r}, or code that it uses, has changed since the checkpoint, so its "
            f"earlier values {values}; omit resume= to record it from step 0"
            for name in self._metrics
        ]
        if differences:
            text = "; ".join(differences)
            # A cell that is run again has the same line.
            warn(Advice(text) if is_advice else text, always=True)

    def note_differences(self) -> None:
        """Tell later checkpoints, and a study, that the arguments alone do not give this run."""
        request = self._request
        given = request.options.resume
        sources = current_sources.get()
        if sources is not None and sources.checkpoints:
            is_history = isinstance(given, History)
            if is_history or _check_path("resume", given) in sources.checkpoints:
                return  # the experiment has several phases
        names = {*self._settings, *self._parts}
        if self._objective:
            names.add("problem")
        # compare finds a run's own checkpoint by its keys, and a user may have loaded it.
        may_be_loaded = isinstance(given, History) and request.checkpoint is not None
        may_be_own = may_be_loaded or bool(get_keys(given))
        if request.resumes_own or self._is_finished:
            names.update(self._numbers)
        elif not (may_be_own and request.options.check):  # a deliberate start from another run
            return
        if not get_keys(given):  # compare continues a run whose records have changed
            names.update(METRIC + name for name in self._metrics)
            if self._has_other_records and self._is_finished:
                names.add(RECORDS)
        request.identity.mixed |= names
        if sources is not None:
            sources.differences |= request.identity.mixed


def _is_named(where: str) -> bool:
    """Return whether a difference lies in a variable or a file of the user."""
    return bool(where) and not where.startswith("_")


def _compare_settings(history: History, about: Mapping[str, Any]) -> dict[str, str]:
    """Return a message for each plain value that differs."""
    before = {"among": None, "channel": None, "clients": None, **history.about}
    names = ["topology", "batch_size", "seed", "among", "channel", "clients"]
    if history._identity is not None:
        names.append("sampler")
    differences = {}
    for name in names:
        now = about.get(name)
        show = str if name == "channel" else repr
        if before.get(name, now) != now:
            differences[name] = (
                f"resume has {name}={show(before[name])}, but this run has {show(now)}"
            )
    return differences


def _compare_numbers(
    before: Mapping[str, Any], now: Mapping[str, Any], *, is_finished: bool
) -> dict[str, str]:
    """Return a message for each numeric hyperparameter that differs."""
    differences = {}
    for name, stored in before.items():
        given: Any = now.get(name)
        are_numbers = isinstance(stored, int | float) and isinstance(given, int | float)
        # A step size such as 1 / L may be rounded differently on another machine.
        if are_numbers and not math.isclose(given, stored, rel_tol=1e-9):
            differences[name] = (
                f"resume holds a finished run with {name}={stored!r}, so no step is taken with "
                f"{name}={given!r}"
                if is_finished
                else f"resume has {name}={stored!r}, but this run has {name}={given!r}"
            )
    return differences
