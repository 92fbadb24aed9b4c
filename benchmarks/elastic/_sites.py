"""Sites of elastic runs on the hosts of a lab, and a training program that logs its steps."""

from __future__ import annotations

import json
import multiprocessing
import os
import secrets
import tempfile
import threading
import time
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, NamedTuple, final

import torch

import dectool
from benchmarks._harness.emulated_hosts import Lab
from dectool import optim
from dectool.backends._jobs._forkserver import ForkServer

EVERY = 5
WIDE = 2560
"""Hidden units with which a fifth of the model is large enough for the bulk path."""

STRATEGIES: dict[str, optim.Strategy] = {
    "AllReduce": optim.AllReduce(),
    # With lr / (1 - momentum) = 1, a round moves as far as its local steps. The defaults move seven
    # times as far, and in rounds this short the loss then measures the noise of the mean.
    "DiLoCo": optim.DiLoCo(every=EVERY, lr=0.5, momentum=0.5),
    "AWC": optim.AWC(),
}


class Entry(NamedTuple):
    """A worker after a step, or with step -1 at its start; ``memory`` is anonymous [byte]."""

    time: float
    pid: int
    step: int
    checksum: int
    memory: int
    files: int


@final
class Sites:
    """One forked process on each host, which share a token; without a lab, on this machine."""

    def __init__(self, lab: Lab | None, folder: Path) -> None:
        self.lab, self.folder = lab, folder
        self.processes: dict[int, BaseProcess] = {}
        self._launchers: dict[int, bool] = {}
        self._token = secrets.token_hex(32)

    def start(self, host: int, function: Callable[..., object], *args: Any) -> None:
        """Call a function on a host, with its output in a file."""

        def main() -> None:
            if self.lab is not None:
                self.lab.move_to(host)
            os.environ.update(DECTOOL_TOKEN=self._token, GLOO_SOCKET_IFNAME="eth0", no_proxy="*")
            os.environ["TMPDIR"] = tempfile.tempdir = str(self.folder)  # it may be killed
            with (self.folder / f"host {host}.txt").open("a") as output:
                os.dup2(output.fileno(), 1)
                os.dup2(output.fileno(), 2)
            function(*args)

        self.processes[host] = multiprocessing.get_context("fork").Process(target=main)
        self.processes[host].start()
        self._launchers[host] = function is launch

    def signal(self, host: int, number: int) -> None:
        """Send a signal to the workers of a host's launchers, or else to its process."""
        own = self.processes[host].pid
        assert own is not None
        servers = _list_children(own) if self._launchers[host] else []
        for pid in [pid for one in servers for pid in _list_children(one)] if servers else [own]:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def read(self, name: str, rank: int, last: int = 0) -> list[Entry]:
        """Return the log of a rank, or its last entries."""
        path = self.folder / f"{name} {rank}.log"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [Entry(*json.loads(line)) for line in lines[-last:]]

    def read_output(self) -> str:
        """Return the end of each host's output."""
        files = sorted(self.folder.glob("host *"))
        return "".join(f"\n{one.stem}:\n{one.read_text()[-3000:]}" for one in files)

    def wait(self, condition: Callable[[], object], what: str, seconds: float = 300.0) -> None:
        """Poll a condition; raise ``TimeoutError`` with the hosts' output if it does not come."""
        deadline = time.monotonic() + seconds
        while not condition():
            if time.monotonic() > deadline:
                raise TimeoutError(f"waited {seconds:g} s for {what}{self.read_output()}")
            time.sleep(0.2)


@contextmanager
def open_sites(lab: Lab | None) -> Iterator[Sites]:
    """Build a lab, and end all that was started on it."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        sites = Sites(lab and stack.enter_context(lab), folder)
        try:
            yield sites
        finally:
            for process in sites.processes.values():
                process.kill()  # a fork server then ends its workers
                process.join()


def on_sites(lab: Lab, describe: Callable[[Path], Any], **options: Any) -> Any:
    """Return rank 0's value of the program, with arguments, that ``describe(folder)`` returns.

    Each host of the lab is a site with one worker; the options are those of ``dectool.Elastic``.
    """
    with open_sites(lab) as sites:
        runs, join, n = {"run": describe(sites.folder)}, f"{lab.addresses[0]}:29400", len(lab.names)
        options = {"max_restarts": 0, **options}
        for rank in range(n):
            sites.start(rank, launch, sites.folder, [rank], n, runs, join, options)
        for process in sites.processes.values():
            process.join()
        sites.wait(lambda: len([*sites.folder.glob("*.json")]) == n, "all results", 0.0)
        return json.loads((sites.folder / "run 0.json").read_text())


def _list_children(parent: int) -> list[int]:
    children = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            if int(stat.read_text().rpartition(")")[2].split()[1]) == parent:
                children.append(int(stat.parent.name))
    return children


def launch(
    folder: Path, slots: Any, n: int, runs: Mapping[str, Any], join: str, options: Mapping[str, Any]
) -> None:
    """Run some slots of several runs, each a program and its arguments; save the values as JSON."""
    server = ForkServer({})  # shared, so that a host imports PyTorch once

    def run(name: str, program: Callable[..., Any], *args: Any) -> None:
        backend = dectool.Elastic(f"{join}/{name}", slots, checkpoint_dir=folder, **options)
        backend._server = server
        values = dectool.run(program, n, backend=backend, args=args, missing="self").values
        for rank in (rank for rank in slots if values[rank] is not None):
            (folder / f"{name} {rank}.json").write_text(json.dumps(values[rank]))

    threads = [threading.Thread(target=run, args=(name, *one)) for name, one in runs.items()]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    server.close()


@final
class Student:
    """An MLP of 75 parameters per hidden unit that learns the labels of a random linear teacher.

    With ``num_workers``, each step also waits for an item of a ``DataLoader`` with such processes.
    """

    def __init__(
        self, seed: int, rank: int, log: Path | None, num_workers: int = 0, width: int = 256
    ) -> None:
        items: Any = range(1 << 40)
        loader = torch.utils.data.DataLoader(items, num_workers=num_workers)
        self._items = iter(loader if num_workers else items)
        self._seed, self._rank, self._log = seed, rank, log
        self._teacher = torch.randn(64, 10, generator=torch.Generator().manual_seed(0))
        # Simulated ranks share the global generator, but none is interrupted here.
        torch.manual_seed(seed)
        layers = torch.nn.Linear(64, width), torch.nn.ReLU(), torch.nn.Linear(width, 10)
        self.model = torch.nn.Sequential(*layers)
        self.sgd = torch.optim.SGD(self.model.parameters(), lr=0.05, momentum=0.5)
        self.log(-1)

    def compute_loss(self, step: int | None) -> torch.Tensor:
        """Return the loss on the batch of a step, or on held-out data."""
        next(self._items)
        seed = 1 if step is None else (self._seed + 1 << 24) + 16 * step + self._rank
        size = 4096 if step is None else 16
        x = torch.randn(size, 64, generator=torch.Generator().manual_seed(seed))
        return torch.nn.functional.cross_entropy(self.model(x), (x @ self._teacher).argmax(1))

    def log(self, step: int) -> None:
        """Append an :class:`Entry` to the log."""
        if self._log is not None:
            data = b"".join(p.detach().numpy().tobytes() for p in self.model.parameters())
            _, resident, shared, *_ = map(int, Path("/proc/self/statm").read_text().split())
            used = (resident - shared) * os.sysconf("SC_PAGE_SIZE"), len(os.listdir("/dev/fd"))
            with self._log.with_name(f"{self._log.name} {self._rank}.log").open("a") as file:
                print(
                    json.dumps([time.time(), os.getpid(), step, zlib.crc32(data), *used]), file=file
                )


def train(
    comm: Any,
    name: str,
    steps: int,
    folder: Path | None,
    pace: Any = None,
    seed: int = 0,
    num_workers: int = 0,
    width: int = 256,
) -> float:
    """Train with a strategy, and return the held-out loss; ``pace(comm, step)`` sleeps."""
    student = Student(seed, comm.rank, folder and folder / name, num_workers, width)
    optimizer = optim.DistributedOptimizer(student.sgd, comm, STRATEGIES[name], student.model)
    for step in comm.steps(steps):
        loss: Any = student.compute_loss(step)
        loss.backward()
        if pace is not None and not comm.rejoining:
            pace(comm, step)
        optimizer.step()
        optimizer.zero_grad()
        if not comm.rejoining:
            student.log(step)
    return student.compute_loss(None).item()
