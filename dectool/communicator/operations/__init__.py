"""Contract of a backend, and the operations derived from it.

Read :class:`Operations`, the contract, then :class:`ByMessages`, which needs only messages.
"""

from __future__ import annotations

from dectool.communicator.operations._by_messages import FOR_SPEED, ByMessages
from dectool.communicator.operations._missing import Missing
from dectool.communicator.operations._operations import Operations
from dectool.communicator.operations._plans import NeighborPlan
from dectool.communicator.operations._types import Channel, Clock, Pending, Started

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
