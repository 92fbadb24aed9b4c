"""Discrete-event simulator: ranks run in virtual time and send each other real messages."""

if __name__ == "sim":
    raise ImportError("import dectool.sim, not sim: otherwise every class is defined twice")

from dectool.sim.compute import (
    ComputeModel,
    Constant,
    Exponential,
    FlopRate,
    LogNormal,
    Pareto,
    PerRank,
    ShiftedExponential,
)
from dectool.sim.fabric import CollectiveTimes, Fabric, Link, LinkUsage
from dectool.sim.faults import (
    Crash,
    Fault,
    LateJoin,
    LinkDown,
    MessageLoss,
    Partition,
    RandomCrashes,
    RandomLinkDown,
    RandomSlowPeriods,
    SlowLink,
    SlowPeriod,
    Steps,
)
from dectool.sim.gpu import GPU
from dectool.sim.network import AlphaBeta, Codec, LogGP, NetworkModel
from dectool.sim.trace import Trace

__all__ = [
    "GPU",
    "AlphaBeta",
    "Codec",
    "CollectiveTimes",
    "ComputeModel",
    "Constant",
    "Crash",
    "Exponential",
    "Fabric",
    "Fault",
    "FlopRate",
    "LateJoin",
    "Link",
    "LinkDown",
    "LinkUsage",
    "LogGP",
    "LogNormal",
    "MessageLoss",
    "NetworkModel",
    "Pareto",
    "Partition",
    "PerRank",
    "RandomCrashes",
    "RandomLinkDown",
    "RandomSlowPeriods",
    "ShiftedExponential",
    "SlowLink",
    "SlowPeriod",
    "Steps",
    "Trace",
]
