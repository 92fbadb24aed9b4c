"""The verdict without a target: how long is the whole run that ends as well as the baseline's."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, final

from dectool.comparison import _run
from dectool.comparison._quality import AS_GOOD, UNDECIDED, count_samples
from dectool.comparison._significance import BETTER, WORSE
from dectool.comparison.verdict._commands import replace_option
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
class WholeRunJudge(Judge):
    """Decides by the times of whole runs, among those that end as well as the baseline's."""

    @property
    def margin(self) -> float:
        """By how much a strategy may end worse here [metric's units]."""
        return self._ranking._find_margin(self._base.runs).value

    def list_open(self) -> list[Standing]:
        """Return the standings for which further runs could change the answer, fastest first."""
        if self.find_obstacle() or not self._has_noise():
            return []
        limit = self.find_time_limit()
        leading = [
            standing
            for standing in self._others
            if standing.time < limit and all(run.status == "completed" for run in standing.runs)
        ]
        return sorted(leading, key=lambda standing: standing.time)

    def find_time_limit(self) -> float:
        """Return the time [s] that a run must stay below to change the answer."""
        return (self._find_proven() or self._base).time / WORTH

    def _has_noise(self) -> bool:
        return count_samples(self._base.runs, self._ranking.metric) > 1

    def _find_proven(self) -> Standing | None:
        equal = [standing for standing in self._others if standing.quality in (AS_GOOD, BETTER)]
        return min(filter(self._is_sooner, equal), key=lambda standing: standing.time, default=None)

    def _depends_on_tuning(self) -> bool:
        # A lead at the same length comes from the network, whatever the learning rate.
        best = self.best
        return best is not None and (best.length != self._base.length or best.quality == BETTER)

    def _judge(self) -> Verdict:
        if proven := self._find_proven():
            self.best = proven
            quality = "better than" if proven.quality == BETTER else "as good as"
            sentence = (
                f"Switch to {describe(proven)}: {self._name_length(proven)} it is {quality} "
                f"{self._name}, and ends {proven.speedup:.3g} times sooner "
                f"({self._state_result(proven)})."
            )
            return Verdict(SWITCH, sentence, (), self._advise(proven))
        if better := [s for s in self._others if s.quality == BETTER and s.speedup * WORTH > 1]:
            self.best = min(better, key=lambda standing: self._ranking._sign * standing.difference)
            return self._judge_better(self.best)
        leading = [s for s in self._others if s.speedup > WORTH and math.isfinite(s.difference)]
        leading.sort(
            key=lambda standing: (
                standing.quality == WORSE,
                self._ranking._sign * standing.difference,
            )
        )
        for standing in leading:
            if verdict := self._judge_leader(standing):
                self.best = standing
                return verdict
        return self._judge_losers(leading)

    def _judge_better(self, standing: Standing) -> Verdict:
        """Return the verdict on a strategy that ends better, but no sooner."""
        gain = (
            f"{self._name_length(standing)} it ends better than {self._name} in about the same "
            f"time ({self._state_result(standing)})"
        )
        steps, theirs = (_run.count_steps(s.runs) for s in (standing, self._base))
        if steps <= WORTH * theirs and self._count_settings(self._base) == 1:
            return Verdict(
                UNCLEAR,
                f"Cannot tell whether to switch to {describe(standing)}: {gain}, which another "
                "learning rate may do for the baseline too.",
                advice="sweep the learning rate, as with --sweep lr=1e-3,3e-3,1e-2",
            )
        return Verdict(
            SWITCH, f"Switch to {describe(standing)}: {gain}.", (), self._advise(standing)
        )

    def _judge_leader(self, standing: Standing) -> Verdict | None:
        """Return the verdict if a faster strategy is neither proven nor refuted."""
        lead = (
            f"Cannot tell: {self._name_length(standing)}, {describe(standing)} ends "
            f"{standing.speedup:.3g} times sooner than {self._name}"
        )
        result = self._state_result(standing)
        if any(run.status == "diverged" for run in standing.runs):
            return None  # whatever the other seeds show
        if any(run.status == "failed" for run in standing.runs):
            sentence = f"{lead} ({result}), but some of its runs have failed."
            return Verdict(UNCLEAR, sentence, advice="repair them; the notes have the error")
        if self._seeds > 1 and not self._has_noise():
            sentence = f"{lead} ({result}), but all seeds give the same values."
            advice = "make the training depend on the seed"
            if count_samples(self._base.runs, "loss") > 1:  # it does, but the metric is too coarse
                advice = "evaluate on more data, or rank by a finer metric, as with --metric loss"
            return Verdict(UNCLEAR, sentence, advice=advice)
        if standing.quality != WORSE:
            doubt = (
                "it may end worse" if standing.quality == UNDECIDED else "its lead is within noise"
            )
            doubt = "there is only one seed" if len(standing.runs) == 1 else doubt
            advice = self._repeat("seeds", max(3, 2 * len(standing.runs)))
            if standing.quality == UNDECIDED and len(standing.runs) > 1:
                advice = f"accept a larger margin, or add seeds: {advice}"
            return Verdict(UNCLEAR, f"{lead}, but {doubt} ({result}).", (), advice)
        if self._about.get("equal") == "time" or self._find_exhaustion(standing):
            return None
        if any(
            s.runs[0].key == standing.runs[0].key and s.time > standing.time for s in self._others
        ):
            return None  # its longer run decides
        sentence = f"{lead}, but worse ({result}). A longer run may catch up."
        return Verdict(UNCLEAR, sentence, (), self._advise_lengths())

    def _judge_losers(self, leading: list[Standing]) -> Verdict:
        time = self._ranking._find_time
        self.best = best = min([*leading, *self._others], key=time)
        name = describe(best)
        if math.isnan(best.difference) and best.quality != WORSE:
            sentence = f"Cannot tell: no run of {name} has a final {self._ranking._title}."
            return Verdict(UNCLEAR, sentence, advice="repair its runs; the notes have the error")
        if any(run.status == "diverged" for run in best.runs):
            reason = f"{name} diverges"
        elif best.speedup > WORTH or (best.quality == WORSE and best.speedup * WORTH > 1):
            reason = f"{self._name_length(best)}, {name} ends worse ({self._state_result(best)})"
            if exhaustion := self._find_exhaustion(best):
                reason += f", and {exhaustion}"
        else:
            reason = f"{name} takes {1 / best.speedup:.3g} times as long"
            if best.quality == WORSE:
                reason += f" and ends worse ({self._state_result(best)})"
        if len(self.list_standings()) > 2 + len(self._controls):
            reason = f"no strategy is both as good and faster; {reason}"
        if best.quality == WORSE and (verdict := self._judge_few_rounds(reason)):
            return verdict
        return self._judge_stay(reason)

    def _find_exhaustion(self, standing: Standing) -> str:
        return str(self._about.get("exhausted", {}).get(", ".join(standing.runs[0].key), ""))

    def _name_length(self, standing: Standing) -> str:
        """Return the length of a strategy's runs in the user's terms, as "with --epochs 8"."""
        option = (self._about.get("length") or {}).get("option")
        if not option or standing.length is None:
            steps = _run.count_steps(standing.runs)
            same = "the same " if steps == _run.count_steps(self._base.runs) else ""
            return f"in {same}{steps:,} steps"
        is_flag = option.startswith("-") and not option.endswith("=")
        setting = f"{option.rstrip('=')}{' ' if is_flag else '='}{standing.length}"
        if standing.length == self._base.length:
            return f"with the same {setting}"
        return f"with {setting} instead of {self._base.length}"

    def _state_result(self, standing: Standing) -> str:
        return f"{self._ranking._title} {format_difference(standing)}, margin {self.margin:g}"

    def _advise_lengths(self) -> str:
        """Return how to let the study try longer runs."""
        command = self._about.get("command")
        if not self._about.get("length"):
            if command:
                return (
                    "let the script take its length as an argument, if it has none, and mark that "
                    "with {steps}, as in --steps 1000 -- --max-steps {steps}"
                )
            return (
                "pass steps= and seeds=None, for a function's argument steps or a script's {steps}"
            )
        if command:
            return replace_option(replace_option(command, "--seeds"), "--equal")
        return "pass seeds=None and omit equal, so that longer runs are tried"


def format_difference(standing: Standing) -> str:
    """Return a standing's difference from the baseline, as "-0.12 +- 0.3"."""
    exceeds_roundoff = standing.uncertainty > 1e-9 * abs(standing.difference)
    uncertainty = standing.uncertainty * exceeds_roundoff
    width = "" if math.isnan(uncertainty) else f" +- {uncertainty:.2g}"
    return f"{standing.difference:+.2g}{width}"
