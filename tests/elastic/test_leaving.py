"""Workers that raise, leave early or have children do not take the run with them."""

from __future__ import annotations

import atexit
import gc
import gzip
import lzma
import os
import shutil
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import typer

import dectool
from dectool import optim
from dectool.cli._script import check_complete
from dectool.errors import BackendError
from tests.elastic import programs

pytestmark = pytest.mark.slow


def run(backend, program, *args, n=3, **options):
    return dectool.run(program, n, backend=backend, args=args, **{"missing": "self", **options})


def fail():
    raise OSError("a read has failed")


@pytest.mark.parametrize("backend", ["elastic", "sim-processes"])
def test_a_rank_joins_its_threads_then_runs_exit_handlers_then_flushes(elastic, tmp_path, backend):
    def program(comm):
        def write_late():
            threading.main_thread().join()
            log.write("thread ")

        atexit.unregister(gc.freeze)  # that of tests/startup would hide the file
        log = time.kept = (tmp_path / "log").open("w")  # like a global of an imported module
        atexit.register(log.write, "handler")
        threading.Thread(target=write_late, daemon=False).start()

    dectool.run(program, 1, backend=elastic() if backend == "elastic" else backend)
    assert (tmp_path / "log").read_text() == "thread handler"


@pytest.mark.parametrize("backend", ["elastic", "sim-processes"])
def test_a_rank_completes_compressed_files_and_finalizes_its_objects(elastic, tmp_path, backend):
    def program(comm):
        class Logger:
            def __del__(self):
                (tmp_path / "finalized").touch()

        atexit.unregister(gc.freeze)
        Logger.instance = Logger()
        time.kept = [kind.open(tmp_path / kind.__name__, "wt") for kind in (gzip, lzma)]
        for file in time.kept:
            file.write("loss")

    dectool.run(program, 1, backend=elastic() if backend == "elastic" else backend)
    for kind in (gzip, lzma):
        assert kind.decompress((tmp_path / kind.__name__).read_bytes()) == b"loss"
    assert (tmp_path / "finalized").exists()


def test_an_exception_restarts_its_worker_and_is_printed(elastic, caplog):
    real = run(elastic(), programs.count, 30, {(1, 3): fail}, True)
    assert [event.kind for event in real.faults.events] == ["crash", "restart", "rejoin"]
    assert real.faults.outages[0].cause == "has raised OSError('a read has failed')"
    assert [counts[29] for _, counts in real.values] == [3, 3, 3]
    assert ", in fail\n" in caplog.text


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("places", "missing"),
    [
        ([(0, 3), (1, 3), (2, 3)], "self"),
        ([(0, 2), (1, 3), (2, 4)], "self"),
        ([(1, 0)], "self"),
        ([(1, 3)], "error"),
    ],
    ids=["all at once", "all in turn", "before any step", "without a policy"],
)
def test_an_ordinary_bug_ends_the_run(elastic, places, missing):
    # The slots' later workers do not fail, so a run that began anew would return.
    with pytest.raises(OSError, match="a read has failed"):
        run(elastic(), programs.count, 6, dict.fromkeys(places, fail), missing=missing)


def test_an_exception_after_the_last_step_is_not_hidden(elastic):
    def program(comm):
        programs.count(comm, 3)
        return comm.rank or fail()

    with pytest.raises(OSError, match="a read has failed"):
        run(elastic(), program)


def test_rejoins_do_not_reset_the_count_of_exceptions(elastic, tmp_path):
    def program(comm):
        last = None
        for step in comm.steps(10**6):
            if comm.rank == 1 and step:
                (tmp_path / str(comm.restarts)).touch()
                fail()
            comm.barrier()
            last = last or ((tmp_path / "1").exists() and step + 50)  # time for a third worker
            if last and step == last:
                return
            time.sleep(0.02)

    real = run(elastic(max_restarts=1), program, n=2)
    assert [event.kind for event in real.faults.events] == ["crash", "restart", "rejoin", "crash"]


def test_a_site_without_workers_keeps_the_store(elastic, port, caplog):
    def program(comm):
        for step in comm.steps(6):
            programs.strike(comm, step, {(0, 2): fail, (2, 4): signal.SIGKILL})
            time.sleep(1.0 * (step == 3))  # the first site's worker is gone by then
            members = comm.allreduce(1, "sum")
        return members

    options = {"join": f"127.0.0.1:{port}", "max_restarts": 0, "store_timeout": 5.0}
    with ThreadPoolExecutor() as pool:
        first = pool.submit(run, elastic(slots=[0], **options), program)
        while not first.done() and not is_listening(port):
            time.sleep(0.02)
        assert run(elastic(slots=[1, 2], **options), program).values == [None, 1, None]
        assert isinstance(first.exception(), OSError)


def is_listening(port):
    return f":{port:04X} 00000000:0000 0A" in Path("/proc/net/tcp").read_text()


@pytest.mark.parametrize("strategy", [optim.DiLoCo(every=4), optim.AWC()], ids=repr)
def test_a_rank_that_returns_early_has_left(elastic, tmp_path, strategy):
    def program(comm):
        programs.train(comm, strategy, 5 if comm.rank == 2 else 12)
        while comm.rank < 2 and comm.gone != (2,):
            time.sleep(0.02)
        return comm.restarts

    real = run(elastic(checkpoint_dir=tmp_path), program)
    (outage,) = real.faults.outages
    assert (outage.rank, outage.start_step, outage.stop) == (2, 5, None)
    assert real.values == [0, 0, 0]


def test_a_run_that_ends_after_sigterm_can_start_again(elastic, port):
    from dectool.backends.elastic._options import parse_join
    from dectool.backends.elastic._store import host_store

    def program(comm, is_preempted):
        signal.signal(signal.SIGTERM, lambda *_: None)
        if is_preempted and comm.rank == 1:
            signal.raise_signal(signal.SIGTERM)
        return programs.count(comm, 2)[1]

    _kept = host_store(parse_join(join := f"127.0.0.1:{port}"))
    for is_preempted in (True, False):
        assert run(elastic(join), program, is_preempted, n=2).values == [{0: 2, 1: 2}] * 2
    with pytest.raises(BackendError, match="has already finished"):
        run(elastic(join), program, False, n=2)


SCRIPT = """
import sys, torch, torch.distributed as dist
dist.init_process_group("gloo")
rank, model = dist.get_rank(), torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
net = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), 1.0)
for step in range(5):
    net(torch.full([1], 2.0 * rank)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    if (rank, step) == (0, 1):
        sys.exit()
"""


def test_a_script_that_rank_0_has_left_is_reported_and_incomplete(elastic, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("script.py").write_text(SCRIPT)
    options = {"strategy": optim.LocalSGD(every=2), "backend": elastic(), "missing": "self"}
    with pytest.warns(RuntimeWarning, match="has ended with different models"):
        report = dectool.run_script("script.py", 3, **options)
    assert (report.result.values[0], report.steps) == (None, 5)
    # After the last mean, the two remaining ranks have taken one step, of 2 and of 4.
    assert report.consensus_distance == pytest.approx(1.0)
    with pytest.raises(typer.Exit) as raised:
        check_complete(report)
    assert raised.value.exit_code == 1


def test_children_neither_hide_a_death_nor_outlive_it(elastic):
    def program(comm):
        children = [0, 0]
        for own_session in range(2 * comm.rank):
            children[own_session] = os.fork()
            if not children[own_session]:
                if own_session:
                    os.setsid()
                    os.closerange(0, 3)
                time.sleep(600)
                os._exit(0)
        children = [comm.allreduce(pid, "sum") for pid in children]
        programs.strike(comm, 0, {(1, 0): signal.SIGKILL})
        return children, comm.allreduce(1, "sum")

    # The timeouts are those of the whole test, so waiting for one would fail it.
    backend = elastic(gossip_timeout=1000.0, collective_timeout=1000.0, max_restarts=0)
    (child, detached), members = run(backend, program, n=2).values[0]
    os.kill(detached, signal.SIGKILL)
    stat = Path(f"/proc/{child}/stat")
    assert members == 1
    assert not stat.exists() or stat.read_text().rpartition(")")[2].split()[0] == "Z"


def test_a_worker_rejoins_after_the_temporary_directory_is_removed(elastic):
    def program(comm):
        directory = Path(comm._operations.mailbox.links.address.path).parent
        plan = {(0, 1): lambda: shutil.rmtree(directory), (1, 3): signal.SIGKILL}
        return programs.count(comm, 30, plan, True)[1][29]

    assert run(elastic(), program, n=2).values == [2, 2]
