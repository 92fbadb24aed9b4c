"""Step times of one DDP script under each launcher and backend, in paired rounds. Needs root.

Two hosts at 1 Gbit/s train an encoder of 25 MB in 96 tensors. All jobs stay alive, and in each
round every job takes one step, in a random order, while the others sleep on a socket. The baseline
is the script without dectool, over Gloo with buckets of 4 MiB. A ratio is the median over the
rounds, with its 95 % bootstrap interval.

    python -m benchmarks.training.launchers [--model batch-norm]
"""

from __future__ import annotations

import argparse
import os
import secrets
import socket
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple, TextIO

import numpy as np

from benchmarks._harness.emulated_hosts import Lab, why_no_lab
from benchmarks._harness.tables import Row, main

RATE, WARM_UP, ROUNDS, PATIENCE = 125e6, 3, 40, 300.0
SCRIPT = str(Path(__file__).with_name("_single_step_script.py"))
RUN = [sys.executable, "-m", "dectool", "run", SCRIPT, "-n", "2"]


class Job(NamedTuple):
    """A way to run the script, and the goal for its step time relative to the baseline."""

    backend: str | None
    strategy: str = ""
    goal: float | None = None


JOBS = {
    "DDP": Job(None),
    "MPI, ddp": Job("mpi", "ddp", 1.0),
    "MPI, allreduce": Job("mpi", "allreduce", 1.1),
    "elastic, allreduce": Job("elastic:encrypt=false", "allreduce", 1.2),
    "elastic with TLS, allreduce": Job("elastic", "allreduce"),
}


def start(
    lab: Lab, folder: Path, name: str, port: int, model: str
) -> Iterator[subprocess.Popen[bytes]]:
    """Start the commands of a job."""
    job, arguments = JOBS[name], [str(folder / "socket"), name, model]
    env = os.environ | lab.variables | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "eth0"}
    env |= {"DECTOOL_TOKEN": secrets.token_hex(32)}
    spawn = partial(subprocess.Popen, cwd=folder, stdout=subprocess.DEVNULL)
    command = [*RUN, "--backend", str(job.backend), "--strategy", job.strategy]
    if job.backend == "mpi":
        where = "--hosts", ",".join(lab.addresses), "--launcher", lab.launcher
        yield spawn([*command, *where, "--", *arguments], env=env)
        return
    for host in range(2):
        site = "--join", f"{lab.addresses[0]}:{port}", "--slots", str(host)
        words = [*command, *site, "--", *arguments]
        if job.backend is None:
            words = [sys.executable, SCRIPT, *arguments]
            env |= {"MASTER_ADDR": lab.addresses[0], "MASTER_PORT": str(port)}
            env |= {"RANK": str(host), "WORLD_SIZE": "2"}
        yield spawn(words, env=env, preexec_fn=partial(lab.move_to, host))


def time_rounds(links: dict[str, list[TextIO]]) -> dict[str, np.ndarray]:
    """Return the time and the CPU time of each job's steps [s], shape (rounds, 2)."""
    found, order = defaultdict(list), np.random.default_rng(0)
    for _ in range(WARM_UP + ROUNDS):
        checksums = set()
        for name in order.permutation([*JOBS]).tolist():
            for link in links[name]:
                print(file=link, flush=True)
            answers = np.array([link.readline().split() for link in links[name]], float)
            found[name].append((answers[:, 0].max(), answers[:, 1].mean()))
            checksums.update(answers[:, 2])
        if len(checksums) > 1:
            raise RuntimeError(f"the jobs have different weights, with the sums {checksums}")
    return {name: np.array(found[name][WARM_UP:]) for name in JOBS}


def summarize(
    name: str, own: np.ndarray, baseline: np.ndarray, goal: float | None = None, digits: int = 2
) -> Row:
    """Return the row of paired times; it meets a goal that is not below its interval."""
    ratios = own / baseline
    draws = np.random.default_rng(0).choice(ratios, (2000, len(ratios)))
    low, high = np.quantile(np.median(draws, axis=1), [0.025, 0.975])
    return Row(
        f"{name} ({low:.{digits}f} to {high:.{digits}f})",
        *(1e3 * float(np.median(times)) for times in (own, baseline)),
        ratio=float(np.median(ratios)),
        budget=None if goal is None else f"ratio <= {goal:g}",
        ok=None if goal is None else bool(low <= goal),
    )


def measure(tell: Callable[[str], None], model: str) -> tuple[list[Row], list[str]]:
    """Measure all jobs."""
    if (reason := why_no_lab()) is not None:
        return [], [f"not measured: {reason}"]
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        lab = stack.enter_context(Lab(2, rate=RATE, mtu=9000))
        server = stack.enter_context(socket.socket(socket.AF_UNIX))
        server.bind(str(folder / "socket"))
        server.listen()
        server.settimeout(PATIENCE)
        links: dict[str, list[TextIO]] = defaultdict(list)
        for port, name in enumerate(JOBS, 29400):
            tell(name)
            for process in start(lab, folder, name, port, model):
                stack.callback(_end, process)
            for _ in range(2):
                with server.accept()[0] as connection:
                    connection.settimeout(PATIENCE)
                    link = stack.enter_context(connection.makefile("rw"))
                links[link.readline().strip()].append(link)
        tell("rounds")
        times = time_rounds(links)
    rows, baseline = [], times.pop("DDP")
    for name, own in times.items():
        rows.append(summarize(name, own[:, 0], baseline[:, 0], JOBS[name].goal))
        rows.append(summarize("    CPU time", own[:, 1], baseline[:, 1]))
    return rows, [f"{ROUNDS} rounds; all jobs had the same weights after each"]


def _end(process: subprocess.Popen[bytes]) -> None:
    """Wait for a job whose sockets are closed, and end it if it does not finish."""
    with suppress(subprocess.TimeoutExpired):
        process.wait(15.0)
    process.kill()
    process.wait()


if __name__ == "__main__":
    title = "A step of a DDP script between two hosts"
    parser = argparse.ArgumentParser(description=title)
    parser.add_argument(
        "--model",
        choices=("encoder", "batch-norm"),
        default="encoder",
        help="batch-norm adds batch normalization after each layer of the encoder",
    )
    main(title, lambda tell: measure(tell, parser.parse_args().model), unit="ms", parser=parser)
