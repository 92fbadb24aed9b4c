"""Compares the recorded steps of two runs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dectool.integrations.script.check._shards import BINS
from dectool.integrations.script.check._trial import TrialRecord

_TOLERANCES = {"weights": (0.01, 0.1), "gradients": (0.01, 0.1), "updates": (0.1, 0.5)}
"""Relative distances that rounding explains, in 32 and in 16 bits.

A factor of √2 is a distance of 0.29, which the gradients show also where Adam's update does not.
Updates get more, since Adam takes a full step in the direction of a gradient's rounding error.
"""
_SMALL = 0.01
"""A tensor's distance is relative to at least this share of the norm of its optimizer's tensors."""
_NOISE = 1e-4
"""Share of the gradients' norm below which a tensor's gradient is only a rounding error."""


class RunDifference(NamedTuple):
    """A difference between two runs.

    Attributes:
        distance: Its relative size.
        excess: Its ratio to the tolerance.
        text: What differs, as a clause.
    """

    distance: float
    excess: float
    text: str


def _assemble(
    ranks: Sequence[TrialRecord], rank: int, optimizer: int, step: int, kind: str
) -> NDArray[np.float64]:
    """Return the sketches of the whole tensors that a rank has shards of: (tensors, ``BINS``).

    A sketch is a linear summary of a tensor, so those of its shards add up. ``ranks`` has every
    rank's record, and ``kind`` is "weights", "gradients" or "updates".
    """
    shares = [getattr(record.optimizers[optimizer].steps[step], kind) for record in ranks]
    whole = np.zeros((len(shares[rank]), BINS))
    for tensor, sketch in enumerate(shares[rank]):
        for bins in (shares[holder][tensor].bins for holder in sketch.ranks):
            whole[tensor, : len(bins)] += bins
    return np.nan_to_num(whole, nan=0.0, posinf=0.0, neginf=0.0)  # overflows of a GradScaler


def _describe_steps(ranks: Sequence[TrialRecord]) -> list[list[tuple[int, int]]]:
    """Return, by rank, the number and the count of tensors of each recorded step."""
    return [
        [(step.number, len(step.weights)) for record in rank.optimizers for step in record.steps]
        for rank in ranks
    ]


def has_moved(ranks: Sequence[TrialRecord]) -> bool:
    """Return whether a recorded step had a gradient, and has changed a parameter."""
    steps = (step for rank in ranks for record in rank.optimizers for step in record.steps)
    # step[2:] are the sketches of the gradients and of the updates.
    return any(
        all(any(np.nan_to_num(sketch.bins).any() for sketch in kind) for kind in step[2:])
        for step in steps
    )


def compare(first: Sequence[TrialRecord], second: Sequence[TrialRecord]) -> RunDifference:
    """Return the earliest difference that rounding does not explain, or else the largest."""
    if _describe_steps(first) != _describe_steps(second):
        return RunDifference(
            1.0, np.inf, "the optimizers take other steps, or have other parameters"
        )
    largest = RunDifference(0.0, 0.0, "")
    for difference in _find_differences(first, second):
        # The excess is the distance as a multiple of what rounding explains.
        if difference.excess > 1:
            return difference
        largest = max(largest, difference)
    return largest


def _find_differences(
    first: Sequence[TrialRecord], second: Sequence[TrialRecord]
) -> Iterator[RunDifference]:
    """Yield the relative distance between two runs for each step, optimizer and rank.

    Weights and gradients are judged by their worst tensor, and updates by all tensors together.
    """
    is_half = any(record.has_half_precision for record in (*first, *second))
    places = sorted(
        (step, optimizer, rank)
        for rank, records in enumerate(first)
        for optimizer, record in enumerate(records.optimizers)
        for step in range(len(record.steps))
    )
    for step, optimizer, rank in places:
        record = first[rank].optimizers[optimizer]
        # For each tensor, whether its gradient is more than rounding noise.
        is_signal = np.ones(len(record.steps[step].weights), bool)
        for kind, tolerances in _TOLERANCES.items():
            if kind == "weights" and step:  # later ones follow from the updates
                continue
            # A sketch is a short linear summary of a tensor, which stands in for it in norms.
            sketches_a, sketches_b = (
                _assemble(run, rank, optimizer, step, kind) for run in (first, second)
            )
            errors, norms_a, norms_b = (
                np.linalg.norm(x, axis=1) for x in (sketches_a - sketches_b, sketches_a, sketches_b)
            )
            norms = np.maximum(norms_a, norms_b)
            # All zero in both runs, so there is no relative distance.
            if not (total := np.linalg.norm(norms)):
                continue
            if kind == "updates":
                # Adam turns a gradient that is only rounding noise into a full step, so leave those
                # tensors out. is_signal comes from the gradients, which precede the updates.
                distances = errors * is_signal
                distance = np.linalg.norm(distances) / total
            else:
                # The floor keeps the rounding errors of a tiny tensor from dominating.
                distances = errors / np.maximum(norms, _SMALL * total)
                distance = distances.max()
            if kind == "gradients":
                is_signal = (norms > _NOISE * total) | (norms == 0)
            worst = int(distances.argmax())
            name = record.names[worst] if worst < len(record.names) else f"parameter {worst}"
            text = (
                f"the {kind} of step {record.steps[step].number} differ by {distance:.0%} on rank "
                f"{rank}, most in {name} (norm {norms_b[worst]:.4g} instead of "
                f"{norms_a[worst]:.4g})"
            )
            # The second value exceeds 1 if rounding, in 32 or 16 bits, does not explain it.
            yield RunDifference(float(distance), float(distance / tolerances[is_half]), text)
