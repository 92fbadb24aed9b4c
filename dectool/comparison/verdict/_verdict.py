"""The answer of a study of training: switch, do not switch or cannot tell, and what to run next.

It reads these entries of a comparison's metadata, all optional:

- "command": that of the study.
- "equal": "time" or "steps".
- "extrapolated": the name of ``as_model``.
- "rests_on": phrases that say what the times assume.
- "rounds": steps per round of each strategy with an outer momentum.
- "timed": strategies whose values depend on timing.
- "ignores": for each strategy that ignores the optimizer's settings, a sentence that says so.
- "links": see :class:`LinkModel`.
- "without_network": names of simulated networks without a model.
- "ranks": their number.
- "length": the "option" that sets the length of a run, and the user's "value".
- "arguments": by length, the arguments with which a script has it.
- "exhausted": by setting and place, why no longer run was tried.
- "loss_scales": see ``_loss_scales.py``.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from dectool.comparison import _run
from dectool.comparison._run import CONTROL
from dectool.comparison._significance import BETTER, LEVEL, welch
from dectool.comparison.verdict import _loss_scales
from dectool.comparison.verdict._bandwidths import (
    NoLogError,
    Speedups,
    format_bits,
    state_assumption,
)
from dectool.comparison.verdict._commands import fill, make_run_command, replace_option

if TYPE_CHECKING:
    from dectool.comparison.verdict._ranking import Ranking, Standing

SWITCH = "switch"
STAY = "do not switch"
UNCLEAR = "cannot tell"

LEAST_ROUNDS = 100
"""Rounds below which an outer optimizer has not settled."""

WORTH = 1.05
"""Speedup below which a change is not worth it."""

LEAST_WAIT = 0.1
"""Share of exposed communication below which no other strategy is worth a run."""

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


class LinkModel(NamedTuple):
    """A simulated network: its ranks, their time per byte [s], and whether each is a node."""

    ranks: int
    per_byte: float
    is_flat: bool


class Judge:
    """Decides for the standings of one network and compute model.

    Attributes:
        best: The standing that the decision is about, if :meth:`decide` has found one.
    """

    def __init__(
        self, ranking: Ranking, base: Standing, others: Sequence[Standing], about: Mapping[str, Any]
    ) -> None:
        self._ranking = ranking
        self._base = base
        self._about = about
        self._others = [standing for standing in others if standing.strategy != CONTROL]
        self._controls = [standing for standing in others if standing.strategy == CONTROL]
        self._name = describe(base)
        self._seeds = len(base.runs)
        self.best: Standing | None = None

    def _judge(self) -> Verdict:
        """Return the verdict, given other strategies and a baseline that has trained."""
        raise NotImplementedError  # not abstract, since pickles of version 0.4 have instances

    def explain(self) -> Verdict:
        """Return the verdict with the bandwidth at which it changes, which may take a while."""
        verdict = self.decide()
        crossing = self.find_crossing()
        return verdict._replace(caveats=[*verdict.caveats, crossing]) if crossing else verdict

    def decide(self) -> Verdict:
        """Return the verdict."""
        if verdict := self.find_obstacle():
            return verdict
        verdict = self._judge()
        return verdict._replace(caveats=[*self._state_assumptions(), *self._list_caveats()])

    def find_obstacle(self) -> Verdict | None:
        """Return the verdict if the baseline alone settles it, or nothing can be compared."""
        base = self._base
        name = self._name
        trained = (
            run for standing in (base, *self._others) for run in standing.runs if run.records
        )
        if mismatch := _loss_scales.describe_mismatch(trained, self._about):
            return Verdict(UNCLEAR, f"Cannot tell: {mismatch}.", advice=_loss_scales.REMEDY)
        if not math.isfinite(base.final):
            sentence = f"Cannot tell: the baseline, {name}, has diverged or failed."
            return Verdict(UNCLEAR, sentence, advice="make it train; the notes name the runs")
        if base.network in self._about.get("without_network", ()):
            return Verdict(
                UNCLEAR,
                "Cannot tell: there is no network, so messages take no time.",
                advice="name yours, as with --network 1Gbps"
                if self._about.get("command")
                else "pass yours as network=",
            )
        if not self._others and base.exposed < LEAST_WAIT:
            sentence = (
                f"Do not switch from {name}: it waits for the network only {base.exposed:.0%} of "
                "the time, so next to nothing can be gained."
            )
            return Verdict(STAY, sentence, [*self._state_assumptions()])
        if not self._others:
            return Verdict(
                UNCLEAR,
                f"Cannot tell: there is no strategy to compare with {name}.",
                advice="name at least two strategies; the first is the baseline, such as ddp",
            )
        if not self._ranking._has_learned(base.runs):
            return Verdict(
                UNCLEAR,
                f"Cannot tell: the {self._ranking._title} of the baseline, {name}, did not improve "
                "after its first value, so a time to reach it means nothing.",
                advice="train for longer, evaluate earlier, or correct the learning rate",
            )
        if not base.time > 0.0:
            return Verdict(UNCLEAR, "Cannot tell: no time elapsed.", advice="pass a network")
        return None

    def _count_settings(self, standing: Standing) -> int:
        runs = self._ranking._runs
        return len({run.key for run in runs if run.key[:4] == standing.runs[0].key[:4]})

    def _is_sooner(self, standing: Standing) -> bool:
        """Return whether a lead in time is beyond noise, allowing for the choice of the best."""
        ours, theirs = map(self._ranking._list_times, (standing, self._base))
        if not (standing.speedup > WORTH and all(0.0 < time < math.inf for time in ours)):
            return False
        tries = max(1.0, self._count_settings(standing) / self._count_settings(self._base))
        level = LEVEL / tries / len({other.strategy for other in self._others})
        logs = [[math.log(time) for time in times if time > 0.0] for times in (ours, theirs)]
        return welch(logs[0], logs[1], 1, level) == BETTER

    def _judge_stay(self, reason: str) -> Verdict:
        """Return the verdict if no strategy beats the baseline, which one seed cannot show."""
        if self._seeds == 1:
            sentence = f"Cannot tell: {reason}, but there is only one seed."
            return Verdict(UNCLEAR, sentence, advice=self._repeat("seeds", 3))
        return Verdict(STAY, f"Do not switch from {self._name}: {reason}.")

    def _judge_few_rounds(self, reason: str) -> Verdict | None:
        """Return the verdict if a strategy has lost before its outer momentum could settle."""
        few = [standing for standing in self._others if self._count_rounds(standing) < LEAST_ROUNDS]
        if not few:
            return None
        # This is below 1 at equal time.
        share = _run.count_steps(self._base.runs) / max(1, _run.count_steps(few[0].runs))
        steps = math.ceil(LEAST_ROUNDS * self._get_round_length(few[0]) * share)
        advice = f"train for {steps} steps"
        if self._about.get("equal") and self._base.length == _run.count_steps(self._base.runs):
            advice = self._repeat("steps", steps)
        return Verdict(UNCLEAR, f"Cannot tell: {reason}, but the run is too short.", (), advice)

    def _get_round_length(self, standing: Standing) -> int:
        """Return the steps per round of an outer momentum; 0 without one."""
        return int(
            self._about.get("rounds", {}).get(_loss_scales.name_setting(standing.runs[0]), 0)
        )

    def _count_rounds(self, standing: Standing) -> float:
        length = self._get_round_length(standing)
        steps = _run.count_steps(standing.runs)
        return steps // length if length and math.isfinite(standing.final) else math.inf

    def _state_assumptions(self) -> Iterator[str]:
        if (phrases := self._about.get("rests_on")) and self._base.network != "real":
            yield f"This assumes {' and '.join(phrases)}."
        names = {standing.strategy for standing in (self._base, *self._others)}
        yield from (text for name, text in self._about.get("ignores", {}).items() if name in names)

    def _depends_on_tuning(self) -> bool:
        """Return whether a better learning rate for the baseline might change the verdict."""
        return True

    def _list_caveats(self) -> Iterator[str]:
        if (best := self.best) is None:
            return
        if self._depends_on_tuning():
            if self._count_settings(self._base) == 1:
                yield "The baseline is untuned: no learning rate was swept."
            elif edges := [*self._ranking._edges(self._base)]:
                yield f"The baseline may be untuned: its best {edges[0]} is at an end of the sweep."
        for standing in self.list_standings():
            if (
                standing is not self._base
                and (rounds := self._count_rounds(standing)) < LEAST_ROUNDS
            ):
                yield (
                    f"{describe(standing)} had only {rounds:.0f} rounds, and its outer momentum "
                    f"needs about {LEAST_ROUNDS} to settle."
                )
        if model := self._about.get("extrapolated"):
            yield f"This extrapolates: times are those of {model}, and losses those of your model."
        time = self._ranking._find_time
        if any(time(standing) <= time(best) < math.inf for standing in self._controls):
            yield "Training without any communication does as well, and as soon."

    def list_standings(self) -> list[Standing]:
        """Return one standing of each strategy of this place, the baseline's last."""
        chosen: dict[tuple[str, str], Standing] = {}
        for standing in filter(None, (self.best, *self._others, *self._controls)):
            chosen.setdefault((standing.strategy, standing.topology), standing)
        return [*chosen.values(), self._base]

    # -- other bandwidths --------------------------------------------------------------------------

    def _get_links(self, standing: Standing) -> LinkModel | None:
        given = self._about.get("links", {}).get(standing.network)
        return given and LinkModel(*given)

    def _estimate_times(self, standing: Standing, links: LinkModel) -> Any:
        """Estimate the time that is judged [s] if bytes take each of ``_FACTORS`` longer."""
        exposed = standing.exposed * standing.time
        computing = (1 - standing.exposed) * standing.time
        sending = standing.bytes / links.ranks * links.per_byte
        if not links.is_flat:  # most bytes stay within nodes
            sending = min(sending, exposed)
        latency = max(0.0, exposed - sending)
        hidden = max(0.0, sending - exposed)
        if exposed < 0.1 * sending:  # all of it is hidden, so more would be
            latency = exposed
            hidden = max(computing, sending)
        times = computing + latency + np.maximum(0.0, sending * _FACTORS - hidden)
        return times * self._ranking._find_time(standing) / standing.time

    def find_crossing(self) -> str:
        """Return at which bandwidth the winner of :meth:`decide` changes, with the same steps."""
        standing = self.best
        time = self._ranking._find_time
        if standing is None or math.isinf(time(standing)):
            return ""
        bandwidths = self._ranking._bandwidths
        try:
            factor = bandwidths.find_crossing(self._ranking, standing, self._base)
        except NoLogError:
            return self._estimate_crossing(standing)
        if factor is None:
            return ""
        winner = self._name if time(standing) < time(self._base) else describe(standing)
        doubt = bandwidths.find_doubt([standing, self._base])
        basis = f", {state_assumption(doubt)}" if doubt else ""
        return f"On {bandwidths.describe(standing.network, factor)}, {winner} would win{basis}."

    def list_speedups(self) -> Speedups:
        """Return the speedup against bandwidth of each strategy that does as well."""
        ranking = self._ranking
        bandwidths = ranking._bandwidths
        curves: dict[str, dict[float, float]] = {}
        order = [*dict.fromkeys(run.algorithm for run in ranking._runs)]
        self.decide()
        others = [
            standing for standing in self.list_standings()[:-1] if standing.strategy != CONTROL
        ]
        for other in sorted(others, key=lambda other: order.index(other.strategy)):
            curves[describe(other)] = {}
            if math.isfinite(ranking._find_time(other)) and other.speedup > 0.0:
                with suppress(NoLogError):
                    curves[describe(other)] = bandwidths.list_speedups(ranking, other, self._base)
        doubt = bandwidths.find_doubt([self._base, *self._others])
        return Speedups(self._name, bandwidths.rates.get(self._base.network), curves, doubt)

    def _estimate_crossing(self, standing: Standing) -> str:
        """Do :meth:`find_crossing` for runs without logs, from their bytes and exposed time."""
        links = self._get_links(standing)
        timed = self._about.get("timed", ())
        if not links or standing.strategy in timed or self._base.strategy in timed:
            return ""
        wins = self._estimate_times(standing, links) < self._estimate_times(self._base, links)
        here = len(_FACTORS) // 2
        if not (links.per_byte and len(changes := np.flatnonzero(wins != wins[here]))):
            return ""
        factor = float(_FACTORS[changes[abs(changes - here).argmin()]])
        where = f"links {max(factor, 1 / factor):.2g} times as {'slow' if factor > 1 else 'fast'}"
        if links.is_flat:
            rate = format_bits(1 / links.per_byte / factor, 2)
            where = f"links {'below' if factor > 1 else 'above'} {rate}"
        winner = self._name if wins[here] else describe(standing)
        return f"On {where}, {winner} would win (estimated from the same runs)."

    # -- commands ----------------------------------------------------------------------------------

    def _repeat(self, option: str, value: object) -> str:
        """Return the study's command with another value of an option."""
        if not (command := self._about.get("command")):
            return f"repeat the comparison with {option}={value}"
        return replace_option(command, f"--{option}", str(value))

    def _advise(self, standing: Standing) -> str:
        """Return how to use a strategy."""
        about = self._about
        if about.get("extrapolated"):
            return f"confirm {describe(standing)} on the large model"
        values = {"steps": standing.length, **standing.settings}
        links = self._get_links(standing)
        ranks = about.get("ranks") or (links.ranks if links else None)
        arguments = about.get("arguments", {}).get(str(standing.length))
        strategy = fill(standing.strategy, standing.settings)
        if command := make_run_command(
            about.get("command", ""), strategy, values, ranks, arguments
        ):
            return command
        if about.get("backend", "sim") in ("mpi", "elastic"):
            return ""
        return f"confirm {describe(standing)} on your cluster, with backend='mpi'"


def describe(standing: Standing) -> str:
    """Return a strategy's name with all its best values, as "diloco:30,lr=0.7 (best lr=0.01)"."""
    rest = ", ".join(
        f"{k}={v}" for k, v in standing.settings.items() if f"{{{k}}}" not in standing.strategy
    )
    name = fill(standing.strategy, standing.settings)
    return f"{name} (best {rest})" if rest else name
