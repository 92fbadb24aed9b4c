"""Finds the strategies of a study whose loss is multiplied by the number of ranks."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from dectool.comparison import Run
from dectool.comparison.verdict._scales import name_setting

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

    A run cannot always see its own factor, as with a compiled model. So a setting also has one if
    its first loss is that of another times the number of ranks, in every seed that both have.
    """
    settings: dict[str, dict[int, FirstLoss]] = {}
    for run, first in starts:
        settings.setdefault(name_setting(run), {})[run.seed] = first
    scales = {name_setting(run): first.factor for run, first in starts if first.factor != 1}
    runs = {name_setting(run): run for run, _ in starts}
    for name, own in settings.items():
        others = [settings[other] for other in runs if _are_rivals(runs[name], runs[other])]
        if name not in scales and any(_is_multiple(own, other) for other in others):
            scales[name] = next(iter(own.values())).ranks
    return scales


def _are_rivals(first: Run, second: Run) -> bool:
    """Return whether runs differ in the strategy, and in no swept value that both have."""
    shared = first.settings.keys() & second.settings.keys()
    is_alike = all(first.settings[name] == second.settings[name] for name in shared)
    return is_alike and first.algorithm != second.algorithm


def _is_multiple(own: dict[int, FirstLoss], other: dict[int, FirstLoss]) -> bool:
    pairs = [(own[seed], other[seed]) for seed in own.keys() & other.keys()]
    return bool(pairs) and all(
        ours.ranks > 1
        and 0.0 < abs(theirs.value) < math.inf
        and math.isclose(ours.value, ours.ranks * theirs.value, rel_tol=_TOLERANCE)
        for ours, theirs in pairs
    )
