"""Options are checked before anything starts, and the report follows from the events."""

from __future__ import annotations

import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import dectool
from dectool import FaultReport, sim, topology
from dectool._runtime._arguments import replay_outages
from dectool.backends._jobs._torchrun_attempt import meet_workers
from dectool.backends.elastic._events import EventLog, LogEntry
from dectool.backends.elastic._options import Location, parse_join
from dectool.backends.elastic._rendezvous import agree_on_run
from dectool.backends.elastic._shared_values import VersionedStore
from dectool.backends.elastic._store import RUN, Keys
from dectool.cli._elastic import format_replay, parse_backend
from dectool.cli._faults import parse_faults
from dectool.communicator import Settings
from dectool.errors import ArgumentError, BackendError


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"join": "a"}, "join='a' must be HOST:PORT"),
        ({"join": "a:port"}, "join='a:port' must be"),
        ({"join": "etcd://a:2379"}, "a new name for each run"),
        ({"join": "http://a:1"}, "must be HOST:PORT"),
        ({"slots": [1, 1]}, "each only once"),
        ({"collective_timeout": float("inf")}, "collective_timeout=inf must be"),
        ({"ports": "29420-29401"}, "ports='29420-29401' must list ports from 1 to 65535"),
        ({"ports": "any"}, "ports='any' must list"),
        ({"ports": range(65530, 65540)}, "must list ports from 1 to 65535"),
        ({"ports": [0, 1]}, "must list ports from 1 to 65535"),
        ({"ports": "29401"}, "ports has 1, but this site needs 2"),
        ({"ports": [7, 7, 8, 9], "slots": [2, 3]}, "has 3, but this site needs 4.* ports=7-10"),
        ({"streams": 0}, "streams=0"),
        ({"streams": 65}, "streams=65 must be from 1 to 64"),
    ],
)
def test_invalid_options_are_named(options, text):
    with pytest.raises(ArgumentError, match=text):
        dectool.Elastic(**options)


@pytest.mark.parametrize(
    ("options", "token", "text"),
    [
        ({"slots": range(4, 8)}, "", "slots has 7, but n=4"),
        ({"slots": [0]}, "", "only 1 of 4 ranks; pass join="),
        ({"ports": "29401-29407"}, "", "ports has 7, but this site needs 8"),
        ({"join": "site.invalid:1"}, "", "DECTOOL_TOKEN is not set"),
        ({"join": "site.invalid:1"}, "hunter2", "DECTOOL_TOKEN has only 7 characters"),
    ],
)
def test_a_site_that_cannot_work_is_refused_before_it_starts(options, token, text, monkeypatch):
    monkeypatch.setenv("DECTOOL_TOKEN", token)
    with pytest.raises(ArgumentError, match=text) as raised:
        dectool.run(print, n=4, backend=dectool.Elastic(**options))
    assert "hunter2" not in str(raised.value)


def test_the_command_line_passes_options():
    options = parse_backend("elastic:gossip_timeout=500ms,queue_bytes=2MiB", "a:1", "8-9")._options
    assert (options.gossip_timeout, options.queue_bytes, options.slots) == (0.5, 2 << 20, (8, 9))
    text = "elastic:address=a,bind=10.0.0.1,ports=7-10,encrypt=false,streams=4"
    options = parse_backend(text, "a:1", "8-9")._options
    assert (options.address, options.bind, options.ports) == ("a", "10.0.0.1", (7, 8, 9, 10))
    assert (options.encrypt, options.streams) == (False, 4)
    with pytest.raises(ArgumentError, match="need --backend elastic, not mpi"):
        parse_backend("mpi", "a:1", None)
    with pytest.raises(ArgumentError, match="--slots 7-0 must list"):
        parse_backend(None, "a:1", "7-0")


def open_keys(directory, token="a" * 16):
    keys = Keys(Location("directory", (), str(directory)), token, 60.0, 60.0)
    keys.setdefault(RUN, directory.name)
    return keys


def test_keys_are_written_once_and_signed(tmp_path):
    keys = open_keys(tmp_path)
    assert [keys.get("a"), keys.setdefault("a", 1), open_keys(tmp_path).setdefault("a", 2)] == [
        None,
        1,
        1,
    ]
    with pytest.raises(BackendError, match="not signed with this DECTOOL_TOKEN"):
        open_keys(tmp_path, "b" * 16)
    (file,) = tmp_path.iterdir()
    file.write_bytes(file.read_bytes().replace(b'1"]', b'2"]'))
    with pytest.raises(BackendError, match=r"key 'a' .* was not signed"):
        open_keys(tmp_path).get("a")


def test_a_connection_that_outlasts_its_attempt_is_kept(tmp_path, monkeypatch):
    keys = Keys(Location("directory", (), str(tmp_path)), None, 60.0, 60.0)
    connect, keys._attempt = keys._connect, 0.05
    gates = []

    def connect_late():
        """The first connection is made during the second attempt, and no other is."""
        gates.append(own := threading.Event())
        if len(gates) == 2:
            gates[0].set()
        own.wait()
        return connect()

    monkeypatch.setattr(keys, "_connect", connect_late)
    assert keys.get("a", 20.0) is None
    for gate in gates:
        gate.set()


def test_a_line_that_a_killed_worker_has_begun_hides_no_key(tmp_path):
    keys = open_keys(tmp_path)
    with (tmp_path / "keys").open("ab") as file:
        file.write(b'\n["a", "0123')
    assert [keys.setdefault("a", 1), open_keys(tmp_path).get("a")] == [1, 1]


@pytest.mark.parametrize("field", ["topology", "schedule"])
def test_sites_compare_mixing_weights(tmp_path, field):
    def agree(weight):
        graph = topology.Topology(np.array([[1 - weight, weight], [weight, 1 - weight]]))
        graph = topology.periodic([topology.complete(2), graph]) if field == "schedule" else graph
        keys = Keys(Location("directory", (), str(tmp_path)), None, 60.0, 60.0)
        agree_on_run(keys, Settings(2)._replace(**{field: graph}))

    agree(0.25)
    agree(0.25 + 1e-13)
    with pytest.raises(BackendError, match="but this site has topology weights="):
        agree(0.1)


@pytest.mark.etcd
@pytest.mark.slow
def test_an_emptied_etcd_takes_no_key_of_the_run(tmp_path, port):
    url = f"http://127.0.0.1:{port}"
    command = ["etcd", f"--data-dir={tmp_path}", "--listen-peer-urls=http://127.0.0.1:0"]
    command += [f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
    location = parse_join(f"etcd://127.0.0.1:{port}/a")
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as server:
        try:
            agree_on_run(keys := Keys(location, None, 60.0, 60.0), Settings(2))
            assert [keys.get("k"), keys.setdefault("k", 1), keys.setdefault("k", 2)] == [None, 1, 1]
            keys._client._post("deleterange", {"key": "AA==", "range_end": "AA=="})
            restarted = Keys(keys.location, None, 60.0, 0.0)
            for call in (lambda: keys.get("k", 0.0), lambda: agree_on_run(restarted, Settings(2))):
                with pytest.raises(BackendError, match="restarted without the keys of this run"):
                    call()
            assert Keys(location, None, 60.0, 60.0).get(RUN) is None
        finally:
            server.kill()


def test_torchruns_workers_name_each_attempt_alike():
    from torch.distributed import HashStore

    store = HashStore()
    with ThreadPoolExecutor() as pool:
        attempts = [{*pool.map(lambda k: meet_workers(store, k, 2)[0], (0, 1))} for _ in range(2)]
    assert [*map(len, attempts)] == [1, 1]
    assert attempts[0] != attempts[1]


def test_a_script_store_changes_values_on_write_once_keys(tmp_path):
    first, second = (VersionedStore(open_keys(tmp_path), 0) for _ in range(2))
    assert [first.add("n", 2), second.add("n", 3), first.get("n")] == [2, 5, b"5"]
    assert [first.compare_set("k", "", "x"), second.compare_set("k", "", "y")] == [b"x", b"x"]
    assert second.delete_key("k")
    assert [first.check(["n"]), first.check(["n", "k"])] == [True, False]


def test_goodput_counts_absent_and_stalled_time_once():
    journal = EventLog(4)
    for event in [
        *(LogEntry(rank, 0, "join", 100.0, 0, "") for rank in range(4)),
        LogEntry(2, 0, "crash", 110.0, 7, "was killed"),
        LogEntry(2, 0, "left out", 111.0, 7, "as another worker tells it"),
        LogEntry(2, 1, "crash", 115.0, 0, "before it had rejoined"),
        LogEntry(2, 2, "rejoin", 130.0, 20, ""),
        LogEntry(3, 0, "left out", 190.0, 60, "has fallen silent"),
    ]:
        journal.add(event, logs=False)
    journal.add_stall(110.0, 112.0)
    journal.add_stall(111.0, 113.0)
    report = journal.summarize(200.0, 0, 0)
    assert report.stalls == ((10.0, 13.0),)
    assert report.goodput == pytest.approx(1 - (20 + 10 + 3 * 3) / 400)
    assert report.crashed == (3,)
    assert FaultReport.from_dict(report.to_dict()) == report
    faults = [sim.Crash(2, 10.0, restart_after=20.0), sim.Crash(3, 90.0)]
    assert replay_outages(report) == faults
    # Rank 2 asks in step 20, and its dry step delays all later steps by one.
    by_steps = [sim.Crash(2, 7.5, restart_after=12.0), sim.Crash(3, 61.5)]
    assert parse_faults(format_replay(report).split(" --fault ")[1:]) == by_steps
