"""Contract of a backend, and the operations derived from it.

Read :class:`Operations`, the contract, then :class:`ByMessages`, which needs only messages.
"""

from __future__ import annotations

from dectool.communicator.operations._by_messages import (
    FOR_SPEED as FOR_SPEED,
    ByMessages as ByMessages,
)
from dectool.communicator.operations._missing import Missing as Missing
from dectool.communicator.operations._operations import Operations as Operations
from dectool.communicator.operations._plans import NeighborPlan as NeighborPlan
from dectool.communicator.operations._types import (
    Channel as Channel,
    Clock as Clock,
    Pending as Pending,
    Started as Started,
)

__all__ = [
    "FOR_SPEED",
    "ByMessages",
    "Channel",
    "Clock",
    "Missing",
    "NeighborPlan",
    "Operations",
    "Pending",
    "Started",
]
