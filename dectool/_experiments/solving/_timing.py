"""Where the ranks' simulated times stand at a record, which a resumed run continues from.

A timing has one entry per rank under each name: "computations" that the compute model has timed,
"clocks" [s], the times at which the sending "ports" are free [s], and, if the latency is random,
the states of its generators in "latencies".
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from dectool.communicator import Clock

Timing = dict[str, Any]

SIMULATORS = ("stacked", "sim")
"""The backends that save and restore a timing."""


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


def find_spread(timing: Timing | None) -> float:
    """Return by how much the earliest clock is behind the time of the record [s]."""
    return 0.0 if timing is None else float(np.ptp(timing["clocks"]))


def restore_timing(clock: Clock, rank: Any, timing: Timing | None) -> None:
    """Let the clock of a rank, or of all, continue; the earliest rank's clock starts at 0."""
    if timing is None or not hasattr(clock, "restore_timing"):
        return
    origin = timing["clocks"].min()
    own = {name: entries[rank] for name, entries in timing.items() if name != "latencies"}
    own["clocks"] = own["clocks"] - origin
    own["ports"] = own["ports"] - origin
    if "latencies" in timing and np.ndim(rank) == 0:
        own["latencies"] = timing["latencies"][rank]
    clock.restore_timing(own)
