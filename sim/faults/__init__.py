"""Fault injection for testing fault tolerance: the fault classes and their engine.

The store of write-once keys, in which survivors agree on a collective, never fails and takes no
time. During a ``Partition``, the listed ranks cannot reach it.
"""

from __future__ import annotations

from dectool.sim.faults._fault import Fault, Steps
from dectool.sim.faults._messages import LinkDown, MessageLoss, Partition, RandomLinkDown, SlowLink
from dectool.sim.faults._ranks import Crash, LateJoin, RandomCrashes, RandomSlowPeriods, SlowPeriod

__all__ = [
    "Crash",
    "Fault",
    "LateJoin",
    "LinkDown",
    "MessageLoss",
    "Partition",
    "RandomCrashes",
    "RandomLinkDown",
    "RandomSlowPeriods",
    "SlowLink",
    "SlowPeriod",
    "Steps",
]
