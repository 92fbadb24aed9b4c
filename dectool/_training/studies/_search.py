"""Which runs a study makes: the user's own first, then those that can change its answer."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence
from statistics import median
from typing import TYPE_CHECKING

import numpy as np

from dectool._training.studies._session import Key, RunRequest, StudySession
from dectool.comparison import Ranking, Run, Standing, _run
from dectool.comparison._quality import AS_GOOD, UNDECIDED
from dectool.comparison._significance import BETTER, WORSE
from dectool.comparison.verdict._whole_run import WholeRunJudge
from dectool.errors import ArgumentError
from dectool.optim.strategies._from_algorithm import as_strategy

if TYPE_CHECKING:
    from dectool._training.studies._study import StrategyEntry

_SEEDS = (5, 8)
"""Numbers of seeds to which an undecided strategy is extended."""

_LONGER = (1.25, 1.5, 2.0, 3.0, 5.0, 8.0)
"""Factors on the user's length that are tried in turn."""

_MOST_STEPS = 100
"""Largest factor on the baseline's steps at equal time."""

_HOPELESS = 3.0
"""Margins by which one seed must end worse for the other seeds to be pointless."""


def make_runs(session: StudySession) -> None:
    """Train all that a study needs.

    Raises:
        Exception: That of the baseline, if it cannot train.
    """
    study = session.study
    session.expect(len(session.settings) * len(study.seeds))
    _start_baseline(session)
    if study.equal_time:
        probes = session.train(_list_requests(session, study.seeds[:1]))
        session.lengths.update(_equalize(session, probes))
    session.train(_list_requests(session, study.seeds))
    if session.about.get("target") is not None or not session.has_results():
        return
    if study.equal_time:
        session.train([*_complete_own_length(session)])
    while study.is_adaptive and (requests := [*_extend(session)]):
        session.train(requests)


def _list_requests(session: StudySession, seeds: Sequence[int]) -> list[RunRequest]:
    # Seed by seed, so that an interrupted study has some result for each strategy.
    pairs = itertools.product(seeds, session.settings)
    return [RunRequest(key, seed, session.get_length(key)) for seed, key in pairs]


def _start_baseline(session: StudySession) -> None:
    """Train the baseline alone, so that a script that cannot run fails only once."""
    requests = _list_requests(session, session.study.seeds[:1])
    first = requests[0].key
    # Its other networks and compute models are timed from the log of the same batch.
    same = [r for r in requests if (r.key[:2], r.key[4:]) == (first[:2], first[4:])]
    if any(run.status != "failed" for run in session.train(same)):
        return
    # Other strategies may survive the faults that end the baseline.
    if any(environment.settings.get("faults") for environment in session.places):
        return
    others = session.train([request for request in requests if request.key[0] == first[0]])
    if all(run.status == "failed" for run in others):
        raise session.errors[0]


def _list_judges(ranking: Ranking) -> list[WholeRunJudge]:
    return [judge for judge in ranking._judges.values() if isinstance(judge, WholeRunJudge)]


def _find_deficit(ranking: Ranking, run: Run, base: Standing) -> float:
    """Return by how much a run ends worse than the baseline's of its seed; NaN if unknown."""
    theirs = dict(zip((other.seed for other in base.runs), base.finals, strict=True))
    if run.status != "completed":
        return math.nan
    return ranking._sign * (_run.final(run, ranking.metric) - theirs.get(run.seed, math.nan))


# -- longer runs and more seeds --------------------------------------------------------------------


def _extend(session: StudySession) -> Iterator[RunRequest]:
    """Yield the next runs of each strategy that could still change the answer."""
    ranking = session.compare().ranking()
    for judge in _list_judges(ranking):
        for entry in judge.list_open():
            key = entry.runs[0].key
            if entry.runs[0].length != session.get_length(key):
                continue  # it has been lengthened
            seeds = [*_add_seeds(session, entry, judge._base)]
            is_equal = entry.quality in (AS_GOOD, BETTER)
            is_close = ranking._sign * entry.difference < judge.margin
            if is_equal or (is_close and seeds and entry.quality != WORSE):
                yield from seeds
            elif longer := _lengthen(session, ranking, judge, entry):
                yield from longer
            elif entry.quality == UNDECIDED:
                yield from seeds


def _add_seeds(session: StudySession, entry: Standing, base: Standing) -> Iterator[RunRequest]:
    count = next((count for count in _SEEDS if count > len(entry.runs)), 0)
    for seed, compared in itertools.product(range(count), (base, entry)):
        request = RunRequest(compared.runs[0].key, seed, compared.runs[0].length)
        if request not in session.done:
            yield request


def _lengthen(
    session: StudySession, ranking: Ranking, judge: WholeRunJudge, entry: Standing
) -> list[RunRequest]:
    """Return the next longer run with one seed or, if that ends as well, with the other seeds."""
    key = entry.runs[0].key
    seeds = session.study.seeds
    if session.own_length is None or not entry.length:
        return []
    full_run = session.done[RunRequest(key, seeds[0], session.study.steps)]
    if full_run.status != "completed":
        return []
    # One seed stands for all, so its own luck is taken out.
    luck = _find_deficit(ranking, entry.runs[0], judge._base) - ranking._sign * entry.difference
    previous = entry.runs[0]
    limit = entry.length * judge.find_time_limit() / entry.time
    reason = "a longer run loses its lead"
    for length in _list_lengths(session, full_run, ranking.metric, entry.length, limit):
        if (request := RunRequest(key, seeds[0], length)) not in session.done:
            return [request]
        run = session.done[request]
        if run.status != "completed":
            reason = f"a run of length {length} has {run.status}"
            break
        if _run.count_steps([run]) <= _run.count_steps([full_run]):
            session.notes.append(
                f"A length of {length} gave {run.algorithm} no more steps than one of "
                f"{session.own_length}, so no longer run was tried."
            )
            return []
        deficit = _find_deficit(ranking, run, judge._base)
        # Half of the margin is left for the uncertainty.
        if min(deficit, deficit - luck) <= judge.margin / 2 or (
            length + 1 > limit and deficit <= judge.margin
        ):
            session.lengths[key] = length
            return [RunRequest(key, seed, length) for seed in seeds]
        if length >= 2 * entry.length and deficit >= _find_deficit(ranking, previous, judge._base):
            reason = f"a run {length / session.own_length:.2g} times as long ends no better"
            break
        if length >= _LONGER[-1] * session.own_length:
            reason = f"so does a run {_LONGER[-1]:g} times as long"
    if entry.quality == WORSE:
        session.exhausted[", ".join(key)] = reason
    return []


def _list_lengths(
    session: StudySession, full_run: Run, metric: str, above: int, limit: float
) -> list[int]:
    """Return the lengths to try, up to a limit; in steps, they end with a round and a metric."""
    given = session.own_length or 1
    unit = 1
    if _counts_steps(_run.final(full_run, "step"), given):
        rounds = as_strategy(session.settings[full_run.key][0].strategy).round_length or 1
        units = (math.lcm(rounds, _find_interval(full_run, metric)), rounds, 1)
        unit = next(unit for unit in units if unit <= given)
    lengths = [unit * math.ceil(factor * given / unit) for factor in _LONGER]
    longest = min(lengths[-1], unit * int(limit / unit))
    return sorted({length for length in (*lengths, longest) if above < length <= longest})


# -- equal time ------------------------------------------------------------------------------------


def _complete_own_length(session: StudySession) -> Iterator[RunRequest]:
    """Yield the other seeds of the user's length for each faster strategy that may end as well.

    The run of equal time takes more steps, in which it may overfit.
    """
    study = session.study
    ranking = session.compare().ranking()
    for judge in _list_judges(ranking):
        if judge.find_obstacle():
            continue
        base = judge._base
        best: dict[Key, tuple[float, Key]] = {}
        for key in session.lengths:
            probe = session.done[RunRequest(key, study.seeds[0], study.steps)]
            is_here = (probe.network, probe.compute) == (base.network, base.compute)
            if not is_here or probe.algorithm == _run.CONTROL:
                continue
            deficit = _find_deficit(ranking, probe, base)
            if (
                deficit <= _HOPELESS * judge.margin
                and _run.final(probe, "time") < judge.find_time_limit()
            ):
                best[key[:2]] = min(best.get(key[:2], (deficit, key)), (deficit, key))
        for _, key in best.values():
            yield from (RunRequest(key, seed, study.steps) for seed in study.seeds)


def _equalize(session: StudySession, probes: Sequence[Run]) -> dict[Key, int]:
    """Return for each setting the steps that take the baseline's time, from runs of its steps.

    Raises:
        ArgumentError: The baseline takes no time.
    """
    study = session.study
    metric = session.choose_metric(probes)
    baseline = study.entries[0].name
    timed = [run for run in probes if run.records and len(run.records["step"])]
    lengths = {}
    for environment in session.places:
        here = [
            run
            for run in timed
            if any(environment is other for other in session.places_of[run.key])
        ]
        baseline_runs = [run for run in here if run.algorithm == baseline]
        # A script may stop early when its loss is NaN.
        baseline_runs = [run for run in baseline_runs if run.status == "completed"] or baseline_runs
        if not baseline_runs:
            continue
        if not (budget := median(_run.final(run, "time") for run in baseline_runs)):
            raise ArgumentError(
                "equal='time' needs a baseline that takes time; pass a network and a compute "
                "model, or equal='steps'"
            )
        for run in here:
            if run.algorithm != baseline:
                count = _fit_steps(run, budget, session.settings[run.key][0], metric)
                taken = _run.final(run, "step")
                given = study.steps or 1
                is_steps = _counts_steps(taken, given)
                lengths[run.key] = count if is_steps else max(1, int(count * given / taken))
    return lengths


def _fit_steps(probe: Run, budget: float, entry: StrategyEntry, metric: str) -> int:
    """Return the steps that fit into a time [s] at the pace of a run, in whole rounds.

    They also end with an evaluation, unless that costs over a tenth of them.
    """
    steps = _run.final(probe, "step")
    seconds = _run.final(probe, "time")
    count = int(steps * min(budget / seconds if seconds else math.inf, _MOST_STEPS) * (1 + 1e-9))
    length = as_strategy(entry.strategy).round_length
    length = length if length is not None and length <= count else 1
    unit = math.lcm(length, _find_interval(probe, metric))
    unit = unit if 10 * (count % unit) <= count else length
    return max(1, count - count % unit)


def _find_interval(run: Run, metric: str) -> int:
    """Return the optimizer steps between two values of a metric."""
    logged = np.diff(_run.curve(run, metric)["step"])
    return max(1, int(np.median(logged))) if len(logged) else 1


def _counts_steps(taken: float, given: int) -> bool:
    """Return whether a length is in optimizer steps, if ``given`` resulted in ``taken`` of them.

    Loops that evaluate rarely or count inclusively log a few steps fewer or more than they were
    given. Others count in another unit, such as epochs or passes.
    """
    return 0.6 < taken / given < 1.4
