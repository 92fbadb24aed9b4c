"""What a solve adds to its history or its error, once the ranks have ended."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np

from dectool._io._lookup import exists
from dectool._solve._inputs import current_sources
from dectool._solve.arguments._checkpoint import RESTART_LOSES
from dectool._solve.records._divergence import describe_rise
from dectool._solve.records._interrupt import attach_history
from dectool._utils._origin import is_builtin
from dectool._utils._text import listing
from dectool.errors import (
    ArgumentError,
    DeadlockError,
    LivelockError,
    MessageLostError,
    UnsupportedOperation,
)
from dectool.sim import RandomSlowPeriods, SlowLink, SlowPeriod
from dectool.sim.faults._triggers import needs_time

if TYPE_CHECKING:
    from dectool._solve._request import SolveRequest
    from dectool.history import History

_OF_FAULTS = (DeadlockError, LivelockError, MessageLostError, UnsupportedOperation)
_HARMLESS = (SlowPeriod, RandomSlowPeriods, SlowLink)
_APART = 0.9
"""Spread of the models, relative to the progress of their mean, from which that stands for none."""


def name_faults(error: BaseException, request: SolveRequest) -> BaseException:
    """Return the error to raise; that of a built-in algorithm names it, and the faults."""
    faults = [fault for fault in request.faults if not isinstance(fault, _HARMLESS)]
    if not (faults and is_builtin(type(request.algorithm)) and isinstance(error, _OF_FAULTS)):
        return error
    if request.place.backend not in ("sim", "sim-processes"):  # others refuse all faults
        return error
    name = request.algorithm.name
    given = f"faults=[{listing(faults, 3)}]"
    if isinstance(error, DeadlockError):  # its advice is for the author of the algorithm
        return UnsupportedOperation(
            f"{name} cannot continue under {given}, because its ranks wait for each message that "
            "they expect; use a method that tolerates these faults, such as DGD or ADPSGD"
        )
    error.args = (f"{error} (in {name}, with {given})",)
    return error


def name_obstacle(request: SolveRequest) -> str | None:
    """Return what keeps every history of a run from being resumed, if anything."""
    obstacles = {
        "duration=": request.duration is not None,
        "faults=": bool(request.faults),
        "gather=False": not request.options.gather and request.checkpoint is None,
        request.algorithm.name: not request.algorithm.resumable,
    }
    return next(filter(obstacles.get, obstacles), None)


def explain_resuming(history: History | None, request: SolveRequest) -> str:
    """Return how to continue a run after Ctrl-C, or else what is lost."""
    if history is not None and history.status == "stopped":
        return "The run has met its stop criterion, so that history is complete"
    if obstacle := name_obstacle(request):
        return f"A run with {obstacle} cannot be resumed; {RESTART_LOSES}"
    if history is not None and history._has_state and "partial_state" not in history.about:
        about = history.about
        handles = [*about.get("windows", ()), *about.get("groups", ())]
        lost = [*about.get("unsaved", ()), *(f"the field {name!r}" for name in handles)]
        if lost:
            return f"The run cannot be resumed exactly, since that history lacks {listing(lost)}"
        return "To continue the run, pass that history as resume="
    if request.checkpoint is not None and exists(request.checkpoint.path):
        return (
            f"To continue the run, pass resume={str(request.checkpoint.path)!r}; any steps after "
            "that checkpoint are lost"
        )
    return (
        f"The state of the ranks is lost, so the run cannot be resumed from here; {RESTART_LOSES}. "
        "Pass checkpoint= to runs that you may want to resume"
    )


def cut_trace(history: History, request: SolveRequest) -> None:
    """End a simulated trace at the last record, and start that of a resumed run at 0."""
    if history.trace is None or request.place.backend in ("mpi", "elastic"):
        return
    end = history.last["time"]
    history.trace._cut(end, () if history.faults is None else history.faults.events)
    if request.resume is not None and request.resume._timing is not None:
        history.trace._shift(float(request.resume._timing["clocks"].min()), end)


def review_history(history: History, request: SolveRequest) -> list[str | None]:
    """Return the warnings for a finished run; ``None`` for each that does not apply.

    Raises:
        ArgumentError: The run has had no time in which its faults could happen.
    """
    messages = [_describe_mean_accuracy(history, request)]
    if not request.options.check:
        return messages
    _check_fault_times(history, request)
    # A study judges a method by all of its settings.
    if current_sources.get() is None and history.status != "diverged":
        messages.append(describe_rise(request.algorithm.name, history.records, history.about))
    return messages


def _check_fault_times(history: History, request: SolveRequest) -> None:
    """Check that no fault has waited for a time that does not pass.

    Only the run can show that, since a step may call ``comm.elapse``.

    Raises:
        ArgumentError: One has.
    """
    if history.faults is None or not history.step:
        return
    end = history.last["time"]
    if end > 0.0 and not history.about.get("untimed"):
        return
    if idle := [fault for fault in request.faults if needs_time(fault, history.faults, end)]:
        error = ArgumentError(
            f"faults=[{listing(idle, 3)}] can never happen, because the steps take no simulated "
            "time; pass compute= or network=, such as compute=sim.Constant(0.1), or give the time "
            "of a fault in steps, such as sim.Steps(10). If this is intended, pass check=False"
        )
        attach_history(error, history)
        raise error


def _describe_mean_accuracy(history: History, request: SolveRequest) -> str | None:
    """Return a warning if the user judges one model, but "accuracy" a mean far from it."""
    last = history.last
    metrics = request.metrics
    is_mixed = "objective" in metrics and "accuracy" in last and "accuracy" not in metrics
    if not is_mixed or request.judged.rank is not None:
        return None
    if not (history._has_state and "x" in history.state):
        return None
    judged = request.judged.rows(request.problem.ranks)
    ranks = [rank for rank in judged if np.isfinite(history.x[rank]).all()]
    moves = (history.x[rank] - history._starts[rank] for rank in ranks)
    moved = sum(moves, np.zeros(history.x.shape[1:]))
    progress = np.linalg.norm(moved) / math.sqrt(max(len(ranks), 1))
    if not last["consensus_error"] > _APART * progress > 0.0:
        return None
    return (
        "'accuracy' is that of the mean of the ranks' models, which lie far apart. To judge one "
        f"model, such as a server's, set measured_rank = 0 in the class {request.algorithm.name}"
    )
