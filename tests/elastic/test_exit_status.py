"""The exit status of a site tells a scheduler whether it is done, may be retried, or has failed."""

from __future__ import annotations

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import dectool
from dectool.backends.elastic import _completion, _site
from dectool.backends.elastic._errors import (
    AlreadyDoneError,
    LeftBehindError,
    RunFinishedError,
)
from dectool.backends.elastic._launcher import Launcher
from dectool.backends.elastic._options import Location, parse_join
from dectool.backends.elastic._store import Keys, host_store
from dectool.cli import _elastic
from dectool.communicator.operations._membership import MembershipError
from dectool.errors import PeerLostError
from tests.elastic.commands import TOKEN, invoke, invoke_json
from tests.elastic.test_etcd import start_etcd

PROGRAM = """
import os, signal

class Model:  # whose pickle differs between processes
    pass

def program(comm):
    Model()
    signal.signal(signal.SIGTERM, lambda *_: None)
    with open("starts", "a") as file:
        file.write("x")
    for _ in comm.steps(2):
        comm.allreduce(1.0)
    if os.path.exists("bug"):
        raise KeyError("a bug")
    if os.path.exists("preempted"):
        signal.raise_signal(signal.SIGTERM)
"""


@pytest.fixture(autouse=True)
def site(elastic, monkeypatch):
    """Give the commands a program, a token and the shared fork server."""
    monkeypatch.setenv("DECTOOL_TOKEN", TOKEN)
    Path("program.py").write_text(PROGRAM)
    parse = _elastic.parse_backend

    def parse_with_server(*args, **options):
        if not isinstance(backend := parse(*args, **options), str):
            backend._server = elastic()._server
        return backend

    monkeypatch.setattr(_elastic, "parse_backend", parse_with_server)


@pytest.fixture(
    params=[
        pytest.param("etcd", marks=pytest.mark.etcd),
        pytest.param("TCPStore", marks=pytest.mark.slow),
    ]
)
def join(request, tmp_path, port):
    """The address of a store that outlives its runs."""
    if request.param == "etcd":
        with start_etcd(tmp_path) as (port,):
            yield f"etcd://127.0.0.1:{port}/job"
    else:
        _kept = host_store(parse_join(f"127.0.0.1:{port}"))
        yield f"127.0.0.1:{port}"


@pytest.mark.slow
def test_a_site_after_the_end_succeeds_only_with_the_same_command(join):
    command = f"run program.py -n 2 --join {join}"
    assert invoke(command)[0] == 0
    code, text = invoke(f"{command} --slots 1")
    assert (code, "has already finished with the same command" in text) == (0, True)
    assert invoke_json(command) == (0, {"already_finished": True})
    Path("edited.py").write_text(PROGRAM.replace("steps(2)", "steps(3)"))
    for other in (f"{command} -- --lr 1", command.replace("program.py", "edited.py")) * 2:
        code, text = invoke(other)
        assert (code, "with another file or other arguments" in text) == (2, True)
    assert invoke(f"{command} --seed 1")[0] == 2
    assert Path("starts").read_text() == "xx"


@pytest.mark.slow
@pytest.mark.parametrize(("cause", "status"), [("bug", 1), ("preempted", 75)])
def test_a_run_that_has_not_finished_runs_again(join, cause, status):
    command = f"run program.py -n 1 --join {join}"
    Path(cause).touch()
    assert [invoke(f"{command} -- old")[0] for _ in range(2)] == [status] * 2
    os.remove(cause)
    assert invoke(f"{command} -- new")[0] == 0
    assert Path("starts").read_text() == "xxx"
    assert invoke(f"{command} -- old")[0] == 2  # it was no part of the generation that finished


@pytest.mark.slow
@pytest.mark.parametrize(("cause", "statuses"), [("bug", [75, 1]), ("preempted", [75, 75])])
def test_no_site_succeeds_if_one_keeps_the_run_from_finishing(join, cause, statuses):
    Path("program.py").write_text(PROGRAM.replace(f'os.path.exists("{cause}")', "comm.rank"))
    command = [sys.executable, "-m", "dectool", "run", "program.py", "-n", "2", "--join", join]
    with subprocess.Popen([*command, "--slots", "1"]) as second:
        first = invoke(f"run program.py -n 2 --join {join} --slots 0")[0]
    assert [first, second.returncode] == statuses


@pytest.mark.slow
def test_a_site_whose_run_finishes_as_its_workers_start(join, monkeypatch):
    command = f"run program.py -n 2 --join {join}"
    assert invoke(command)[0] == 0
    checks = iter([lambda *args: None, _completion.check_incomplete])
    monkeypatch.setattr(_site, "check_incomplete", lambda *args: next(checks)(*args))
    code, text = invoke(f"{command} --slots 1")
    assert (code, "has already finished with the same command" in text) == (0, True)


@pytest.mark.slow
def test_a_site_that_waits_in_vain_for_another_may_be_retried(join):
    code, text = invoke(f"run program.py -n 2 --slots 0 --join {join} --timeout 0.5")
    assert (code, "has not come" in text) == (75, True)


@pytest.mark.slow
def test_a_site_that_cannot_go_on_without_another_may_be_retried(join, elastic):
    Path("waits.py").write_text("def program(comm):\n    comm.barrier()\n    comm.barrier()\n")

    def die(comm):
        comm.barrier()
        os._exit(1)

    ring = dectool.topology.ring(2)
    with ThreadPoolExecutor() as pool:
        other = pool.submit(dectool.run, die, topology=ring, backend=elastic(join, [1]))
        code, text = invoke(f"run waits.py -n 2 --slots 0 --join {join} --missing error")
    assert other.exception() is not None
    assert code == 75, text


@pytest.mark.slow
def test_a_store_that_does_not_answer_may_be_retried(port):
    join = f"--join etcd://127.0.0.1:{port}/job"
    code, text = invoke(f"run program.py -n 2 {join} --backend elastic:store_timeout=0.1s")
    assert (code, "cannot reach the store" in text) == (75, True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "status"),
    [
        (RunFinishedError("the peers have ended, but not completed the run"), 75),
        (LeftBehindError("no worker"), 75),
        (MembershipError("no store"), 75),
        (PeerLostError("no peer"), 75),
        (FileNotFoundError("no data"), 2),
        (KeyError("a bug"), 1),
    ],
    ids=lambda value: type(value).__name__,
)
def test_the_status_of_a_site_without_a_result(error, status, monkeypatch):
    def fail(self, hosts):
        raise error

    monkeypatch.setattr(Launcher, "run", fail)
    assert invoke("run program.py -n 2 --backend elastic")[0] == status


def test_a_lost_peer_in_a_simulation_is_not_worth_a_retry():
    Path("lost.py").write_text(
        "import dectool\ndef program(comm):\n    raise dectool.errors.PeerLostError('lost')\n"
    )
    code, text = invoke("run lost.py -n 2")
    assert (code, text.startswith("Error: lost")) == (2, True)


def test_each_site_may_have_its_own_command(tmp_path):
    keys = Keys(Location("directory", (), str(tmp_path)), None, 60.0, 60.0)
    for generation, fingerprint in [(0, "failed"), (1, "first"), (1, "second")]:
        _completion.record_command(keys, generation, fingerprint)
    _completion.check_incomplete(keys, "first")
    _completion.record_completion(keys, 1)
    for fingerprint in ("first", "second", "failed", "other", ""):
        with pytest.raises(RunFinishedError) as raised:
            _completion.check_incomplete(keys, fingerprint)
        assert (raised.type is AlreadyDoneError) == (fingerprint in ("first", "second"))
