"""The cost of ``dectool run`` with a network and a compute model. Needs Linux.

A transformer of 1.4 million parameters trains on 4, 16 and 40 ranks. Each round runs the simulation
on two cores and on one, and the steps of all ranks in one plain process. A ratio is the median over
the rounds, with its range. ``--memory`` measures the peak memory of a transformer of 32 million
parameters on 8 ranks instead.

The number of steps over all ranks is fixed. Each rank builds its model and touches its memory for
the first time, so the ratio to the plain process grows with the ranks.

    python -m benchmarks.simulation.script_cores
    python -m benchmarks.simulation.script_cores --wrapper fsdp --ranks 16
    python -m benchmarks.simulation.script_cores --memory
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks._harness.tables import Row, compare, main

EXAMPLE = Path(__file__).parents[2] / "examples" / "train_ddp.py"
TRANSFORMER = Path(__file__).with_name("_transformer_script.py")
SIMULATION = ["--network", "ethernet:1Gbps", "--compute", "constant:100ms"]
LARGE = ["--width", 512, "--layers", 10, "--batch", 1]
"""Its batch is small, so that activations are a small part of its memory."""

STATE_BYTES = 16
"""Size of a parameter, its gradient and Adam's two moments in float32."""

PLAIN = """
import sys, torch
from sklearn.datasets import load_digits

x, y = load_digits(return_X_y=True)
x, y = torch.tensor(x / 16).float(), torch.tensor(y)
model = torch.nn.Sequential(torch.nn.Linear(64, 128), torch.nn.ReLU(), torch.nn.Linear(128, 10))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
shard = torch.arange(400, len(x))
for _ in range(int(sys.argv[1])):
    batch = shard[torch.randint(len(shard), (32,))]
    torch.nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
    optimizer.step()
    optimizer.zero_grad()
"""
"""The steps of all ranks of the example, on one model and without communication."""


class Cost(NamedTuple):
    """What a command has taken.

    Attributes:
        cpu: CPU time of all its processes [s].
        own_cpu: CPU time of its first process, which is the simulator [s].
        wall: Its duration [s].
        peak: Peak memory of all its processes [byte], or 0 if it was not sampled.
        printed: The numbers that ``_transformer.py`` has printed, by name.
    """

    cpu: float
    own_cpu: float
    wall: float
    peak: int
    printed: dict[str, float]


def read_sizes(path: str) -> dict[str, int]:
    """Return the sizes in a file like ``/proc/meminfo`` [byte]."""
    lines = [line.split() for line in Path(path).read_text().splitlines() if line.endswith("kB")]
    return {name.rstrip(":"): 1024 * int(size) for name, size, _ in lines}


def list_processes(pid: int) -> Iterator[int]:
    """Yield a process and its descendants."""
    yield pid
    with suppress(OSError):  # it has ended
        for path in Path(f"/proc/{pid}/task").glob("*/children"):
            for child in path.read_text().split():
                yield from list_processes(int(child))


def sample_memory(pid: int, shared_before: int) -> int:
    """Return the proportional set size (PSS) of a process and its descendants [byte].

    PSS counts a page once, however many processes map it. It misses the pages of shared memory
    that no process maps, so the growth of the machine's shared memory counts if it is larger.
    """
    total = shared = 0
    for process in list_processes(pid):
        with suppress(OSError, KeyError):  # it has ended
            sizes = read_sizes(f"/proc/{process}/smaps_rollup")
            total += sizes["Pss"]
            shared += sizes["Pss_Shmem"]
    return total + max(0, read_sizes("/proc/meminfo")["Shmem"] - shared_before - shared)


def run_python(
    python: str, arguments: Sequence[object], cores: int, *, samples_memory: bool = False
) -> Cost:
    """Run Python with one thread per process, in an empty directory."""
    env = {**os.environ, "OMP_NUM_THREADS": "1", "DECTOOL_CORES": str(cores)}
    env.pop("PYTHONPATH", None)  # another interpreter must import its own dectool
    command = [python, *map(str, arguments)]
    shared_before = read_sizes("/proc/meminfo")["Shmem"]
    peak = 0
    with tempfile.TemporaryDirectory() as directory, tempfile.TemporaryFile("w+") as output:
        began = time.perf_counter()
        with subprocess.Popen(command, env=env, cwd=directory, stdout=output) as process:
            # Until it is reaped, its own CPU time can be told from that of its children.
            flags = os.WEXITED | os.WNOWAIT | (os.WNOHANG if samples_memory else 0)
            while os.waitid(os.P_PID, process.pid, flags) is None:
                peak = max(peak, sample_memory(process.pid, shared_before))
                time.sleep(0.02)
            wall = time.perf_counter() - began
            ticks = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()[11:15]
        if process.returncode:
            raise subprocess.CalledProcessError(process.returncode, command)
        output.seek(0)
        lines = [line.split() for line in output]
    names = ("parent", "parent_start", "loop", "parameters", "loss")
    printed = {line[0]: float(line[1]) for line in lines if len(line) == 2 and line[0] in names}
    if printed.get("parent", process.pid) not in (process.pid, os.getpid()):
        raise RuntimeError("the ranks are not children of the command, so it is not the simulator")
    seconds = [int(count) / os.sysconf("SC_CLK_TCK") for count in ticks]
    return Cost(sum(seconds), sum(seconds[:2]), wall, peak, printed)


def simulate(options: argparse.Namespace, ranks: int, steps: int) -> list[object]:
    """Return Python's arguments for a simulated run."""
    script = EXAMPLE if options.mlp else TRANSFORMER
    command: list[object] = ["-m", "dectool", "run", script, "-n", ranks, *SIMULATION]
    if options.wrapper == "allreduce":
        command += ["--strategy", "allreduce"]
    command += ["--", "--steps", steps]
    if not options.mlp:
        command += ["--wrapper", "fsdp" if options.wrapper == "fsdp" else "ddp"]
    return command


def summarize(case: str, pairs: Sequence[tuple[float, float]], goal: float | None = None) -> Row:
    """Return the row of paired times."""
    ratios = [ours / rival for ours, rival in pairs]
    return Row(
        f"{case} ({min(ratios):.2f} to {max(ratios):.2f})",
        median(ours for ours, _ in pairs),
        median(rival for _, rival in pairs),
        ratio=median(ratios),
        budget=None if goal is None else f"ratio <= {goal:g}",
        ok=None if goal is None else median(ratios) <= goal,
    )


def time_ranks(options: argparse.Namespace, ranks: int) -> tuple[list[Row], str]:
    """Return the rows of one world size, and a note."""
    steps = options.steps or (max(30, 600 // ranks) if options.mlp else max(8, 320 // ranks))
    simulated = simulate(options, ranks, steps)
    alone = ["-c", PLAIN] if options.mlp else [TRANSFORMER, "--steps"]
    parallel = []
    serial = []
    plain = []
    for _ in range(options.rounds):
        parallel.append(run_python(options.python, simulated, 2))
        serial.append(run_python(options.python, simulated, 1))
        plain.append(run_python(options.python, [*alone, ranks * steps], 1))
    cpu = [(ours.cpu, rival.cpu) for ours, rival in zip(parallel, plain, strict=True)]
    cores = list(zip(parallel, serial, strict=True))
    wall = [(ours.wall, rival.wall) for ours, rival in cores]
    share = [(cost.own_cpu, cost.cpu) for cost in parallel]
    rows = [
        summarize(f"{ranks} ranks: CPU time; one plain process", cpu, 1.3),
        summarize("  wall time on two cores; on one", wall, 0.55),
        summarize("  CPU time of the simulator; of all", share, 0.1),
    ]
    note = f"{ranks} ranks: {steps} steps"
    if options.mlp:
        return rows, note
    if len(losses := {cost.printed["loss"] for cost in (*parallel, *serial)}) > 1:
        raise RuntimeError(f"runs of {ranks} ranks end with different losses: {losses}")
    loop = [(ours.printed["loop"], rival.printed["loop"]) for ours, rival in cores]
    # The simulator imports PyTorch for all ranks, before it forks them.
    starts = [cost.printed["parent_start"] for cost in parallel]
    later = [
        (own - start, total - start) for (own, total), start in zip(share, starts, strict=True)
    ]
    rows.insert(2, summarize("    the training loop only", loop, 0.55))
    rows.append(summarize("    from the start of the script", later, 0.1))
    return rows, f"{note}, final loss {losses.pop()!r}"


def measure_memory(options: argparse.Namespace, ranks: int) -> tuple[list[Row], str]:
    """Return the row of one world size [MiB], and a note."""
    command = [*simulate(options, ranks, options.steps or 3), *LARGE]
    cost = run_python(options.python, command, 2, samples_memory=True)
    parameters = cost.printed["parameters"]
    case = f"peak memory of {ranks} ranks; {ranks} times the training state"
    row = compare(case, cost.peak / 2**20, ranks * STATE_BYTES * parameters / 2**20)
    return [row], f"{ranks} ranks: {parameters:,.0f} parameters, loss {cost.printed['loss']!r}"


def build_parser() -> argparse.ArgumentParser:
    """Return the parser of the options."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--memory", action="store_true", help="measure memory instead of time")
    mode.add_argument("--mlp", action="store_true", help=f"time {EXAMPLE.name}, a small MLP")
    parser.add_argument(
        "--wrapper",
        choices=("allreduce", "ddp", "fsdp"),
        default="allreduce",
        help="dectool's strategy (default), or PyTorch's own DDP or FSDP",
    )
    parser.add_argument("--ranks", type=int, nargs="+", help="the world sizes")
    parser.add_argument("--steps", type=int, help="the steps of each rank")
    parser.add_argument("--rounds", type=int, default=3, help="the rounds of timings")
    parser.add_argument("--python", default=sys.executable, help="that of another installation")
    return parser


def measure(report: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Return the rows of the table, and its notes."""
    options = PARSER.parse_args()
    if options.mlp and options.wrapper == "fsdp":
        PARSER.error("--mlp has no FSDP; omit it, or pass --wrapper ddp")
    rows = []
    notes = [f"{options.wrapper}, {' '.join(SIMULATION)}; whole commands, imports included"]
    for ranks in options.ranks or ([8] if options.memory else [4, 16, 40]):
        report(f"{ranks} ranks")
        more, note = (measure_memory if options.memory else time_ranks)(options, ranks)
        rows += more
        notes.append(note)
    return rows, notes


PARSER = build_parser()

if __name__ == "__main__":
    main("Simulated ranks of a script", measure, unit="seconds or MiB", parser=PARSER)
