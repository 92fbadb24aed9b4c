"""Whether runs end as well as the baseline's: the metric's direction, the margin and the test."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from statistics import mean, median, stdev
from typing import NamedTuple

import numpy as np

from dectool.comparison import _run
from dectool.comparison._run import Run
from dectool.comparison._significance import BETTER, LEVEL, WORSE, select_finite

AS_GOOD = "as good"
UNDECIDED = "undecided"

_HIGHER = re.compile(r"(?<![a-z])(acc|accuracy|top_?\d|f1|auc|bleu|rouge|reward|score)(?![a-z])")
_HIGHER_IN_TRAINING = re.compile(
    r"(?<![a-z])(auroc|rouge\w*|m?ap|m?iou|dice|psnr|ssim|recall|prec|precision|r_?2|ndcg|mrr"
    r"|correlation|pearson|spearmanr?|exact_match)(?![a-z])|acc(uracy)?(?![a-z])"
)
_LOWER_IN_TRAINING = re.compile(r"(?<![a-z])(fid|r?mse|mae|wer|cer|brier)(?![a-z])")
_LOSS = re.compile(r"loss(?!_?scale)|(?<![a-z])(ppl|perplexity|err|error)(?![a-z])")
_ACCURACY = re.compile(r"(?<![a-z])(acc|accuracy)(?![a-z])")

_DEVIATIONS = 2.0
"""The default margin, in standard deviations of the baseline's final value over seeds."""

_MOST = 0.1
"""However much seeds vary, it is at most this share of the final value, or else of the gain."""

# The default margin is at least the smaller of these shares of the final value and the gain.
_OF_VALUE = 0.01
_OF_IMPROVEMENT = 0.05

_INCREMENTS = 1.5
"""The default margin of a count, such as an accuracy, is at least so many of its increments."""


class Margin(NamedTuple):
    """By how much a run may end worse and count as equal [metric's units].

    Attributes:
        value: The margin.
        origin: Where it comes from, in words.
        certain: The largest loss that is excused even if the paired seeds show it for certain.
            The spread over seeds excuses only what it hides.
    """

    value: float
    origin: str
    certain: float = math.inf


class PairedDifference(NamedTuple):
    """Final values minus the baseline's of the same seeds.

    Attributes:
        mean: Their mean; NaN without a pair.
        uncertainty: Distance from the mean to its one-sided 95% bounds; NaN if unknown.
        quality: "better", "as good", "worse" or "undecided".
    """

    mean: float
    uncertainty: float
    quality: str


def has_learned(runs: Sequence[Run], metric: str, sign: int) -> bool:
    """Return whether most runs end clearly better than at their first value, if they have two."""

    def improves(run: Run) -> bool:
        values = sign * np.asarray((run.records or {}).get(metric, ()), float)
        values = values[np.isfinite(values)]
        width = _run.window(run, metric)
        if len(values) < 2:
            return True
        setbacks = (moves := np.diff(values))[moves > 0]
        noise = 3 * float(np.median(setbacks)) / math.sqrt(width) if len(setbacks) else 0.0
        return bool(values[:width].mean() - values[-width:].mean() > noise)

    return 2 * sum(map(improves, runs)) > len(runs)


def find_sign(baseline: Sequence[Run], metric: str, maximize: bool | None) -> int:
    """Return -1 if higher values of a metric are better, else 1.

    By default, better is where training moves it in the baseline's runs. The name decides if the
    curve shows no direction. A loss that rises, or an accuracy that falls, shows overfitting or a
    wrong learning rate, and no direction either.
    """
    if maximize is not None:
        return -1 if maximize else 1
    name = metric.lower()
    trained = [run for run in baseline if run.training and run.status == "completed"]
    if trained and _LOSS.search(name):
        return 1
    falls, rises = (has_learned(trained, metric, sign) for sign in (1, -1))
    if falls != rises and not _ACCURACY.search(name):
        return 1 if falls else -1
    if trained and _LOWER_IN_TRAINING.search(name):  # even if it is called a score
        return 1
    return -1 if _HIGHER.search(name) or (trained and _HIGHER_IN_TRAINING.search(name)) else 1


def names_direction(metric: str) -> bool:
    """Return whether the name of a metric says if it should rise or fall."""
    return any(known.search(metric.lower()) for known in (_LOSS, _LOWER_IN_TRAINING, _HIGHER))


def derive_margin(baseline: Sequence[Run], metric: str) -> Margin:
    """Return the default margin, with two digits so that the stated one is the one in use."""
    curves = [_run.curve(run, metric)[metric] for run in baseline if run.status != "diverged"]
    curves = [curve for curve in curves if len(curve) and np.isfinite(curve).all()]
    if not curves:
        return Margin(math.nan, "unknown without a final value of the baseline")
    finals = [float(curve[-1]) for curve in curves]
    floors = [Margin(_OF_VALUE * abs(median(finals)), f"{_OF_VALUE:.0%} of the baseline's median")]
    if gain := median(float(abs(curve[0] - curve[-1])) for curve in curves):
        origin = f"{_OF_IMPROVEMENT:.0%} of the baseline's improvement"
        floors.append(Margin(_OF_IMPROVEMENT * gain, origin))
    spread = stdev(finals) if len(finals) > 1 else 0.0
    ceiling = max(
        Margin(_MOST * abs(median(finals)), f"{_MOST:.0%} of the baseline's median"),
        Margin(_MOST * gain, f"{_MOST:.0%} of the baseline's improvement"),
    )
    noise = Margin(_DEVIATIONS * spread, "twice the baseline's standard deviation over seeds")
    resolution = Margin(_INCREMENTS * _find_increment(curves), "the resolution of the metric")
    least = max(resolution, min(floors))
    value, origin, _ = max(least, min(noise, ceiling))
    return Margin(float(f"{value:.2g}"), origin, float(f"{least.value:.2g}"))


def reduce_margin(margin: Margin, differences: Sequence[PairedDifference], sign: int) -> Margin:
    """Halve a margin until every certain loss exceeds it, so that it explains all rows of a table.

    Example:
        >>> loss = PairedDifference(0.011, 0.0088, WORSE)
        >>> reduce_margin(Margin(0.02, "the spread", 0.004), [loss], 1).value
        0.01
    """
    # Rounded as in the table. A diverged run is worse by any margin, and has no uncertainty.
    losses = [
        float(f"{sign * difference.mean:.2g}")
        for difference in differences
        if difference.quality == WORSE and math.isfinite(difference.uncertainty)
    ]
    value = margin.value
    while value > margin.certain and any(loss <= value for loss in losses):
        value = max(float(f"{value / 2:.2g}"), margin.certain)
    if value < margin.value:
        return Margin(value, f"{margin.origin}, reduced to hide no certain loss", margin.certain)
    return margin


def _find_increment(curves: Sequence[Sequence[float]]) -> float:
    """Return the step of a metric that counts something, or 0 if it is continuous.

    Example:
        >>> _find_increment([[0.5, 0.875, 0.9375], [0.75, 0.9375, 1.0]])
        0.0625
    """
    values = np.concatenate(curves)
    gaps = np.diff(np.unique(values.round(12)))
    # Too few values, or evenly spaced ones, lie on a grid by chance.
    if len(gaps) < 3 or gaps.max() < 1.5 * gaps.min():
        return 0.0
    multiples = gaps / gaps.min()
    is_grid = np.abs(multiples - multiples.round()) <= np.minimum(0.02 * multiples, 0.2)
    return float(gaps.min()) if is_grid.all() and len(gaps) + 1 < len(values) else 0.0


def count_samples(runs: Sequence[Run], metric: str) -> int:
    """Return the number of runs with different curves: 1 if training ignores the seed."""
    return len({_run.curve(run, metric)[metric].tobytes() for run in runs})


def pair(
    runs: Sequence[Run], baseline: Sequence[Run], metric: str, sign: int, margin: Margin
) -> PairedDifference:
    """Test whether some runs end as well as the baseline's: a paired t-test of non-inferiority.

    A seed fixes the initial model and the batches, so paired differences vary far less than the
    final values do.
    """
    from scipy.special import stdtrit  # scipy.stats takes half a second to import

    theirs = dict(zip((run.seed for run in baseline), list_finals(baseline, metric), strict=True))
    paired = [run for run in runs if math.isfinite(theirs.get(run.seed, math.nan))]
    finals = zip(paired, list_finals(paired, metric), strict=True)
    differences = select_finite([final - theirs[run.seed] for run, final in finals])
    center = mean(differences) if differences else math.nan
    if any(run.status == "diverged" for run in paired):
        return PairedDifference(center, math.nan, WORSE)
    count = len(differences)
    if count < max(2, len(paired)) or count_samples(baseline, metric) < 2:
        return PairedDifference(center, math.nan, UNDECIDED)
    width = float(stdtrit(count - 1, 1 - LEVEL)) * stdev(differences) / math.sqrt(count)
    deficit = sign * center
    quality = UNDECIDED
    if deficit - width > 0.0 and deficit > min(margin.value, margin.certain):
        quality = WORSE
    elif deficit + width <= margin.value:
        quality = BETTER if deficit + width < 0.0 and deficit < -margin.value else AS_GOOD
    return PairedDifference(center, width, quality)


def list_finals(runs: Sequence[Run], metric: str) -> tuple[float, ...]:
    """Return each run's final value; NaN if it has diverged or failed."""
    return tuple(math.nan if run.status == "diverged" else _run.final(run, metric) for run in runs)
