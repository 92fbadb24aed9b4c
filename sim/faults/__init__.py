"""Fault injection for testing fault tolerance: the fault classes and their engine."""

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
