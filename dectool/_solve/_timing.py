"""Where the ranks' simulated times stand at a record, which a resumed run continues from.

A timing has one entry per rank under each name: "computations" that the compute model has timed,
"clocks" [s], the times at which the sending "ports" are free [s], and, if the latency is random,
the states of its generators in "latencies".
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

if TYPE_CHECKING:
    from dectool.communicator import Communicator
    from dectool.history import History

Timing = dict[str, Any]

SIMULATORS = ("stacked", "sim", "sim-processes")
"""The backends whose clocks continue; on the last, all do from the time of the last record."""


def gather_timing(parts: Sequence[Timing | None]) -> Timing | None:
    """Return the timing of all ranks, given their clocks' ones; ``None`` if no time has passed."""
    known = [part for part in parts if part is not None]
    if len(known) < len(parts):
        return None
    timing: Timing = {
        name: np.hstack([part[name] for part in known])
        for name in ("computations", "clocks", "ports")
    }
    if "latencies" in known[0]:
        timing["latencies"] = [part["latencies"] for part in known]
    return timing if timing["clocks"].any() else None


def find_timing(history: History) -> Timing | None:
    """Return the timing from which a run resumes; its latest clock shows the last record's time."""
    if not history.last["time"]:
        return None
    zeros = np.zeros(len(history._starts))
    timing = history._timing or {"computations": zeros.astype(int), "clocks": zeros, "ports": zeros}
    # Up to version 0.10, the clocks of a resumed run started again.
    shift = history.last["time"] - timing["clocks"].max()
    return timing | {name: timing[name] + shift for name in ("clocks", "ports")}


def restore_timing(comm: Communicator, history: History) -> None:
    """Let the simulated clock of a rank, or of all, continue from a history."""
    clock: Any = comm._clock
    if comm.backend not in SIMULATORS or (timing := history._timing) is None:
        return
    if not hasattr(clock, "restore_timing"):
        clock.elapse(history.last["time"])
        return
    own = {name: entries[comm.rank] for name, entries in timing.items() if name != "latencies"}
    if "latencies" in timing and np.ndim(comm.rank) == 0:
        own["latencies"] = timing["latencies"][comm.rank]
    clock.restore_timing(own)
