"""Platforms without certain features, each removed in turn: results stay the same."""

from __future__ import annotations

import errno
import fcntl
import os
import re
import shutil
import signal
import subprocess
import sys
import textwrap
from importlib.metadata import distributions
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import dectool
from dectool import topology
from dectool.errors import BackendError
from dectool.testing import assert_same_bits

pytestmark = pytest.mark.slow

pytest.importorskip("mpi4py", reason="needs the extra mpi: pip install '.[mpi]'")

NARROW = 2 * os.sysconf("SC_PAGE_SIZE")

TAKEN = {
    "os.memfd_create": "import os; del os.memfd_create",
    "memory without a name": """
        import errno, os
        def memfd_create(name, flags=0):
            raise OSError(errno.ENOSYS, "Function not implemented")
        os.memfd_create = memfd_create
    """,
    "os.sched_getaffinity": "import os; del os.sched_getaffinity",
    "wide pipes": f"""
        import errno, fcntl, os
        control, make = fcntl.fcntl, os.pipe
        def narrow(pipe, command, argument=0):
            if command != fcntl.F_SETPIPE_SZ:
                return control(pipe, command, argument)
            control(pipe, command, {NARROW})
            raise PermissionError(errno.EPERM, "Operation not permitted")
        def pipe():
            ends = make()
            control(ends[0], fcntl.F_SETPIPE_SZ, {NARROW})
            return ends
        fcntl.fcntl, os.pipe = narrow, pipe
    """,
}
"""What each process of a job does before anything else."""


def program(comm: Any, large: Any) -> dict[str, Any]:
    """Use all that goes through shared memory, and get and return what fills pipes."""
    x = np.arange(5.0) + comm.rank
    averages = [comm.neighbor_allreduce(x + k) for k in range(6)]
    with comm.window(x, name="x") as window:
        window.put(2 * x)
        window.fence()
        slot = window.slot(1 - comm.rank)
        window.fence()
    print("x" * 50_000)
    return {"averages": averages, "slot": slot, "sum": comm.allreduce(x, "sum"), "large": large + 1}


@pytest.mark.parametrize("thing", TAKEN)
def test_a_job_does_without(
    thing: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "sitecustomize.py").write_text(textwrap.dedent(TAKEN[thing]), encoding="utf-8")
    if thing == "wide pipes":
        control, make = fcntl.fcntl, os.pipe

        def narrow(pipe: int, command: int, argument: Any = 0) -> Any:
            if command != fcntl.F_SETPIPE_SZ:
                return control(pipe, command, argument)
            raise PermissionError(errno.EPERM, "Operation not permitted")

        def pipe() -> tuple[int, int]:
            ends = make()
            control(ends[0], fcntl.F_SETPIPE_SZ, NARROW)
            return ends

        monkeypatch.setattr(fcntl, "fcntl", narrow)
        monkeypatch.setattr(os, "pipe", pipe)
    large = np.random.default_rng(0).normal(size=400_000)
    given: dict[str, Any] = {"topology": topology.ring(2), "args": (large,)}
    got = dectool.run(
        program, backend="mpi", env={"PYTHONPATH": str(tmp_path)}, timeout=30.0, **given
    )
    assert capsys.readouterr().out.count("x") == 100_000
    expected = dectool.run(program, backend="sim", **given)
    for rank in range(2):
        assert_same_bits(got.values[rank], expected.values[rank], f"rank {rank}")


def test_the_c_library_makes_memory_where_python_does_not(monkeypatch: pytest.MonkeyPatch) -> None:
    from dectool.backends.mpi.memory._shared_memory import SharedMemory, attach

    monkeypatch.delattr(os, "memfd_create", raising=False)  # conda's Python has none
    memory = SharedMemory(100)
    attach(memory.place)[:3] = b"abc"
    assert memory.map[:3] == b"abc"
    assert not os.get_inheritable(memory.place.descriptor)


def test_a_rank_that_lost_shared_memory_is_told_where_to_look() -> None:
    def program(comm: Any) -> None:
        if comm.rank == 1:
            os.kill(os.getpid(), signal.SIGBUS)
        comm.barrier()

    with pytest.raises(BackendError, match=r"\(SIGBUS\) \(is /dev/shm too small\?.* has \d+ MiB"):
        dectool.run(program, n=2, backend="mpi")


def test_a_small_dev_shm_is_named() -> None:
    """MPI fails before any rank is there, in a namespace where /dev/shm has 1 MiB."""
    if shutil.which("unshare") is None or subprocess.run(["unshare", "-m", "true"]).returncode:
        pytest.skip("needs unshare and the right to mount")
    if not any(found.metadata["Name"] == "mpich" for found in distributions()):
        pytest.skip("only MPICH is known to fail there")
    script = "import dectool; dectool.run(lambda comm: comm.barrier(), n=2, backend='mpi')"
    mount = 'mount -t tmpfs -o size=1m tmpfs /dev/shm && exec "$0" -c "$1"'
    said = subprocess.run(
        ["unshare", "-m", "sh", "-c", mount, sys.executable, script],
        capture_output=True,
        text=True,
        check=False,
    ).stderr
    assert re.search(r"is /dev/shm too small\?.* it has 1 MiB, of which 0 are free", said), said
