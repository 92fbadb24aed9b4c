"""Contract of a backend, and the operations derived from it.

Read :class:`Operations`, the contract, then :class:`ByMessages`, which needs only messages.

Collectives are rounds of messages, defined once for all backends (``_rounds``).

After a failure, gossip needs no agreement: a missing neighbor's weight goes to the self-weight. A
collective commits on all survivors, or is repeated among fewer, after one-byte votes. A rank that
was left out restarts and rejoins; there is no second recovery path. That protocol is written once
(``_survivors``), and ``sim/faults`` and ``backends/elastic`` supply its write-once keys and the
detection of failures.
"""

from __future__ import annotations

from dectool.communicator.operations._by_messages import ByMessages
from dectool.communicator.operations._lost_messages import Missing as Missing
from dectool.communicator.operations._operations import Operations as Operations
from dectool.communicator.operations._plans import NeighborPlan
from dectool.communicator.operations._types import Channel, Clock, Pending, Started

__all__ = ["ByMessages", "Channel", "Clock", "NeighborPlan", "Pending", "Started"]
