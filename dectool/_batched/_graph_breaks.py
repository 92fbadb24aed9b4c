"""How code that runs for all ranks at once ends early, and what it has cost until then."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Literal, final

Fallback = Literal["", "lookups", "conversions", "groups"]

GRAPH_BREAKS: ContextVar[list[NotVectorized] | None] = ContextVar("stops", default=None)
"""Collects what the running algorithm has raised, in case it catches that."""

TALLY: ContextVar[Tally | None] = ContextVar("tally", default=None)
"""Counts the work of the running call, if the data that its code holds is known to be constant."""

LOOKUPS: ContextVar[Callable[[Any], None] | None] = ContextVar("lookups", default=None)
"""Gets the ranks' values of each lookup, while a spot check looks for rare roles."""


class NotVectorized(BaseException):
    """The code must run rank by rank. It is no ``Exception``, so that handlers let it pass.

    Args:
        what: What the code does.
        fix: How to avoid that, if there is a way.
        fallback: The option of a plan with which the code may get past this point.
        keys: One value for each rank, if the ranks with equal values could go on together.
    """

    def __init__(
        self,
        what: str,
        fix: str = "",
        *,
        fallback: Fallback = "",
        keys: Sequence[Any] | None = None,
    ) -> None:
        super().__init__(what, fix)
        self.fallback: Fallback = fallback or ("" if keys is None else "groups")
        self.keys = keys
        self.may_index = False
        self.may_need_rows = False  # whether a result that all ranks share may be the cause
        # The calls of the code, and the per-sample gradients of all ranks, that a retry repeats.
        self.calls = 0
        self.evaluations = 0
        if (stops := GRAPH_BREAKS.get()) is not None:
            stops.append(self)


@final
class Mismatch(NotVectorized):
    """A spot check has failed, so all that the attempt has computed may be wrong."""


def note_lookup(values: Any) -> None:
    """Pass the value of each rank to a running spot check."""
    if (note := LOOKUPS.get()) is not None:
        note(values)


@final
@dataclass(slots=True)
class Tally:
    """The operations on batched values that are not elementwise.

    Attributes:
        rules: Those that have taken one call for all ranks.
        loops: Those that have been repeated for each rank.
        elements: The elements of their operands, over all ranks.
    """

    rules: int = 0
    loops: int = 0
    elements: int = 0
