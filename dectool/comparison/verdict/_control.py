"""What a ranking says about the strategies that do not beat training without communication."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import TYPE_CHECKING

from dectool._utils._text import listing
from dectool.comparison._run import CONTROL
from dectool.comparison._significance import NOISE, WORSE, judge
from dectool.comparison.verdict._scales import have_same_scale

if TYPE_CHECKING:
    from dectool.comparison.verdict._ranking import Ranking


def compare_with_control(ranking: Ranking) -> Iterator[str]:
    """Yield a note on the strategies that end worse than the control, and one on those near it."""
    control = next((standing for standing in ranking if standing.strategy == CONTROL), None)
    if control is None:
        return
    verdicts = {
        standing.strategy: judge(standing.finals, control.finals, ranking._sign)
        for standing in ranking
        if standing.strategy != CONTROL
        and math.isfinite(standing.final)
        and have_same_scale(standing.runs[0], control.runs[0], ranking._about)
    }
    for verdict, words in ((WORSE, "Worse than"), (NOISE, "Within noise of")):
        if names := [name for name, judged in verdicts.items() if judged == verdict]:
            yield f"{words} training without communication: {listing(names)}."
