"""The longest step of any survivor after a failure, beside torchft if it is installed.

Four workers and the store each have a host; dectool's links are encrypted. A worker has two loader
processes, a step sleeps for 50 ms, and all timeouts that detect a failure are 1 s. Each failure
lasts 2.5 s, except that dectool's launcher restarts a worker as soon as it can. Values are medians
of three runs. dectool notices a killed process without a timeout, but not a freeze or a partition.
Needs root.

    pip install torchft 'opentelemetry-sdk==1.39.*' 'opentelemetry-exporter-otlp-proto-http==1.39.*'
    python -m benchmarks.elastic.failures
"""

from __future__ import annotations

import itertools
import math
import os
import random
import signal
import socket
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from datetime import timedelta
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch._dynamo  # else each restarted worker of torchft imports it with its optimizer

from benchmarks._harness.emulated_hosts import Lab, why_no_lab
from benchmarks._harness.tables import Row, compare, installed, main
from benchmarks.elastic._sites import Sites, Student, launch, open_sites, train
from dectool.backends.elastic._options import parse_join
from dectool.backends.elastic._store import host_store

N = STORE = 4
VICTIM, RUNS, LOADERS = 2, 3, 2
STEP, TIMEOUT, DOWN = 0.05, 1.0, 2.5
FAULTS = {"kill -9": 0.25, "SIGSTOP": 1.0, "partition": 1.0, "loss of the store": 1.0}
"""The goal for the ratio to torchft. The store comes last, since it returns without its keys."""


def sleep(*_: Any) -> None:
    time.sleep(STEP)


def serve_store(address: str) -> None:
    _kept = host_store(parse_join(address))
    signal.pause()


def serve_lighthouse(address: str) -> None:
    from torchft.coordination import LighthouseServer

    ms = int(1000 * TIMEOUT)
    options = {"join_timeout_ms": ms, "heartbeat_timeout_ms": ms, "quorum_tick_ms": 10}
    _kept = LighthouseServer(address, N // 2 + 1, **options)
    signal.pause()


def train_with_torchft(folder: Path, rank: int, lighthouse: str) -> None:
    """Average all gradients in one message; torchft's DDP wrapper raises after a failure."""
    import torchft

    timeout = timedelta(seconds=TIMEOUT)
    student = Student(0, rank, folder / "torchft", LOADERS)
    parts, host = (student.model, student.sgd), socket.gethostname()
    store = torch.distributed.TCPStore(host, 0, is_master=True, wait_for_workers=False)
    manager = torchft.Manager(
        torchft.ProcessGroupGloo(timeout=timeout),
        lambda state: [one.load_state_dict(own) for one, own in zip(parts, state, strict=True)],
        lambda: [one.state_dict() for one in parts],
        min_replica_size=N // 2 + 1,
        timeout=timeout,
        rank=0,
        world_size=1,
        store_addr=host,
        store_port=store.port,
        lighthouse_addr=f"http://{lighthouse}",
        replica_id=str(rank),
        hostname=host,
        init_sync=False,
        quorum_retries=20,  # else the loss of the Lighthouse ends all workers
    )
    optimizer, parameters = torchft.Optimizer(manager, student.sgd), [*student.model.parameters()]
    while True:
        optimizer.zero_grad()  # which starts the quorum in the background
        before = manager.batches_committed()
        gradients = torch.autograd.grad(student.compute_loss(manager.current_step()), parameters)
        sleep()
        manager.allreduce(flat := torch.cat([one.flatten() for one in gradients])).wait()
        for p, mean in zip(parameters, flat.split([p.numel() for p in parameters]), strict=True):
            p.grad = mean.view_as(p)
        optimizer.step()
        if manager.batches_committed() > before:
            student.log(manager.current_step())


def run(sites: Sites, names: Sequence[str]) -> dict[tuple[str, str], float]:
    """Cause each failure once; return the longest steps by name and case [s]."""
    assert sites.lab is not None
    address, is_rival, spans = f"{sites.lab.addresses[STORE]}:29400", "torchft" in names, {}
    runs = {name: (train, name, 10**6, sites.folder, sleep, 0, LOADERS) for name in names}
    options = {"gossip_timeout": TIMEOUT, "collective_timeout": TIMEOUT}

    def are_training(since: float) -> bool:
        """Start the processes that are missing; return whether all have taken 20 steps since."""
        for host in reversed(range(N + 1)):
            if host in sites.processes and sites.processes[host].is_alive():
                continue
            if host == STORE:
                sites.start(host, serve_lighthouse if is_rival else serve_store, address)
            elif is_rival:
                sites.start(host, train_with_torchft, sites.folder, host, address)
            else:
                sites.start(host, launch, sites.folder, [host], N, runs, address, options)
        logs = [sites.read(name, rank, 20) for name in names for rank in range(N)]
        return all(sum(one.time > since and one.step >= 0 for one in log) == 20 for log in logs)

    sites.wait(lambda: are_training(0.0), "the start")
    time.sleep(1.0)
    usual = time.time() - 1.0, time.time()
    for fault in FAULTS:
        time.sleep(random.uniform(0.0, 5 * STEP))
        host, began = STORE if fault == "loss of the store" else VICTIM, time.time()
        if fault == "partition":
            sites.lab.cut(host, True)
        else:
            sites.signal(host, signal.SIGSTOP if fault == "SIGSTOP" else signal.SIGKILL)
        time.sleep(DOWN)
        ended = time.time()
        if fault == "partition":
            sites.lab.cut(host, False)
        elif fault == "SIGSTOP":
            sites.signal(host, signal.SIGCONT)
        sites.wait(lambda since=ended: are_training(since), f"the end of {fault}", 90.0)
        spans[fault] = began, ended, time.time()
    found = {}
    for name in names:
        logs = [sites.read(name, rank) for rank in range(N)]
        starts = [one.time for one in logs.pop(VICTIM) if one.step < 0]
        steps = [(a.time, b.time) for log in logs for a, b in itertools.pairwise(log)]
        found[name, "no failure"] = max(b - a for a, b in steps if usual[0] < a < b < usual[1])
        for fault, (began, ended, last) in spans.items():
            back = min([ended, *(one for one in starts if one > began)])
            back = last if fault == "loss of the store" else back
            found[name, fault] = max(b - a for a, b in steps if b > began and a < back)
            if after := [b - a for a, b in steps if back <= a < b < last]:
                found[name, f"rejoin after {fault}"] = max(after)
    return found


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Run dectool and torchft in turn."""
    if (reason := why_no_lab()) is not None:
        return [], [f"Nothing was measured: {reason}"]
    torch.set_num_threads(1)
    groups, notes = [["AllReduce"], ["DiLoCo", "AWC"]], ["torchft is not installed."]
    if installed("torchft"):
        os.environ["TORCHFT_USE_OTEL"] = "false"
        import torchft  # noqa: F401 (once, for all its workers)

        groups.append(["torchft"])
        notes = ["The rival is torchft's all-reduce."]
    found = defaultdict(list)
    for _, names in itertools.product(range(RUNS), groups):
        tell(", ".join(names))
        with open_sites(Lab(N + 1)) as sites:
            for key, seconds in run(sites, names).items():
                found[key].append(seconds)
    rows = []
    for (name, case), times in found.items():
        theirs = found.get(("torchft", case)) if name == "AllReduce" else None
        if name != "torchft":
            label = f"{name}: {case} (at most {math.ceil(100 * max(times)) / 100})"
            rival = median(theirs) if theirs else None
            rows.append(compare(label, median(times), rival, ratio_at_most=FAULTS.get(case)))
    return rows, notes


if __name__ == "__main__":
    main("The longest step of any survivor", measure, unit="s")
