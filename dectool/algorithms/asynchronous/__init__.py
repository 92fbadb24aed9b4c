"""Asynchronous algorithms: ranks step at their own pace, on one-sided windows or Poisson clocks."""

from __future__ import annotations

from dectool.algorithms.asynchronous.admm import AsynchronousADMM
from dectool.algorithms.asynchronous.adpsgd import ADPSGD
from dectool.algorithms.asynchronous.bounded_staleness import BoundedStaleness
from dectool.algorithms.asynchronous.gossip import BroadcastGossip, RandomizedGossip
from dectool.algorithms.asynchronous.model_average import (
    AsynchronousModelAverage,
    NewestModelAverage,
)
from dectool.algorithms.asynchronous.osgp import OSGP
from dectool.algorithms.asynchronous.push_sum import AsynchronousGradientPush, AsynchronousPushSum
from dectool.algorithms.asynchronous.relay import AsynchronousRelaySGD, AsynchronousRelaySum
from dectool.algorithms.asynchronous.swarm import BlockingSwarmSGD, SwarmSGD

__all__ = [
    "ADPSGD",
    "OSGP",
    "AsynchronousADMM",
    "AsynchronousGradientPush",
    "AsynchronousModelAverage",
    "AsynchronousPushSum",
    "AsynchronousRelaySGD",
    "AsynchronousRelaySum",
    "BlockingSwarmSGD",
    "BoundedStaleness",
    "BroadcastGossip",
    "NewestModelAverage",
    "RandomizedGossip",
    "SwarmSGD",
]
