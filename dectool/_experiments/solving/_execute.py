"""Runs the program of a solve on the fastest path that gives each rank its own result.

On "stacked" those are: all ranks in one array, then rank by rank in lockstep, then "sim". A path
that cannot go on raises :class:`NotVectorized`, and the run starts over on the next.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from dectool._experiments.solving._attributes import SharedVariables, watch_attributes
from dectool._experiments.solving._by_rank import ArraysByRank
from dectool._experiments.solving._undo import prepare_undo
from dectool._experiments.solving._vectorize import (
    check_batchable,
    explain,
    is_mixing_product,
    note_rank_axis,
)
from dectool._runtime._generators import USE_RNG, global_states, set_global_states
from dectool._utils._batched import PER_RANK, NotVectorized
from dectool._utils._origin import is_builtin, is_vectorized

if TYPE_CHECKING:
    from dectool._experiments.solving._program import Program
    from dectool._experiments.solving._recorder import HistoryRecorder
    from dectool.algorithms import Algorithm
    from dectool.communicator import Outcome

_EXPLAINED: WeakKeyDictionary[type, set[str]] = WeakKeyDictionary()


def execute(
    program: Program,
    backend: Any,
    start: Callable[..., Outcome],
    new_recorder: Callable[[], HistoryRecorder],
) -> Outcome:
    """Run the program.

    Args:
        program: The program.
        backend: The backend that was asked for.
        start: Function of a program and the keywords ``backend`` and ``observer`` that runs it.
        new_recorder: Creates a recorder.
    """
    algorithm, recorder = program.algorithm, new_recorder()
    who = f"{algorithm.name} on {program.problem.name}"
    if unseeded := program.generators.unseeded:
        channel = "" if program.channel is None else ", or in a channel from a parameter named rng"
        _warn_of_draws(f"{who} {unseeded}, and seed= has no effect on that; {USE_RNG}{channel}")
    # The recorder skips the steps that it has, so metrics and stop rules see each record once.
    run = partial(_attempt, partial(start, observer=recorder), SharedVariables(algorithm, recorder))
    try:
        outcome = _run_vectorized(program, run) if backend == "stacked" else run(program, backend)
    except NotVectorized as found:
        stop = found
    else:
        observer: Any = outcome.observer
        if program.has_rank_axis and observer.has_drawn_outside():
            _warn_of_draws(
                f"{who} has vectorized = True and draws from a generator other than comm.rng, so "
                f"'stacked' and the other backends draw different numbers; {USE_RNG}"
            )
        return outcome

    reason, fix = explain(who, stop), stop.args[1]
    is_product = is_mixing_product(stop, program.problem.size)
    if fix == USE_RNG and unseeded:
        reason = ""
    elif fix and not is_product:  # otherwise it may be a mistake, which the ranks will raise
        _warn_once(algorithm, reason)
    recorder.about["backend"] = "sim"
    try:
        outcome = _run_rank_by_rank(program, run)
    except ValueError as error:
        if not is_product:
            raise
        program.instances.reset()
        try:
            unchecked = replace(program, checked=False)
            outcome = start(unchecked, backend=backend, observer=new_recorder())
        except Exception:
            raise error from error.__cause__
        reason = (
            f"{algorithm.name} multiplies x by a matrix of all ranks, so it ran with one row per "
            "rank in every array. Set vectorized = True in the class if it is meant for 'stacked' "
            "only, or use comm.neighbor_allreduce(x)"
        )
    if reason:
        _warn_once(algorithm, reason)
    return outcome


def _attempt(
    start: Callable[..., Outcome],
    variables: SharedVariables,
    program: Program,
    backend: Any,
    *,
    in_lockstep: bool = False,
) -> Outcome:
    """Run the program on one path; if that cannot go on, undo what it has changed."""
    algorithm, before = program.algorithm, global_states()
    is_own = not is_builtin(type(algorithm))
    is_watched = is_own and backend in ("stacked", "sim")
    batched = backend == "stacked" and not in_lockstep and not program.has_rank_axis
    ranks: Any = program
    if in_lockstep:
        from dectool._experiments.solving._lockstep_program import run_in_lockstep

        ranks = partial(run_in_lockstep, program)
    try:
        with (
            variables.watch(batched=batched) if is_watched else nullcontext(),
            watch_attributes(algorithm) if is_own else nullcontext(),
        ):
            return start(ranks, backend=backend)
    except NotVectorized:
        set_global_states(before)
        program.instances.reset()
        raise
    except Exception as error:
        if not is_vectorized(algorithm):
            note_rank_axis(error)
        raise
    finally:
        program.generators.forget()


def _run_vectorized(program: Program, run: Callable[..., Outcome]) -> Outcome:
    if is_vectorized(program.algorithm):
        return run(program, "stacked")
    check_batchable(program.algorithm)
    try:
        return run(program, "stacked")
    except NotVectorized as first:
        may_index = first.args[1].endswith(PER_RANK)
        if not (may_index and ArraysByRank(program.algorithm, program.problem.size)):
            raise
        try:
            return run(replace(program, indexes_by_rank=True), "stacked")
        except NotVectorized as second:  # it has passed the index, unless that was not the cause
            raise (second if second.args[1] not in ("", first.args[1]) else first) from None


def _run_rank_by_rank(program: Program, run: Callable[..., Outcome]) -> Outcome:
    problem = program.problem if program.problem._has_own_code else None
    undo = None if program.duration else prepare_undo((program.algorithm, problem))
    if undo is not None:
        try:
            return run(program, "stacked", in_lockstep=True)
        except NotVectorized:
            undo()  # the ranks may keep their values in a list or a dict of their own
    return run(program, "sim")


def _warn_of_draws(message: str) -> None:
    warnings.warn(message, RuntimeWarning, stacklevel=4)


def _warn_once(algorithm: Algorithm, message: str) -> None:
    # Python's own record of warnings is cleared whenever a filter changes.
    explained = _EXPLAINED.setdefault(type(algorithm), set())
    if message not in explained:
        warnings.warn(message, RuntimeWarning, stacklevel=4)
        explained.add(message)
