"""What a ranking says about the strategies that do not beat training without communication."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import TYPE_CHECKING

from dectool._utils._text import listing
from dectool.comparison._run import CONTROL
from dectool.comparison._significance import NOISE, WORSE, judge
from dectool.comparison.verdict._loss_scales import have_same_scale

if TYPE_CHECKING:
    from dectool.comparison.verdict._ranking import Ranking

_OTHER_SCALE = "other scale"
_WORDS = {
    WORSE: "Worse than",
    NOISE: "Within noise of",
    _OTHER_SCALE: "On another scale of the loss than",
}


def compare_with_control(ranking: Ranking) -> Iterator[str]:
    """Yield notes on the strategies that end worse than the control, near it, or incomparably."""
    control = next((standing for standing in ranking if standing.strategy == CONTROL), None)
    if control is None:
        return
    verdicts = {
        standing.strategy: judge(standing.finals, control.finals, ranking._sign)
        if have_same_scale(standing.runs[0], control.runs[0], ranking._about)
        else _OTHER_SCALE
        for standing in ranking
        if standing.strategy != CONTROL and math.isfinite(standing.final)
    }
    for verdict, words in _WORDS.items():
        if names := [name for name, judged in verdicts.items() if judged == verdict]:
            yield f"{words} training without communication: {listing(names)}."
