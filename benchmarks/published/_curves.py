"""Published values beside planned ones."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

import dectool
from dectool import sim


class Curve(NamedTuple):
    """Published and simulated values; ``role`` is "predicted", "fitted" or "input"."""

    figure: str
    name: str
    role: str
    x: Sequence[float]
    published: Sequence[float]
    simulated: Sequence[float]

    @property
    def errors(self) -> list[float]:
        return [a / b - 1 for a, b in zip(self.simulated, self.published, strict=True)]


Results = Iterator[Curve | str]


def step_time(
    model: Any, network: sim.Fabric, seconds: float | None, candidate: Any, **more: Any
) -> float:
    options = {"step_time": seconds, "candidates": [candidate], "progress": False, **more}
    return dectool.plan(model, network=network, **options)[0].step_time


def orderings(curves: Sequence[Curve]) -> tuple[int, list[str]]:
    """Return how many published pairs differ by over 15%, and those that we order otherwise.

    A simulated tie counts as wrong.
    """
    count, wrong = 0, []
    for (a, b), (k, x) in itertools.product(
        itertools.combinations(curves, 2), enumerate(curves[0].x)
    ):
        theirs, ours = np.log([a.published[k] / b.published[k], a.simulated[k] / b.simulated[k]])
        if abs(theirs) > np.log(1.15):
            count += 1
            if np.sign(theirs) * ours < 1e-6:
                wrong.append(f"{a.name} {'=' if abs(ours) < 1e-6 else '/'} {b.name} at {x}")
    return count, wrong
