"""The answer of a study of training: switch, do not switch or cannot tell, and what to run next.

It reads these entries of a comparison's metadata, all optional: "command", "equal", "extrapolated"
(the name of ``as_model``), "rounds" (steps per round of each strategy with an outer momentum),
"timed" (strategies whose values depend on timing), and "links" (see :class:`Links`).
"""

from __future__ import annotations

import math
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from dectool._utils._text import duration
from dectool.comparison import _run
from dectool.comparison._bandwidths import NoLogError, Speedups, format_bits, state_assumption
from dectool.comparison._run import CONTROL, Run
from dectool.comparison._significance import BETTER, LEVEL, NOISE, UNKNOWN, welch

if TYPE_CHECKING:
    from dectool.comparison._ranking import Ranking, Standing

SWITCH, STAY, UNCLEAR = "switch", "do not switch", "cannot tell"

LEAST_ROUNDS = 100
"""Rounds below which an outer optimizer has not settled."""

_WORTH = 1.05
"""Speedup below which a change is not worth it."""

_FACTORS = np.geomspace(1e-3, 1e3, 1201)
"""Factors on the time per byte at which the winner is sought."""


class Verdict(NamedTuple):
    """A decision with its reason, what limits it, and the next step; prints as a paragraph."""

    decision: str
    sentence: str
    caveats: Sequence[str] = ()
    advice: str = ""

    def __str__(self) -> str:
        text = " ".join([self.sentence, *self.caveats])
        return f"{text}\nNext: {self.advice}" if self.advice else text


class Links(NamedTuple):
    """A simulated network: its ranks, their time per byte [s], and whether each is a node."""

    ranks: int
    per_byte: float
    is_flat: bool


def has_learned(runs: Sequence[Run], metric: str, sign: int) -> bool:
    """Return whether most runs end clearly better than at their first value, if they have two."""

    def improves(run: Run) -> bool:
        values = sign * np.asarray((run.records or {}).get(metric, ()), float)
        values, width = values[np.isfinite(values)], _run.window(run, metric)
        if len(values) < 2:
            return True
        setbacks = (moves := np.diff(values))[moves > 0]
        noise = 3 * float(np.median(setbacks)) / math.sqrt(width) if len(setbacks) else 0.0
        return bool(values[:width].mean() - values[-width:].mean() > noise)

    return 2 * sum(map(improves, runs)) > len(runs)


class Judge:
    """Decides for the standings of one network and compute model."""

    def __init__(
        self, ranking: Ranking, base: Standing, others: Sequence[Standing], about: Mapping[str, Any]
    ) -> None:
        self._ranking, self._base, self._about = ranking, base, about
        self._others = [one for one in others if one.strategy != CONTROL]
        self._name, self._seeds = _describe(base), len(base.runs)
        self._goal = f"{ranking._title} {ranking.target:.4g}"
        self._best: Standing | None = None  # the strategy that the decision is about

    def explain(self) -> Verdict:
        """Return the verdict with the bandwidth at which it changes, which may take a while."""
        verdict = self.decide()
        crossing = self._best and self._find_crossing(self._best)
        return verdict._replace(caveats=[*verdict.caveats, crossing]) if crossing else verdict

    def decide(self) -> Verdict:
        """Return the verdict."""
        base, name = self._base, self._name
        if not self._others:
            return Verdict(UNCLEAR, f"Cannot tell: there is no strategy to compare with {name}.")
        if not math.isfinite(base.final):
            sentence = f"Cannot tell: the baseline, {name}, has diverged or failed."
            return Verdict(UNCLEAR, sentence, advice="make it train; see the notes below")
        if not self._ranking._has_learned(base.runs):
            return Verdict(
                UNCLEAR,
                f"Cannot tell: the {self._ranking._title} of the baseline, {name}, did not improve "
                "after its first value, so a time to reach it means nothing.",
                advice="train for longer, evaluate earlier, or correct the learning rate",
            )
        if not base.time > 0.0:
            return Verdict(UNCLEAR, "Cannot tell: no time elapsed.", advice="pass a network")
        best = self._others[0]
        if math.isinf(base.time_to_target):
            sentence = f"Cannot tell: the baseline, {name}, does not reach {self._goal}."
            return Verdict(UNCLEAR, sentence, advice="train for longer, or choose an easier target")
        # The fastest in the median may owe that to chance, where a slower one does not.
        proven = next((one for one in self._others if self._is_proven(one)), None)
        if proven is not None or (math.isfinite(best.time_to_target) and best.speedup > _WORTH):
            verdict = self._judge_faster(best := proven or best)
        else:
            verdict = self._judge_slower(best)
        self._best = best
        return verdict._replace(caveats=[*self._list_caveats(best)])

    def _count_settings(self, one: Standing) -> int:
        runs = self._ranking._runs
        return len({run.key for run in runs if run.key[:4] == one.runs[0].key[:4]})

    def _test(self, one: Standing) -> str:
        """Compare the times to the target, at a level that allows for the choice of the best."""
        if one.final_verdict == UNKNOWN:
            return UNKNOWN
        if not all(0.0 < time < math.inf for time in one.times):
            return NOISE
        tries = max(1.0, self._count_settings(one) / self._count_settings(self._base))
        ours, theirs = ([math.log(t) for t in s.times if t > 0.0] for s in (one, self._base))
        return welch(ours, theirs, 1, LEVEL / tries / len(self._others))

    def _is_proven(self, one: Standing) -> bool:
        return self._test(one) == BETTER and one.speedup > _WORTH and not self._rests_on_dip(one)

    def _rests_on_dip(self, one: Standing) -> bool:
        """Return whether a strategy leaves the target again, until its lead is gone."""
        ours, theirs = map(self._find_settling_time, (one, self._base))
        return one.time_to_target * _WORTH < ours and ours * _WORTH > theirs

    def _is_quicker(self, one: Standing) -> bool:
        """Return whether a strategy's steps take less time than the baseline's."""
        ours, theirs = (s.time / max(1, _run.count_steps(s.runs)) for s in (one, self._base))
        return ours * _WORTH < theirs

    def _split(self, one: Standing) -> tuple[float, float]:
        """Return the factors on the baseline's steps to the target, and on its steps per second."""
        steps = one.steps_to_target / self._base.steps_to_target
        return steps, one.speedup * steps

    def _judge_faster(self, one: Standing) -> Verdict:
        name, (steps, pace) = _describe(one), self._split(one)
        ratios = [self._base.time_to_target / time for time in one.times if time > 0.0]
        spread = f" ({min(ratios):.3g} to {max(ratios):.3g} over {len(one.times)} seeds)"
        work = "as many steps" if f"{steps:.2g}" == "1" else f"{steps:.2g} times the steps"
        gain = (
            f"reaches {self._goal} in {duration(one.time_to_target)}, {one.speedup:.3g} times "
            f"sooner{spread * (len(one.times) > 1)} than {self._name}, with {work}, "
            f"each {pace:.3g} times as fast"
        )
        if pace <= _WORTH and self._count_settings(self._base) == 1:
            return Verdict(
                UNCLEAR,
                f"Cannot tell: {name} {gain}. Only its steps are fewer, which a larger "
                "learning rate may do for the baseline too.",
                advice="sweep the learning rate, as with --sweep lr=1e-3,3e-3,1e-2",
            )
        if self._is_proven(one):
            return Verdict(SWITCH, f"Switch to {name}: it {gain}.", (), self._confirm(one))
        if self._rests_on_dip(one):
            ours, theirs = (duration(self._find_settling_time(s)) for s in (one, self._base))
            return Verdict(
                UNCLEAR,
                f"Cannot tell: {name} {gain}, but it misses the target again, and stays there "
                f"only from {ours} ({self._name}: {theirs}).",
                advice="train for longer, or evaluate on more data",
            )
        if self._test(one) == UNKNOWN and self._seeds > 1:
            sentence = f"Cannot tell: {name} {gain}, but all seeds give the same values."
            return Verdict(UNCLEAR, sentence, advice="make the training depend on the seed")
        doubt = "there is only one seed" if self._seeds == 1 else "that is within noise"
        seeds = max(3, 2 * self._seeds)
        sentence = f"Cannot tell: {name} {gain}, but {doubt}."
        return Verdict(UNCLEAR, sentence, advice=self._repeat("seeds", seeds))

    def _judge_slower(self, best: Standing) -> Verdict:
        name, reached = self._name, math.isfinite(best.time_to_target)
        relapsed = [one for one in self._others if self._ranking._has_relapsed(one)]
        # On a noisy plateau, the last value falls on either side of the target by chance.
        if close := [s for s in relapsed if s.final_verdict == NOISE and self._is_quicker(s)]:
            return Verdict(
                UNCLEAR,
                f"Cannot tell: {_describe(close[0])} meets {self._goal} for a while and ends at "
                f"{close[0].final:.4g}, which is within noise of {name}.",
                advice="evaluate on more data, or choose an easier target",
            )
        short = [
            one
            for one in self._others
            if math.isinf(one.time_to_target)
            and math.isfinite(one.final)
            and one not in relapsed
            and one.time * _WORTH**2 < self._base.time_to_target
        ]
        if short and self._about.get("equal") != "time":
            one, steps = short[0], _run.count_steps(self._base.runs)
            return Verdict(
                UNCLEAR,
                f"Cannot tell: {_describe(one)} misses {self._goal}, but it ran for only "
                f"{one.time / self._base.time:.0%} of the time of {name}.",
                advice=f"give all strategies the same time, with --equal time --steps {steps} and "
                "{steps} in the script's arguments, or an argument steps of the function",
            )
        reason = f"no other strategy reaches {self._goal}"
        if relapsed:
            one = relapsed[0]
            reason = f"{_describe(one)} meets {self._goal} for a while, but ends at {one.final:.4g}"
        elif reached:
            reason = (
                f"the best other strategy, {_describe(best)}, needs {1 / best.speedup:.3g} times "
                f"as long to reach {self._goal}"
            )
        if few := [one for one in self._others if self._count_rounds(one) < LEAST_ROUNDS]:
            # This is below 1 at equal time.
            share = _run.count_steps(self._base.runs) / max(1, _run.count_steps(few[0].runs))
            steps = math.ceil(LEAST_ROUNDS * self._get_round_length(few[0]) * share)
            advice = f"train for {steps} steps"
            if self._about.get("equal"):
                advice = self._repeat("steps", steps)
            return Verdict(UNCLEAR, f"Cannot tell: {reason}, but the run is too short.", (), advice)
        if self._seeds == 1:
            sentence = f"Cannot tell: {reason}, but there is only one seed."
            return Verdict(UNCLEAR, sentence, advice=self._repeat("seeds", 3))
        return Verdict(STAY, f"Do not switch from {name}: {reason}.")

    def _get_round_length(self, one: Standing) -> int:
        """Return the steps per round of an outer momentum; 0 without one."""
        name = ", ".join([one.strategy, *one.runs[0].key[4:]])
        return int(self._about.get("rounds", {}).get(name, 0))

    def _count_rounds(self, one: Standing) -> float:
        length, steps = self._get_round_length(one), _run.count_steps(one.runs)
        return steps // length if length and math.isfinite(one.final) else math.inf

    def _find_settling_time(self, one: Standing) -> float:
        """Return the median time from which a strategy's runs stay at the target [s]."""
        ranking, times = self._ranking, []
        for run in one.runs:
            hits = _run.find_hits(run, ranking.metric, ranking.target, ranking._sign)
            stays = np.logical_and.accumulate(hits[::-1])[::-1]
            times.append(min(_run.curve(run, ranking.metric)["time"][stays], default=math.inf))
        return float(np.median(times))

    def _list_caveats(self, best: Standing) -> Iterator[str]:
        if self._count_settings(self._base) == 1:
            yield "The baseline is untuned: no learning rate was swept."
        elif edges := [*self._ranking._edges(self._base)]:
            yield f"The baseline may be untuned: its best {edges[0]} is at an end of the sweep."
        for one in self._others:
            if (rounds := self._count_rounds(one)) < LEAST_ROUNDS:
                yield (
                    f"{_describe(one)} had only {rounds:.0f} rounds, and its outer momentum needs "
                    f"about {LEAST_ROUNDS} to settle."
                )
        if model := self._about.get("extrapolated"):
            yield f"This extrapolates: times are those of {model}, and losses those of your model."
        controls = (one for one in self._ranking if one.strategy == CONTROL)
        if any(one.time_to_target <= best.time_to_target < math.inf for one in controls):
            yield "Training without any communication reaches the target as soon."

    # -- other bandwidths --------------------------------------------------------------------------

    def _get_links(self, one: Standing) -> Links | None:
        given = self._about.get("links", {}).get(one.network)
        return given and Links(*given)

    def _estimate_times(self, one: Standing, links: Links) -> Any:
        """Estimate the time to the target [s] if bytes take each of ``_FACTORS`` longer."""
        exposed, computing = one.exposed * one.time, (1 - one.exposed) * one.time
        sending = one.bytes / links.ranks * links.per_byte
        if not links.is_flat:  # most bytes stay within nodes
            sending = min(sending, exposed)
        latency, hidden = max(0.0, exposed - sending), max(0.0, sending - exposed)
        if exposed < 0.1 * sending:  # all of it is hidden, so more would be
            latency, hidden = exposed, max(computing, sending)
        times = computing + latency + np.maximum(0.0, sending * _FACTORS - hidden)
        return times * one.time_to_target / one.time

    def _find_crossing(self, one: Standing) -> str:
        """Return at which bandwidth the winner changes, if the steps to the target stay."""
        if math.isinf(one.time_to_target):
            return ""
        bandwidths = self._ranking._bandwidths
        try:
            factor = bandwidths.find_crossing(self._ranking, one, self._base)
        except NoLogError:
            return self._estimate_crossing(one)
        if factor is None:
            return ""
        winner = self._name if one.time_to_target < self._base.time_to_target else _describe(one)
        doubt = bandwidths.find_doubt([one, self._base])
        basis = f", {state_assumption(doubt)}" if doubt else ""
        return f"On {bandwidths.describe(one.network, factor)}, {winner} would win{basis}."

    def list_speedups(self) -> Speedups:
        """Return the speedup against bandwidth of each strategy that reaches the target."""
        ranking = self._ranking
        bandwidths = ranking._bandwidths
        curves: dict[str, dict[float, float]] = {}
        order = [*dict.fromkeys(run.algorithm for run in ranking._runs)]
        for other in sorted(self._others, key=lambda other: order.index(other.strategy)):
            curves[_describe(other)] = {}
            if math.isfinite(other.time_to_target) and other.speedup > 0.0:
                with suppress(NoLogError):
                    curves[_describe(other)] = bandwidths.list_speedups(ranking, other, self._base)
        doubt = bandwidths.find_doubt([self._base, *self._others])
        return Speedups(self._name, bandwidths.rates.get(self._base.network), curves, doubt)

    def _estimate_crossing(self, one: Standing) -> str:
        """Do :meth:`_find_crossing` for runs without logs, from their bytes and exposed time."""
        links, timed = self._get_links(one), self._about.get("timed", ())
        if not links or one.strategy in timed or self._base.strategy in timed:
            return ""
        wins = self._estimate_times(one, links) < self._estimate_times(self._base, links)
        here = len(_FACTORS) // 2
        if not (links.per_byte and len(changes := np.flatnonzero(wins != wins[here]))):
            return ""
        factor = float(_FACTORS[changes[abs(changes - here).argmin()]])
        where = f"links {max(factor, 1 / factor):.2g} times as {'slow' if factor > 1 else 'fast'}"
        if links.is_flat:
            rate = format_bits(1 / links.per_byte / factor, 2)
            where = f"links {'below' if factor > 1 else 'above'} {rate}"
        winner = self._name if wins[here] else _describe(one)
        return f"On {where}, {winner} would win (estimated from the same runs)."

    # -- commands ----------------------------------------------------------------------------------

    def _repeat(self, option: str, value: object) -> str:
        """Return the study's command with another value of an option."""
        if not (command := self._about.get("command")):
            return f"repeat the comparison with {option}={value}"
        return _replace_option(command, f"--{option}", str(value))

    def _confirm(self, one: Standing) -> str:
        if self._about.get("backend", "sim") in ("mpi", "elastic"):
            return ""
        if self._about.get("extrapolated"):
            return f"confirm {_describe(one)} on the large model"
        if not (command := self._about.get("command")):
            return f"confirm {_describe(one)} on your cluster, with backend='mpi'"
        if "-n" not in shlex.split(command) and (links := self._get_links(one)):
            command = _replace_option(command, "-n", str(links.ranks))
        for option in ("--network", "--gpu", "--compute", "--fault", "--detection", "--missing"):
            command = _replace_option(command, option)
        command = _replace_option(self._narrow_sweeps(command), "--backend", "mpi")
        return f"confirm it on your cluster (add --hosts): {command}"

    def _narrow_sweeps(self, command: str) -> str:
        """Return a command with only the best swept values of the strategies."""
        # The script can take only names that the baseline has too; these need their --sweep.
        shared, rows = self._base.settings, [self._base, *self._others]
        specs = {
            prefix + one.strategy: prefix + _fill(one, [k for k in one.settings if k not in shared])
            for one in rows
            for prefix in ("", "--strategy=")
        }
        sweeps = []
        for name in shared:
            best = dict.fromkeys(str(one.settings[name]) for one in rows if name in one.settings)
            sweeps.append(f"{name}={','.join(best)}")
        command = shlex.join(specs.get(word, word) for word in shlex.split(command))
        return _replace_option(command, "--sweep", *sweeps)


def _fill(one: Standing, names: Iterable[str]) -> str:
    """Return a strategy's name with its best values in place of some placeholders."""
    text = one.strategy
    for name in names:
        text = text.replace(f"{{{name}}}", str(one.settings[name]))
    return text


def _describe(one: Standing) -> str:
    """Return a strategy's name with all its best values, as "diloco:30,lr=0.7 (best lr=0.01)"."""
    rest = ", ".join(f"{k}={v}" for k, v in one.settings.items() if f"{{{k}}}" not in one.strategy)
    return _fill(one, one.settings) + f" (best {rest})" * bool(rest)


def _replace_option(command: str, option: str, *values: str) -> str:
    """Return a command with other values of an option, or none; arguments after ``--`` stay."""
    words = shlex.split(command)
    end = words.index("--") if "--" in words else len(words)
    kept = [
        word
        for k, word in enumerate(words[:end])
        if option not in (word.partition("=")[0], words[k - 1] if k else "")
    ]
    added = [word for value in values for word in (option, value)]
    return shlex.join([*kept, *added, *words[end:]])
