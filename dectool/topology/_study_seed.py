"""The seed of the current run of a study, which random schedules without their own follow.

It is a context variable, because a step, a metric or another schedule may ask the same schedule
for its graphs as the run does, and all must get the same ones.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import AbstractContextManager
from contextvars import ContextVar

study_seeds: ContextVar[tuple[int, ...]] = ContextVar("study_seeds", default=())
"""That seed; none outside a study, and several while runs are computed together."""


def get_study_seed() -> int:
    """Return the seed that a single run gives to random schedules without their own."""
    return next(iter(study_seeds.get()), 0)


def use_study_seeds(seeds: Iterable[int]) -> AbstractContextManager[object]:
    """Set :data:`study_seeds` for a block."""
    return study_seeds.set(tuple(dict.fromkeys(seeds)))
