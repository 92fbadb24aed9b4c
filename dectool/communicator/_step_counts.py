"""The step count of a script's rank, and the text that names ranks whose counts differ."""

from __future__ import annotations

from collections.abc import Mapping

from dectool._utils._grouping import group_by
from dectool._utils._text import listing
from dectool.communicator import _ambient

FIX = (
    "Call optimizer.step() equally often on all ranks: for a bad batch, call zero_grad() and step "
    "anyway, or use GradScaler; if ranks have different numbers of batches, train inside "
    "`with model.join():`"
)


def get_counter() -> _ambient.CountsSteps | None:
    """Return the counter of this process, if it is a rank of ``dectool run``."""
    return None if _ambient.script is None else _ambient.script.steps


def count_steps() -> int | None:
    """Return the steps that this rank has begun; ``None`` if ranks need not have equal counts."""
    counter = get_counter()
    return None if counter is None else counter.count()


def describe_counts(counts: Mapping[int, int | None]) -> str | None:
    """Return a clause with the step count of each rank, or ``None`` if all known ones are equal.

    Example:
        >>> describe_counts({0: 8, 1: 7, 2: 8})
        'rank 1 has taken 7 optimizer steps and ranks 0, 2 have taken 8'
    """
    groups = group_by(sorted(rank for rank in counts if counts[rank] is not None), counts.get)
    if len(groups) < 2:
        return None
    clauses = [
        f"rank {ranks[0]} has taken {count}"
        if len(ranks) == 1
        else f"ranks {listing(ranks, most=8)} have taken {count}"
        for count, ranks in sorted(groups.items())
    ]
    clauses[0] += " optimizer step" if min(groups) == 1 else " optimizer steps"
    return f"{listing(clauses[:-1], most=4)} and {clauses[-1]}"


def explain_deadlock(counts: Mapping[int, int | None]) -> str | None:
    """Return the cause and the fix of a deadlock between ranks whose step counts differ."""
    difference = describe_counts(counts)
    if difference is None:
        return None
    # Under gossip, a rank that is alone in a collective also falls behind the others.
    return (
        f"Step counts differ: {difference}. {FIX}. If no rank skips a step, look for a collective "
        "that only some ranks call"
    )
