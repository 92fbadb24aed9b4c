"""Finds the strategies of a study whose loss is multiplied by the number of ranks."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from dectool.comparison import Run
from dectool.comparison.verdict._loss_scales import name_setting

_TOLERANCE = 0.01
"""Relative error of a ratio of first losses, which allows for rounding in half precision."""


class FirstLoss(NamedTuple):
    """The loss of a run before any optimizer step.

    Attributes:
        value: Its mean over the ranks; NaN if unknown.
        ranks: Their number.
        factor: By which the run has seen a framework multiply it.
    """

    value: float = math.nan
    ranks: int = 1
    factor: int = 1


def find_loss_scales(starts: Sequence[tuple[Run, FirstLoss]]) -> dict[str, int]:
    """Return the entry "loss_scales" of a comparison's metadata.

    The first losses have the last word. A run with a compiled model cannot see its factor, one
    that version 0.9 has stored does not tell it, and a subclass of ``Trainer`` may undo it.
    """
    losses: dict[str, dict[int, FirstLoss]] = {}
    for run, first in starts:
        losses.setdefault(name_setting(run), {})[run.seed] = first
    runs = {name_setting(run): run for run, _ in starts}
    rivals = {
        name: [other for other in runs if _are_rivals(run, runs[other])]
        for name, run in runs.items()
    }
    scales = {name_setting(run): first.factor for run, first in starts if first.factor != 1}
    for name, own in losses.items():
        ranks = max(first.ranks for first in own.values())
        if ranks > 1 and any(_has_ratio(own, losses[other], ranks) for other in rivals[name]):
            scales.setdefault(name, ranks)

    def starts_as_unscaled(name: str) -> bool:
        unscaled = [losses[other] for other in rivals[name] if other not in scales]
        return any(_has_ratio(losses[name], other, 1) for other in unscaled)

    return {name: scales[name] for name in sorted(scales) if not starts_as_unscaled(name)}


def _are_rivals(first: Run, second: Run) -> bool:
    """Return whether runs differ in the strategy, and in no swept value that both have."""
    shared = first.settings.keys() & second.settings.keys()
    is_alike = all(first.settings[name] == second.settings[name] for name in shared)
    return is_alike and first.algorithm != second.algorithm


def _has_ratio(own: dict[int, FirstLoss], other: dict[int, FirstLoss], ratio: int) -> bool:
    """Return whether the first losses of two settings have a ratio in every seed that both have."""
    pairs = [(own[seed].value, other[seed].value) for seed in own.keys() & other.keys()]
    return bool(pairs) and all(
        0.0 < abs(theirs) < math.inf and math.isclose(ours, ratio * theirs, rel_tol=_TOLERANCE)
        for ours, theirs in pairs
    )
