"""What it costs to start a script, on MPI and with simulated ranks, and the virtual GPU.

python -m benchmarks.training.script_startup [--mpi]
"""

from __future__ import annotations

import argparse
import os
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

RANK = """
import dectool
from transformers import Trainer, TrainingArguments

TrainingArguments("out", report_to="none")
dectool.init().barrier()
lines = open("/proc/self/smaps_rollup").read().splitlines()
print("own", sum(int(line.split()[1]) for line in lines if line.startswith("Private")) / 1024)
dectool.init().barrier()
"""

ONE_AVERAGE = """
import torch
import bluefog.torch as bf

bf.init()
bf.neighbor_allreduce(torch.ones(1))
"""

BY_HAND = """
import torch
from mpi4py import MPI

x = torch.ones(1)
MPI.COMM_WORLD.Allreduce(MPI.IN_PLACE, x.numpy())
"""

ROUNDS = 5


def start_on_mpi() -> None:
    """Print the time of a whole BlueFog script, over that of ``mpiexec`` with PyTorch and mpi4py.

    A first round compiles all modules, as an installation does.
    """
    run = [sys.executable, "-m", "dectool", "run", "-n2", "--backend=mpi", "--compat=bluefog"]
    mpiexec = [str(Path(sys.executable).with_name("mpiexec")), "-n", "2", sys.executable]
    with tempfile.TemporaryDirectory() as directory:
        env = {**os.environ, "PYTHONPYCACHEPREFIX": directory, "PYTHONDONTWRITEBYTECODE": ""}

        def time_script(launcher: list[str], text: str) -> float:
            Path(directory, "script.py").write_text(text)
            began = time.perf_counter()
            subprocess.check_output([*launcher, "script.py"], cwd=directory, env=env)
            return time.perf_counter() - began

        _, *rounds = [
            (time_script(run, ONE_AVERAGE), time_script(mpiexec, BY_HAND))
            for _ in range(1 + ROUNDS)
        ]
    seconds, baseline = map(median, zip(*rounds, strict=True))
    ratio = median(ours / plain for ours, plain in rounds)
    print(f"one average: {seconds:.1f} s, mpiexec {baseline:.1f} s, ratio {ratio:.2f} (goal 1.5)")


def start(ranks: int) -> None:
    """Print the time of a job that only creates its arguments, and the memory of a rank."""
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "rank.py").write_text(RANK)
        command = [sys.executable, "-m", "dectool", "run", "rank.py", f"-n{ranks}", "--cuda-is-cpu"]
        began, before = time.perf_counter(), sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        output = subprocess.check_output(command, cwd=directory, text=True)
    cpu = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before
    own = median(float(line[4:]) for line in output.splitlines() if line.startswith("own"))
    elapsed = time.perf_counter() - began
    print(f"{ranks} ranks: {cpu:.1f} s of CPU, {elapsed:.1f} s in all, {own:.0f} MiB per rank")


def step_cost() -> None:
    """Print the CPU time of a small transformer's step, in processes that take turns."""
    import torch

    from dectool.integrations.script import gpu

    torch.set_num_threads(1)
    torch.optim.SGD([torch.zeros(1)])
    (to_child, to_parent), times = (os.pipe(), os.pipe()), []
    if virtual := os.fork() == 0:
        gpu.install()
    device = "cuda" if virtual else "cpu"
    model = torch.nn.TransformerEncoderLayer(64, 4, 128).to(device)
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in range(200):
        if virtual:
            os.read(to_child[0], 1)
        began = time.process_time()
        model(torch.ones(16, 8, 64).to(device) + torch.rand(1, device=device)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        times.append(time.process_time() - began)
        os.write((to_parent if virtual else to_child)[1], b".")
        if not virtual:
            os.read(to_parent[0], 1)
    print(f"step on {device}: {1e3 * median(times):.3f} ms", flush=True)
    if virtual:
        os._exit(0)
    os.wait()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--mpi", action="store_true", help="time a script on MPI instead")
    if parser.parse_args().mpi:
        start_on_mpi()
    else:
        start(4)
        start(40)
        step_cost()
