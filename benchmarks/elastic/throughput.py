"""The elastic backend without failures, between two hosts, with ``missing="self"``.

Step times at 1 Gbit/s are measured as in ``benchmarks.training.step_times --goals``, with and
without TLS. Link use is with TLS: the payload that a host sends in an operation on 40 MB, relative
to the link's rate, beside an exchange of as many bytes over one plain TCP connection. Unless a row
says otherwise, TCP is set up for long paths: 64 MiB of buffers, and no slow start after an idle
time. Needs root.

    python -m benchmarks.elastic.throughput
    python -m benchmarks.elastic.throughput --steps    # or --links: only that part
"""

from __future__ import annotations

import socket
import sys
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks._harness.emulated_hosts import Lab, why_no_lab
from benchmarks._harness.tables import Row, compare, main
from benchmarks._harness.training_loops import MODELS, in_turn, with_gloo
from benchmarks.elastic._sites import on_sites
from benchmarks.training import step_times
from dectool import optim, topology

BYTES = 40_000_000
SETTING = step_times.Setting(2, 1, 125e6, 5, {"ours": step_times.Way(optim.AllReduce(), "DDP")}, 3)
LONG_PATHS = {
    "tcp_rmem": f"4096 131072 {64 << 20}",
    "tcp_wmem": f"4096 16384 {64 << 20}",
    "tcp_slow_start_after_idle": "0",
}
PATHS = [(rate, trip, True) for rate in (12.5e6, 125e6) for trip in (0.0, 0.05)]
PATHS += [(125e6, 0.1, True), (125e6, 0.05, False)]
"""Rate [byte/s], added round-trip time [s], and whether TCP is set up for it."""


def time_steps(comm: Any) -> dict[str, Any]:
    return {model: step_times.program(comm, model, SETTING) for model in MODELS}


def time_transfers(comm: Any, first: str, is_tuned: bool) -> dict[str, float]:
    for name, value in LONG_PATHS.items() if is_tuned else ():
        Path("/proc/sys/net/ipv4", name).write_text(value)  # of this host's namespace only
    # With a connection for each direction, as streams have.
    with socket.create_server((socket.gethostname(), 29401)) as server:
        comm.barrier()
        if comm.rank == 0:
            inward, (other, _) = server.accept()
            outward = socket.create_connection((other, 29401))
        else:
            outward, inward = socket.create_connection((first, 29401)), server.accept()[0]
    x, y, pair = np.ones(BYTES // 4, np.float32), bytearray(BYTES), topology.complete(2)

    def exchange() -> None:
        (sender := threading.Thread(target=outward.sendall, args=(x,))).start()
        inward.recv_into(y, BYTES, socket.MSG_WAITALL)
        sender.join()

    ways = {
        "TCP": exchange,
        "allreduce": partial(comm.allreduce, x),
        "neighbor_allreduce": partial(comm.neighbor_allreduce, x, pair),
    }
    with inward, outward:
        return {name: in_turn(comm, {0: way}, (), 3, 1)[0] for name, way in ways.items()}


def measure_steps(tell: Callable[[str], None]) -> list[Row]:
    return [*_measure_steps(tell, encrypt=False), *_measure_steps(tell, encrypt=True)]


def _measure_steps(tell: Callable[[str], None], *, encrypt: bool) -> list[Row]:
    tell(kind := "TLS" if encrypt else "encrypt=False")
    lab, rows = Lab(2, rate=SETTING.rate, mtu=9000), []
    found = on_sites(lab, lambda at: (with_gloo, f"{at}/store", time_steps), encrypt=encrypt)
    for model, (_, best, runs) in found.items():
        ms = {name: 1e3 * np.median([run[name] for run in runs], axis=0) for name in runs[0]}
        ddp = step_times.DDP(*best["DDP"])
        case = f"{model}, {kind}: step in ms; DDP, {ddp.bucket_cap_mb} MB"
        case += ", static" * ddp.static_graph
        (ours, our_cpu), (theirs, their_cpu) = ms["ours"].tolist(), ms["DDP"].tolist()
        rows.append(compare(case, ours, theirs, ratio_at_most=1.2 if encrypt else 1.05))
        rows.append(compare("    CPU time in ms", our_cpu, their_cpu))
    return rows


def measure_links(tell: Callable[[str], None]) -> list[Row]:
    rows = []
    for rate, trip, is_tuned in PATHS:
        case = f"{rate / 125e3:g} Mbit/s, {1e3 * trip:g} ms round trip"
        tell(case := case + ", TCP's defaults" * (not is_tuned))
        lab = Lab(2, rate=rate, mtu=9000, delay=trip / 2)
        times = on_sites(lab, lambda _: (time_transfers, lab.addresses[0], is_tuned))  # noqa: B023
        use = {name: 100 * BYTES / rate / seconds for name, seconds in times.items()}
        plain, goal = use.pop("TCP"), 85 if trip == 0.05 else None
        rows += [
            compare(f"{case}: {name} in %; TCP", use[name], plain, at_least=goal) for name in use
        ]
    return rows


def measure(tell: Callable[[str], None], parts: list[Any]) -> tuple[list[Row], list[str]]:
    """Measure some parts."""
    if (reason := why_no_lab()) is not None:
        return [], [f"Nothing was measured: {reason}"]
    return [row for part in parts for row in part(tell)], []


if __name__ == "__main__":
    known = {"--steps": measure_steps, "--links": measure_links}
    chosen = [known[word] for word in sys.argv if word in known] or [*known.values()]
    sys.argv[:] = [word for word in sys.argv if word not in known]
    main("The elastic backend", partial(measure, parts=chosen), unit="the unit of each row")
