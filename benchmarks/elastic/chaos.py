"""Random kills, freezes and partitions of five workers, with etcd as the store.

AllReduce, DiLoCo and AWC train at the same time, each with one worker on each host. In each round,
up to four overlapping faults hit two hosts or etcd, and then all workers must return. The last host
is spared, so that its workers live long enough to show a leak. The exit status is 1 after a hang or
a disagreement. Needs ``etcd`` on the PATH, and root for partitions.

    python -m benchmarks.elastic.chaos [--seconds 600] [--seed 0] [--timeout 3]
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import os
import random
import shutil
import signal
import socket
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import torch

import dectool
from benchmarks._harness.emulated_hosts import Lab, why_no_lab
from benchmarks._harness.tables import Row, compare, show
from benchmarks.elastic._sites import EVERY, STRATEGIES, WIDE, Sites, launch, open_sites, train

N = STORE = 5
PERIOD = 0.25
"""Steps follow the wall clock at this interval [s], so that all runs last as long as the faults."""

CALM = 30
"""Steps after the last fault, in which all workers must return."""

PATIENCE = 120.0
"""A longer wait for the workers counts as a hang [s]."""

SIGNALS = "kill", "freeze", "freeze of etcd"
CUTS = "partition", "broken link"


def draw_rounds(seed: int, timeout: float, n: int, kinds: list[str]) -> Iterator[list[Any]]:
    """Yield rounds: the time [s], kind and hosts of each fault's start and end, and which it is."""
    draw, deck = random.Random(seed), list[str]()
    while True:
        victims, events = draw.sample(range(n - 1), 2), []
        for index in range(draw.randint(1, 4)):
            deck = deck or draw.sample(kinds, len(kinds))
            kind, some = deck.pop(), draw.sample(victims, draw.choice([1, 1, 2]))
            hosts = {"freeze of etcd": [STORE], "broken link": victims}.get(kind, some)
            # Just after a step's sleep, when its messages are on their way.
            start = (index and draw.uniform(0, 1.5) * timeout // PERIOD) * PERIOD
            start += draw.uniform(0, 0.02)
            end = start + draw.uniform(0.2, 2.5) * timeout * (kind != "kill")
            events += [(start, kind, hosts, True), (end, kind, hosts, False)]
        yield sorted(events)


def apply_fault(sites: Sites, kind: str, host: int, begins: bool) -> None:
    if kind in CUTS:
        assert sites.lab is not None
        (sites.lab.cut if kind == "partition" else sites.lab.isolate)(host, begins)
    elif kind != "kill":
        sites.signal(host, signal.SIGSTOP if begins else signal.SIGCONT)
    elif begins:
        sites.signal(host, signal.SIGKILL)


def pace(folder: Path, steps: int, comm: Any, step: int) -> None:
    while not (folder / "origin").exists():
        time.sleep(0.05)
    due = float((folder / "origin").read_text()) + (step + 1) * PERIOD
    is_waiting = step >= steps - CALM and comm.gone
    time.sleep(max(due - time.time(), 2.0 if is_waiting else PERIOD / 10))


def serve_etcd(folder: Path, client: str, peer: str) -> None:
    options = [f"--data-dir={folder}/etcd", f"--initial-cluster=default={peer}"]
    options += [f"--{one}-client-urls={client}" for one in ("listen", "advertise")]
    options += [f"--{one}-peer-urls={peer}" for one in ("listen", "initial-advertise")]
    os.execvp("etcd", ["etcd", *options])


def run(
    sites: Sites, seconds: float, seed: int, timeout: float, hosts: int
) -> tuple[int, Counter[str]]:
    """Train under faults until all sites have ended; return the steps and the faults by kind."""
    folder, steps = sites.folder, math.ceil(seconds / PERIOD / EVERY) * EVERY + CALM
    host = "127.0.0.1" if sites.lab is None else sites.lab.addresses[STORE]
    with socket.create_server(("127.0.0.1", 0)) as a, socket.create_server(("127.0.0.1", 0)) as b:
        store, peer = f"{host}:{a.getsockname()[1]}", f"127.0.0.1:{b.getsockname()[1]}"
    sites.start(STORE, serve_etcd, folder, f"http://{store}", f"http://{peer}")
    more = folder, partial(pace, folder, steps), 0, 0, WIDE
    runs = {name: (train, name, steps, *more) for name in STRATEGIES}
    options = {"gossip_timeout": timeout / 3, "collective_timeout": timeout}
    for k in range(hosts):
        slots = range(k, N if k == hosts - 1 else k + 1)
        sites.start(k, launch, folder, slots, N, runs, f"etcd://{store}", options)
    # A log exists before its first entry does.
    sites.wait(lambda: all(sites.read(name, k) for name in runs for k in range(N)), "the start")
    (folder / "draft").write_text(str(origin := time.time() + 1.0))
    (folder / "draft").rename(folder / "origin")
    faults, since = Counter[str](), origin

    def are_back() -> bool:
        logs = [sites.read(name, rank, 1)[0] for name in runs for rank in range(N)]
        return all(one.step == steps - 1 or (one.step >= 0 and one.time > since) for one in logs)

    kinds = ["kill", *SIGNALS, *(CUTS if sites.lab else ())]
    for events in draw_rounds(seed, timeout, hosts, kinds):
        sites.wait(are_back, "all workers to take a step", PATIENCE)
        began = origin + math.ceil((time.time() - origin) / PERIOD) * PERIOD
        if faults and began + events[-1][0] > origin + seconds:
            break
        for at, kind, victims, begins in events:
            time.sleep(max(0.0, began + at - time.time()))
            faults[kind] += begins
            for one in victims:
                apply_fault(sites, kind, one, begins)
        since = time.time() + 2 * PERIOD
    launchers = [sites.processes[k] for k in range(hosts)]
    sites.wait(lambda: not any(one.is_alive() for one in launchers), "the end", PATIENCE)
    return steps, faults


def judge(sites: Sites, name: str, steps: int, count: int) -> dict[str, Any]:
    """Return the findings of one run, from its logs."""
    entries = sorted(one for rank in range(N) for one in sites.read(name, rank))
    checksums, reached, lives = defaultdict(list), dict[int, float](), defaultdict(list)
    for one in (one for one in entries if one.step >= 0):
        reached.setdefault(one.step, one.time)
        lives[one.pid].append(one)
        if name == "AllReduce" or (name == "DiLoCo" and (one.step + 1) % EVERY == 0):
            checksums[one.step].append(one.checksum)
    oldest = max(lives.values(), key=len)
    quarter = len(oldest) // 4
    early, late = oldest[quarter : 2 * quarter], oldest[-quarter:]
    losses = [json.loads(one.read_text()) for one in sites.folder.glob(f"{name} *.json")]
    seeds = [
        median(dectool.run(train, N, args=(name, steps, None, None, seed, 0, WIDE)).values)
        for seed in range(count)
    ]
    return {
        "finished": len(losses),
        "anew": sum(one.step == 0 for one in sites.read(name, N - 1)) - 1,
        "rejoins": len(lives) - N,
        "pause": max(b - a for a, b in itertools.pairwise(reached.values())),
        "means": sum(len(found) > 1 for found in checksums.values()),
        "unequal": sum(len(set(found)) > 1 for found in checksums.values()),
        "age": len(oldest),
        "growth": (median(one.memory for one in late) - median(one.memory for one in early)) / 1e6,
        "files": max(one.files for one in late) - max(one.files for one in early),
        "loss": median(losses or [math.nan]),
        "range": (min(seeds), max(seeds)),
    }


def list_rows(name: str, found: dict[str, Any]) -> list[Row]:
    low, high = (round(one, 4) for one in found["range"])
    rows = [
        compare(f"{name}: workers that finished", found["finished"], at_least=N),
        compare("    times that it began anew", found["anew"], at_most=0),
        compare("    rejoins", found["rejoins"]),
        compare("    longest time without a step, in s", found["pause"]),
        compare(f"    growth in {found['age']} steps, in MB", found["growth"], at_most=2),
        compare("    growth of its open files", found["files"]),
        compare("    final loss", found["loss"], at_least=low, at_most=high),
    ]
    if found["means"]:
        rows.append(compare(f"    unequal of {found['means']} means", found["unequal"], at_most=0))
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=600.0, help="duration of the faults")
    parser.add_argument("--seed", type=int, default=0, help="decides their schedule")
    parser.add_argument("--timeout", type=float, default=3.0, help="collective_timeout [s]")
    parser.add_argument("--hosts", type=int, default=N, choices=range(3, N + 1))
    parser.add_argument("--seeds", type=int, default=6, help="number of runs without failures")
    parser.add_argument("--json", metavar="FILE", type=Path, help="write the findings to FILE")
    given, reason = parser.parse_args(), why_no_lab()
    if shutil.which("etcd") is None:
        sys.exit("etcd is not on the PATH; install Debian's etcd-server or conda-forge's etcd")
    torch.set_num_threads(1)
    with open_sites(None if reason else Lab(N + 1)) as sites:
        steps, faults = run(sites, given.seconds, given.seed, given.timeout, given.hosts)
        found = {name: judge(sites, name, steps, given.seeds) for name in STRATEGIES}
        notes = [
            ", ".join(f"{kind}: {count}" for kind, count in sorted(faults.items())),
            f"No partitions, since {reason}" if reason else "",
            f"Growth is from the second quarter to the last. The loss is bounded by {given.seeds} "
            "seeds without failures, in the simulator.",
        ]
        rows = [row for name in found for row in list_rows(name, found[name])]
        show(f"{given.seconds:g} s of faults, {steps} steps", rows, notes=[*filter(None, notes)])
        if given.json is not None:
            given.json.write_text(json.dumps(found, indent=1) + "\n")
        if any(one["finished"] < N or one["anew"] or one["unequal"] for one in found.values()):
            sys.exit(f"workers are lost, or replicas differ{sites.read_output()}")


if __name__ == "__main__":
    main()
