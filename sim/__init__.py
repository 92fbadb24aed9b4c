"""Discrete-event simulator: ranks run in virtual time and send each other real messages.

Scripts and the backend "sim-processes" give each simulated rank a process:

- As many ranks of a script compute at a time as there are cores, or as ``DECTOOL_CORES`` says.
  Results do not depend on that number, nor do times under a compute model.
- Ranks compute one at a time with faults, with one-sided windows, and for a function. They also do
  if a script reads the clock in every step and its strategy sends at the start of a pass, as
  ``AWC`` does.
- If a script reads the clock, a pass is assumed not to communicate in the first quarter of the time
  that earlier passes took to do so. A message that is sent earlier can be late by that much, once.
- Output to a file or a pipe is held back, to keep it in the order of simulated time. To see the
  last lines of a hanging script, use a terminal.
- Messages take about one copy of the gradients per rank for an all-reduce, and three to four copies
  of the model for gossip. A send never blocks, so messages pile up if a rank never waits.
- On macOS, programs are pickled as for "mpi", and the memory of a rank includes mapped files, such
  as PyTorch's libraries.
"""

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
