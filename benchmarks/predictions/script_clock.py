"""A script's own log in the simulator, against that on two hosts with links of 100 Mbit/s.

The script has a loader whose worker waits 60 ms per batch, a rank that sleeps, an evaluation and a
progress bar. Its model has 2.1 MB. Simulated time leaves out the wait for a core. The hosts need
root.

    python -m benchmarks.predictions.script_clock
"""

from __future__ import annotations

import io
import json
import select
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from tqdm import tqdm

import dectool

STRATEGIES = (None, "awc", "diloco:every=10")
RATE = 12.5e6
STEPS = 40


class Disk(torch.utils.data.Dataset):
    """Batches that take 60 ms to read."""

    def __len__(self) -> int:
        return STEPS

    def __getitem__(self, index: int) -> torch.Tensor:
        select.select([], [], [], 0.06)
        return torch.randn(8, 512)


def job() -> None:
    """Write the elapsed time of the progress bar after each half of the steps [s]."""
    dist.init_process_group("gloo")
    net = torch.nn.Sequential(torch.nn.Linear(512, 512), torch.nn.Linear(512, 512))
    model = torch.nn.parallel.DistributedDataParallel(net)
    optimizer, log = torch.optim.SGD(model.parameters(), 1e-3), []
    dist.barrier()
    bar = tqdm(torch.utils.data.DataLoader(Disk(), num_workers=1), file=io.StringIO())
    for step, x in enumerate(bar, 1):
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % 10 == 5 and dist.get_rank() == 1:
            time.sleep(0.3)
        if step % (STEPS // 2) == 0:
            with torch.no_grad():
                dist.all_reduce(net(torch.ones(2048, 512)).mean())
            log.append(bar.format_dict["elapsed"])
    if dist.get_rank() == 0:
        Path(sys.argv[2]).write_text(json.dumps(log))


def logged(strategy: str | None, **settings: Any) -> list[float]:
    """Return the log of one run."""
    with tempfile.NamedTemporaryFile("r") as file:
        dectool.run_script(__file__, 2, args=["job", file.name], strategy=strategy, **settings)
        return json.loads(file.read())


def measure(tell: Callable[[str], None]) -> tuple[list, list[str]]:
    """Run the script in both ways with each strategy."""
    from benchmarks._harness.emulated_hosts import Lab, why_no_lab
    from benchmarks._harness.tables import compare
    from dectool import sim

    if (reason := why_no_lab()) is not None:
        return [], [f"not measured: {reason}"]
    rows, network = [], sim.AlphaBeta(latency=1e-4, bandwidth=RATE * 1448 / 1514)  # TCP's payload
    for strategy in STRATEGIES:
        tell(name := strategy or "DDP")
        with Lab(2, rate=RATE) as lab:
            hosts = {"hosts": lab.addresses, "launcher": lab.launcher}
            env = {**lab.variables, "OMP_NUM_THREADS": "1"}
            real = logged(strategy, backend="mpi", env=env, **hosts)
        simulated = logged(strategy, network=network, ranks_per_node=1)
        for half, (ours, theirs) in enumerate(zip(simulated, real, strict=True), 1):
            rows.append(compare(f"{name}, step {half * STEPS // 2}; on hosts", ours, theirs))
    return rows, []


if __name__ == "__main__" and sys.argv[1:2] == ["job"]:
    job()
elif __name__ == "__main__":
    from benchmarks._harness.tables import main

    main("A script's simulated log", measure, unit="s")
