"""A cluster shared by several threads, and by a fork of the process."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import dectool
from dectool import topology
from dectool.backends.mpi.job import _variables
from dectool.errors import BackendError

pytestmark = pytest.mark.slow

pytest.importorskip("mpi4py", reason="needs the extra mpi: pip install '.[mpi]'")


def average(comm: Any, seed: int) -> float:
    if seed % 4 == 3:
        raise ValueError(f"seed {seed}")
    x = np.full(100, float(comm.rank + seed))
    for _ in range(5):
        x = comm.neighbor_allreduce(x)
    return float(x[0])


def test_runs_of_several_threads_wait_for_each_other(cluster: dectool.Cluster) -> None:
    """Each gets its own result or its own error, whichever thread came first."""

    def one(seed: int) -> float | str:
        try:
            result = dectool.run(
                average, backend=cluster, topology=topology.complete(3), args=[seed]
            )
        except ValueError as error:
            return str(error)
        return float(result.values[0])

    with ThreadPoolExecutor(4) as pool:
        found = list(pool.map(one, range(12)))
    assert found == [f"seed {k}" if k % 4 == 3 else pytest.approx(k + 1.0) for k in range(12)]


def test_the_end_of_the_block_waits_for_the_run_under_way() -> None:
    found: list[Any] = []
    began = threading.Event()

    def aside(cluster: dectool.Cluster) -> None:
        began.set()
        found.append(list(cluster.run(lambda comm: time.sleep(0.5) or comm.rank).values))

    with dectool.Cluster(2) as cluster:
        cluster.run(lambda comm: None)
        thread = threading.Thread(target=aside, args=[cluster])
        thread.start()
        began.wait()
        while cluster._user is None:
            time.sleep(1e-3)
    thread.join()
    assert found == [[0, 1]]


def test_an_interrupt_does_not_wait_for_another_thread() -> None:
    found: list[BaseException] = []

    def aside(cluster: dectool.Cluster) -> None:
        try:
            cluster.run(lambda comm: time.sleep(60))
        except BackendError as error:
            found.append(error)

    def interrupted() -> None:
        with dectool.Cluster(2) as cluster:
            thread = threading.Thread(target=aside, args=[cluster])
            thread.start()
            while cluster._user is None:
                time.sleep(1e-3)
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted()
    deadline = time.monotonic() + 20.0
    while not found and time.monotonic() < deadline:
        time.sleep(0.01)
    assert "terminated by another thread" in str(found[0])


def test_a_copy_of_the_process_is_refused(cluster: dectool.Cluster) -> None:
    """It would write into the pipes of the cluster too."""
    read, write = os.pipe()
    child = os.fork()
    if child == 0:
        said = "nothing"
        try:
            with cluster:
                cluster.run(lambda comm: None)
        except BackendError as error:
            said = str(error)
        os.write(write, said.encode())
        os._exit(0)
    os.waitpid(child, 0)
    assert (
        f"belongs to process {os.getpid()}, from which this process was forked"
        in os.read(read, 1000).decode()
    )
    assert list(cluster.run(lambda comm: comm.rank, 2).values) == [0, 1]
    os.close(read)
    os.close(write)


def test_a_run_within_a_run_is_refused(
    cluster: dectool.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What ranks print is shown by the thread that waits, and may call anything."""

    class Nosy:
        def write(self, text: str) -> None:
            cluster.run(lambda comm: None, 2)

        def flush(self) -> None: ...

    monkeypatch.setattr(sys, "stdout", Nosy())
    with pytest.raises(
        BackendError, match="this thread already has a run in progress on the cluster"
    ):
        cluster.run(lambda comm: print("hello"), 2)


def test_threads_under_mpiexec_are_refused(tmp_path: Path) -> None:
    script = tmp_path / "threads.py"
    script.write_text(
        "import sys, threading, dectool\n"
        "def run():\n"
        "    try:\n"
        "        dectool.run(lambda comm: None, 2, backend='mpi')\n"
        "    except dectool.errors.BackendError as error:\n"
        "        print(error)\n"
        "run()\n"
        "thread = threading.Thread(target=run)\n"
        "thread.start()\n"
        "thread.join()\n"
    )
    done = subprocess.run(
        [_variables.mpiexec(), "-n", "2", sys.executable, str(script)],
        capture_output=True,
        text=True,
        timeout=50,
        check=False,
        env=_variables.environment({}),
    )
    assert done.stdout.count("another thread of this process has joined the job") == 2, done
