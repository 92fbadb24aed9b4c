"""The verdict if a target is given: which strategy reaches it first."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, final

import numpy as np

from dectool._utils._text import duration
from dectool.comparison import _run
from dectool.comparison._significance import NOISE, UNKNOWN
from dectool.comparison.verdict._verdict import (
    SWITCH,
    UNCLEAR,
    WORTH,
    Judge,
    Verdict,
    describe,
)

if TYPE_CHECKING:
    from dectool.comparison.verdict._ranking import Standing


@final
class TargetJudge(Judge):
    """Decides by the time to the target."""

    @property
    def _goal(self) -> str:
        return f"{self._ranking._title} {self._ranking.target:.4g}"

    def _judge(self) -> Verdict:
        if math.isinf(self._base.time_to_target):
            sentence = f"Cannot tell: the baseline, {self._name}, does not reach {self._goal}."
            return Verdict(UNCLEAR, sentence, advice="train for longer, or choose an easier target")
        # The fastest in the median may owe that to chance, where a slower one does not.
        proven = next((standing for standing in self._others if self._is_proven(standing)), None)
        self.best = best = proven or self._others[0]
        if proven is not None or (math.isfinite(best.time_to_target) and best.speedup > WORTH):
            return self._judge_faster(best)
        return self._judge_slower(best)

    def _is_proven(self, standing: Standing) -> bool:
        is_sooner = standing.final_verdict != UNKNOWN and self._is_sooner(standing)
        return is_sooner and not self._rests_on_dip(standing)

    def _rests_on_dip(self, standing: Standing) -> bool:
        """Return whether a strategy leaves the target again, until its lead is gone."""
        ours, theirs = map(self._find_settling_time, (standing, self._base))
        return standing.time_to_target * WORTH < ours and ours * WORTH > theirs

    def _is_quicker(self, standing: Standing) -> bool:
        """Return whether a strategy's steps take less time than the baseline's."""
        ours, theirs = (s.time / max(1, _run.count_steps(s.runs)) for s in (standing, self._base))
        return ours * WORTH < theirs

    def _judge_faster(self, standing: Standing) -> Verdict:
        name = describe(standing)
        # The speedup is the product of two ratios: fewer steps, and faster ones.
        steps = standing.steps_to_target / self._base.steps_to_target
        pace = standing.speedup * steps
        ratios = [self._base.time_to_target / time for time in standing.times if time > 0.0]
        spread = f" ({min(ratios):.3g} to {max(ratios):.3g} over {len(standing.times)} seeds)"
        work = "as many steps" if f"{steps:.2g}" == "1" else f"{steps:.2g} times the steps"
        gain = (
            f"reaches {self._goal} in {duration(standing.time_to_target)}, "
            f"{standing.speedup:.3g} times sooner{spread if len(standing.times) > 1 else ''} "
            f"than {self._name}, with {work}, each {pace:.3g} times as fast"
        )
        if pace <= WORTH and self._count_settings(self._base) == 1:
            return Verdict(
                UNCLEAR,
                f"Cannot tell: {name} {gain}. Only its steps are fewer, which a larger "
                "learning rate may do for the baseline too.",
                advice="sweep the learning rate, as with --sweep lr=1e-3,3e-3,1e-2",
            )
        if self._is_proven(standing):
            return Verdict(SWITCH, f"Switch to {name}: it {gain}.", (), self._advise(standing))
        if self._rests_on_dip(standing):
            ours, theirs = (duration(self._find_settling_time(s)) for s in (standing, self._base))
            return Verdict(
                UNCLEAR,
                f"Cannot tell: {name} {gain}, but it misses the target again, and stays there "
                f"only from {ours} ({self._name}: {theirs}).",
                advice="train for longer, or evaluate on more data",
            )
        if standing.final_verdict == UNKNOWN and self._seeds > 1:
            sentence = f"Cannot tell: {name} {gain}, but all seeds give the same values."
            return Verdict(UNCLEAR, sentence, advice="make the training depend on the seed")
        doubt = "there is only one seed" if self._seeds == 1 else "that is within noise"
        seeds = max(3, 2 * self._seeds)
        sentence = f"Cannot tell: {name} {gain}, but {doubt}."
        return Verdict(UNCLEAR, sentence, advice=self._repeat("seeds", seeds))

    def _judge_slower(self, best: Standing) -> Verdict:
        name = self._name
        reached = math.isfinite(best.time_to_target)
        relapsed = [standing for standing in self._others if self._ranking._has_relapsed(standing)]
        # On a noisy plateau, the last value falls on either side of the target by chance.
        if close := [s for s in relapsed if s.final_verdict == NOISE and self._is_quicker(s)]:
            return Verdict(
                UNCLEAR,
                f"Cannot tell: {describe(close[0])} meets {self._goal} for a while and ends at "
                f"{close[0].final:.4g}, which is within noise of {name}.",
                advice="evaluate on more data, or choose an easier target",
            )
        short = [
            standing
            for standing in self._others
            if math.isinf(standing.time_to_target)
            and math.isfinite(standing.final)
            and standing not in relapsed
            and standing.time * WORTH**2 < self._base.time_to_target
        ]
        if short and self._about.get("equal") != "time":
            standing = short[0]
            steps = _run.count_steps(self._base.runs)
            return Verdict(
                UNCLEAR,
                f"Cannot tell: {describe(standing)} misses {self._goal}, but it ran for only "
                f"{standing.time / self._base.time:.0%} of the time of {name}.",
                advice=f"give all strategies the same time, with --equal time --steps {steps} and "
                "{steps} in the script's arguments, or an argument steps of the function",
            )
        reason = f"no other strategy reaches {self._goal}"
        if relapsed:
            standing = relapsed[0]
            reason = (
                f"{describe(standing)} meets {self._goal} for a while, "
                f"but ends at {standing.final:.4g}"
            )
        elif reached:
            reason = (
                f"the best other strategy, {describe(best)}, needs {1 / best.speedup:.3g} times "
                f"as long to reach {self._goal}"
            )
        return self._judge_few_rounds(reason) or self._judge_stay(reason)

    def _find_settling_time(self, standing: Standing) -> float:
        """Return the median time from which a strategy's runs stay at the target [s]."""
        ranking = self._ranking
        times = []
        for run in standing.runs:
            hits = _run.find_hits(run, ranking.metric, ranking.target, ranking._sign)
            stays = np.logical_and.accumulate(hits[::-1])[::-1]
            times.append(min(_run.curve(run, ranking.metric)["time"][stays], default=math.inf))
        return float(np.median(times))
