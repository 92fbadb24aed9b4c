"""Execution of sweeps: executors, errors, interrupts, and the end of the caller."""

import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from multiprocessing import get_context

import pytest

import dectool
from dectool import algorithms, problems, topology
from dectool.errors import ArgumentError, ArgumentTypeError

ALGORITHMS = [algorithms.DGD(lr=0.05), algorithms.EXTRA(lr=0.05)]
GRAPHS = [topology.ring(8), topology.star(8)]


def compare(**options):
    problem = problems.Quadratic.random(8, 2, seed=0)
    return dectool.compare(
        ALGORITHMS, problem, topologies=GRAPHS, steps=30, seeds=[0, 1], **options
    )


def told(comparison):
    """Return every number of every record, as text."""
    return comparison.to_pandas().to_csv(), [
        str({name: values.tolist() for name, values in run.records.items()}) for run in comparison
    ]


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_threads_give_the_same_table(backend):
    with ThreadPoolExecutor(3) as executor:
        found = compare(executor=executor, backend=backend)
    assert told(found) == told(compare(processes=1, backend=backend))


@pytest.mark.slow
def test_an_executor_stays_open_for_the_next_sweep():
    with ProcessPoolExecutor(1, mp_context=get_context("spawn")) as executor:
        tables = [told(compare(executor=executor)) for _ in range(2)]
    assert tables[0] == tables[1] == told(compare(processes=1))


def test_what_is_no_executor():
    with pytest.raises(ArgumentTypeError, match="expected an instance with submit"):
        compare(executor=ThreadPoolExecutor)
    with ThreadPoolExecutor(1) as executor, pytest.raises(ArgumentError, match="omit processes"):
        compare(executor=executor, processes=2)


@pytest.mark.timed
def test_an_error_cancels_what_has_not_begun():
    class Fails(problems.Quadratic):
        def gradient(self, *args, **options):
            time.sleep(0.05)
            raise RuntimeError("no gradient")

    problem = Fails(*[[[1.0]] * 8] * 2)
    with ThreadPoolExecutor(1) as executor:
        start = time.monotonic()
        with pytest.raises(RuntimeError, match="no gradient"):
            dectool.compare(
                ALGORITHMS, problem, topologies=GRAPHS, steps=3, seeds=range(200), executor=executor
            )
        left = time.monotonic() - start
    assert left < 200 * 0.05


ENDLESS = """
import os, signal, time
import dectool
from dectool import algorithms, problems, topology


class Slow(problems.Quadratic):
    def gradient(self, *args, **options):
        print(os.getpid(), flush=True)
        time.sleep(600)


signal.signal(signal.SIGINT, signal.default_int_handler)  # as in a terminal
one = [[1.0]] * 4
try:
    dectool.compare([algorithms.DGD(lr=0.1)], Slow(one, one), topologies=[topology.ring(4)],
                    steps=2, seeds=range(4), processes=2)
except KeyboardInterrupt:
    print("interrupted", flush=True)
"""


def _alive(pid):
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    with open(f"/proc/{pid}/stat", encoding="utf-8") as file:  # a zombie has ended
        return file.read().rpartition(")")[2].split()[0] != "Z"


@pytest.mark.slow
@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="reads /proc")
@pytest.mark.parametrize("name", ["SIGINT", "SIGKILL"])
def test_workers_end_with_the_caller(name, tmp_path):
    end = signal.Signals[name]
    script = tmp_path / "endless.py"
    script.write_text(ENDLESS, encoding="utf-8")
    with subprocess.Popen([sys.executable, script], stdout=subprocess.PIPE, text=True) as caller:
        workers = [int(caller.stdout.readline()) for _ in range(2)]
        assert all(_alive(pid) for pid in workers)
        caller.send_signal(end)
        said = caller.stdout.read()  # until the last worker has closed it
        assert caller.wait() == (0 if end == signal.SIGINT else -signal.SIGKILL)
    assert said == ("interrupted\n" if end == signal.SIGINT else "")
    assert not any(_alive(pid) for pid in workers)
