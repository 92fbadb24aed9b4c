"""Calibration against nccl-tests measurements that it has not seen.

Held-out sizes: every second size of each test is left out of the fit. Held-out nodes: the fit sees
only the smallest multi-node run of a cluster. Each fit is written to a cluster file and loaded in
the shape of the test; the prediction is the simulated time of a program that calls the operation.

Without arguments, the times are those of public logs, in nccl_times.json. The exit status is 1
if a test's median error at held-out sizes is above 10 %.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any

import torch

import dectool
from dectool import sim
from dectool.planning.calibration import _logs
from dectool.planning.calibration._fit import fit
from dectool.planning.calibration._records import Series

SIZES_GOAL, NODES_GOAL = 0.10, 0.20


def public() -> dict[str, list[Series]]:
    """Return the tests of each public cluster."""
    clusters = defaultdict(list)
    for test in json.loads(Path(__file__).with_name("nccl_times.json").read_bytes())["tests"]:
        times = {int(size): time / 1e6 for size, time in test["microseconds"].items()}
        sizes = (test["ranks_per_node"],) * test["nodes"]
        clusters[test["cluster"]].append(Series(test["operation"], sizes, times, test["cluster"]))
    return clusters


def program(comm: Any, operation: str, nbytes: int) -> None:
    """Run an operation once, with sizes as nccl-tests counts them."""
    n = comm.size
    shape = {"allgather": (nbytes // n // 4,), "allreduce": (nbytes // 4,)}
    x = torch.empty(shape.get(operation, (n, nbytes // n // 4)), device="meta")
    if operation == "sendrecv":
        comm.sendrecv(x.new_empty(nbytes // 4), (comm.rank + 1) % n, (comm.rank - 1) % n)
    else:
        getattr(comm, operation)(x)


def errors(seen: Sequence[Series], test: Series, times: Mapping[int, float]) -> dict[int, float]:
    """Return the relative error at each size of ``times``, of the fit to ``seen``."""
    with tempfile.TemporaryDirectory() as folder:
        path = fit(seen).save(Path(folder, "cluster.toml"))
        fabric = sim.Fabric.load(path, nodes=test.shape[0], ranks_per_node=test.shape[1])
    return {
        size: dectool.run(program, network=fabric, args=(test.operation, size)).time / time - 1
        for size, time in times.items()
    }


def show(cluster: str, test: Series, found: Mapping[int, float]) -> float:
    """Print a row; return its median error."""
    worst = max(found, key=lambda size: abs(found[size]))
    middle = median(map(abs, found.values()))
    name = f"{cluster}, {test.shape[0]} x {test.shape[1]}, {test.operation}"
    print(f"  {name:<40}{len(found):5}{middle:8.1%}{found[worst]:+8.1%} at {worst:,} B")
    return middle


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark; return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("logs", nargs="*", help="nccl-tests logs of one cluster")
    logs = parser.parse_args(arguments).logs
    given = [one for log in logs for one in _logs.read(log) if isinstance(one, Series)]
    clusters = {"logs": given} if logs else public()

    print(f"{'held-out sizes':<42}sizes  median   worst")
    every, medians = [], []
    for cluster, tests in clusters.items():
        seen = [test._replace(times=dict(list(test.times.items())[::2])) for test in tests]
        for test in tests:
            found = errors(seen, test, dict(list(test.times.items())[1::2]))
            medians.append(show(cluster, test, found))
            every += map(abs, found.values())
    print(f"median of {len(every)} sizes: {median(every):.1%} (goal {SIZES_GOAL:.0%})")

    print(f"\n{f'held-out nodes (goal {NODES_GOAL:.0%})':<42}sizes  median   worst")
    for cluster, tests in clusters.items():
        fewest = min((test.shape[0] for test in tests if test.shape[0] > 1), default=1)
        seen = [test for test in tests if test.shape[0] <= fewest]
        for test in tests:
            if test.shape[0] > fewest:
                show(cluster, test, errors(seen, test, test.times))
    return int(max(medians) > SIZES_GOAL)


if __name__ == "__main__":
    sys.exit(main())
