"""Slurm, PBS and LSF allocations, and whether ``mpiexec`` can use them.

``mpiexec`` launches ranks with a command of the job scheduler, such as ``srun``. In a container
this command may be missing, and a job or job step on one node does not need it. In these cases,
ranks are launched on this machine without it.
"""

from __future__ import annotations

import os
import re
import shutil
import socket
import subprocess
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from dectool.backends.mpi.job._variables import is_in_srun_shell
from dectool.errors import BackendError

_NO_NUMBERED_STEP = 1 << 31
"""Slurm's step IDs for batch scripts and ``salloc`` shells start at this value."""

_LAUNCH_OVERRIDES = (
    "SLURM_OVERLAP",
    "HYDRA_BOOTSTRAP",
    "HYDRA_LAUNCHER",
    "HYDRA_LAUNCHER_EXTRA_ARGS",
    "OMPI_MCA_plm",
    "OMPI_MCA_plm_slurm_args",
    "PRTE_MCA_plm",
    "PRTE_MCA_plm_slurm_args",
)
"""With these, the user or Slurm has chosen how ``mpiexec`` reaches nodes that a step holds."""

_PROBE_WAIT = 5
"""Time that a trial step waits for nodes, which that of another task may hold briefly [s]."""


class Allocation(NamedTuple):
    """The nodes that a job scheduler has allocated to a job.

    Attributes:
        name: Description of the job, for error messages.
        nodes: Names of the nodes, in the notation of the job scheduler.
        slots: Number of ranks per node, in the same order.
        place: Index of the node of this process, or ``None`` if it runs outside the allocation.
        command: The command that starts processes on other nodes.
    """

    name: str
    nodes: str
    slots: Sequence[int]
    place: int | None
    command: str


def starts_here(n: int) -> bool:
    """Return whether ``n`` ranks must be launched locally, bypassing the job scheduler.

    Raises:
        BackendError: The ranks need other nodes, and the scheduler's launch command is missing.
    """
    job = allocation(os.environ)
    if job is None:
        return False
    has_launcher = shutil.which(job.command) is not None
    # A job on one node needs the scheduler only to reach that node from outside the allocation.
    if len(job.slots) == 1:
        return job.place is not None or not has_launcher
    if has_launcher:
        return False
    # A process outside the allocation (`place` is None) assumes the slots of the first node.
    local_slots = job.slots[job.place or 0]
    if n <= local_slots:
        return True
    raise BackendError(
        f"{n} ranks do not fit on this node, which has {local_slots} slots in {job.name}, and "
        f"{job.command} is not available to launch ranks on the other nodes ({job.nodes}). Run "
        f"where {job.command} is available, or list the hosts to launch over ssh: "
        "hosts=['first:2', 'second:2']"
    )


def check_nodes_are_free(n: int, variables: Mapping[str, str]) -> None:
    """Raise if this process is one of the tasks of ``srun`` that hold the nodes for ``n`` ranks.

    Every task would launch its own ranks, on CPUs that Slurm has given to the tasks.
    """
    nodes = int(variables.get("SLURM_STEP_NUM_NODES", "1"))
    tasks = int(variables.get("SLURM_STEP_NUM_TASKS", "1"))
    if nodes == 1 or tasks == 1 or is_in_srun_shell():
        return
    if any(name in variables for name in _LAUNCH_OVERRIDES) or _can_start_step(nodes, variables):
        return
    raise BackendError(
        f"cannot launch n={n} ranks, because srun has started this script as {tasks} tasks, which "
        f"hold the {nodes} nodes. Run it without srun: sbatch --ntasks={max(n, tasks)} --wrap "
        f"'python SCRIPT'. If all its runs have backend='mpi' and n={n}, the tasks can also be the "
        f"ranks: srun --ntasks={n} python SCRIPT"
    )


def _can_start_step(nodes: int, variables: Mapping[str, str]) -> bool:
    """Try an empty job step; no variable tells whether the current one shares its CPUs."""
    options = [f"--immediate={_PROBE_WAIT}", f"--nodes={nodes}", f"--ntasks={nodes}", "--mpi=none"]
    try:
        trial = subprocess.run(
            ["srun", *options, "true"],
            env=variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            check=False,
            timeout=3 * _PROBE_WAIT,
        )
    except subprocess.TimeoutExpired:
        return False
    return trial.returncode == 0


def allocation(variables: Mapping[str, str]) -> Allocation | None:
    """Return the allocation that environment variables describe; ``None`` outside of a batch job.

    Example:
        >>> allocation({"SLURM_JOB_ID": "7", "SLURM_JOB_NODELIST": "n[1-3]", "SLURM_NODEID": "1",
        ...             "SLURM_JOB_NUM_NODES": "3", "SLURM_TASKS_PER_NODE": "4(x2),1"}).slots
        [4, 4, 1]
    """
    number = variables.get("SLURM_JOB_ID", variables.get("SLURM_JOBID"))
    if number is not None:
        return _slurm(variables, number)
    for system, identity, names, command in (
        ("PBS", "PBS_JOBID", _read_node_file(variables.get("PBS_NODEFILE")), "ssh"),
        ("LSF", "LSB_JOBID", variables.get("LSB_HOSTS", "").split(), "blaunch"),
    ):
        if identity in variables:
            # Without a list of nodes, this machine is the only one known.
            # Both schedulers list a node once for each of its slots.
            counts = Counter(names or [socket.gethostname()])
            nodes = list(counts)
            # This machine's index among the nodes; `None` if it is not one of them.
            place = next((k for k, node in enumerate(nodes) if _is_here(node)), None)
            name = f"job {variables[identity]} of {system}"
            return Allocation(name, ",".join(nodes), list(counts.values()), place, command)
    return None


def _slurm(variables: Mapping[str, str], number: str) -> Allocation:
    """Return the allocation of the Slurm job ``number``, from its environment variables.

    Inside a job step on one node, such as a shell of ``srun --pty``, only this machine counts.
    """
    names = variables.get("SLURM_JOB_NODELIST", variables.get("SLURM_NODELIST", ""))
    count = int(variables.get("SLURM_JOB_NUM_NODES", variables.get("SLURM_NNODES", "1")))
    tasks = variables.get("SLURM_TASKS_PER_NODE", "")
    step = int(variables.get("SLURM_STEP_ID", variables.get("SLURM_STEPID", _NO_NUMBERED_STEP)))
    if step < _NO_NUMBERED_STEP and variables.get("SLURM_STEP_NUM_NODES") == "1":
        # In a shell that srun started, a further step would wait for the end of this one.
        names = socket.gethostname()
        count = 1
        tasks = ""
    # "4(x2),1" means two nodes with four tasks each, and then a node with one.
    slots = [
        int(match[1])
        for match in re.finditer(r"(\d+)(?:\(x(\d+)\))?", tasks)
        for _ in range(int(match[2] or 1))
    ]
    # There must be one entry per node; a node without a task count gets one slot.
    slots = (slots + [1] * count)[:count]
    # Slurm sets this variable only on compute nodes. `place` is this machine's index among the
    # job's nodes, and `None` outside of them, as on a login node.
    is_in_allocation = "SLURMD_NODENAME" in variables or any(map(_is_here, names.split(",")))
    place = min(int(variables.get("SLURM_NODEID", "0")), count - 1) if is_in_allocation else None
    return Allocation(f"job {number} of Slurm", names, slots, place, "srun")


def _read_node_file(file: str | None) -> list[str]:
    """Return the host names in a PBS node file; none if it is unset or unreadable."""
    try:
        return Path(file).read_text().split() if file else []
    except OSError:
        return []


def _is_here(node: str) -> bool:
    return node.partition(".")[0] in ("localhost", socket.gethostname().partition(".")[0])
