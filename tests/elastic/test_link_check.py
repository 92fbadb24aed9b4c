"""``dectool doctor --join`` against a waiting run and against another doctor, on loopback."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

import dectool
from dectool.backends.bulk._connection import Address
from dectool.backends.bulk._credentials import Credentials
from dectool.backends.bulk._streams import StreamServer
from dectool.backends.elastic import _link_services as services, _run_reader
from dectool.backends.elastic._link_check import check_links
from dectool.backends.elastic._options import parse_join
from dectool.backends.elastic._store import RUN, Keys, host_store
from tests.backends.listeners import count_received_frames
from tests.elastic.commands import TOKEN, await_status, have_states, invoke, invoke_json

pytestmark = pytest.mark.slow

CREDENTIALS = Credentials(bytes(32), encrypts=False)


@pytest.fixture(autouse=True)
def token(monkeypatch):
    monkeypatch.setenv("DECTOOL_TOKEN", TOKEN)


@pytest.fixture
def join(port):
    return f"127.0.0.1:{port}"


@pytest.fixture
def ports():
    """Four free ports in a row, below those of outgoing connections."""
    for first in range(21000, 22000, 4):
        try:
            with ExitStack() as stack:
                for one in range(first, first + 4):
                    stack.enter_context(socket.create_server(("127.0.0.1", one)))
        except OSError:
            continue
        return [*range(first, first + 4)]
    raise AssertionError


@pytest.fixture
def small(monkeypatch):
    monkeypatch.setattr(services, "MOST_BYTES", 4 << 20)


@pytest.fixture
def ends():
    """Two ends of the bulk path with the services, and their addresses."""
    with ExitStack() as stack:
        found = []
        for _ in range(2):
            streams = stack.enter_context(closing(StreamServer(CREDENTIALS, 60.0, 0)))
            services.offer_link_services(streams, 3)
            port = streams.listener.listen("127.0.0.1", 0)
            found += [streams, Address("127.0.0.1", port, streams.listener.name)]
        yield found


def check(join, sites=2, wait=60.0, **options):
    return check_links(dectool.Elastic(join, **options)._options, sites, wait, lambda text: None)


def test_a_waiting_run_is_checked_and_then_begins(elastic, join, ports, monkeypatch):
    store, span = host_store(parse_join(join)), f"{ports[0]}-{ports[-1]}"
    doctor = f"doctor --join {join} --backend elastic:ports={span}"
    with ThreadPoolExecutor() as pool:

        def start(slots):
            site = elastic(join, slots, encrypt=False)
            return pool.submit(dectool.run, lambda comm: comm.allreduce(1, "sum"), 3, backend=site)

        first = start([0, 1])
        try:
            await_status(join, have_states("waiting", "waiting", "never came"))
            keys = store.num_keys()
            assert "no worker of the run is on another machine" in invoke(doctor)[1]
            monkeypatch.setattr(_run_reader, "_identify_machine", lambda: "another")

            with socket.create_server(("127.0.0.1", ports[1])):
                code, report = invoke_json(f"{doctor},encrypt=false")
            (link,) = report["links"]
            assert (code, report["fixes"], report["ports"]) == (0, [], [ports[0], *ports[2:]])
            assert (link["ranks"], len(link["ports"])) == ([0, 1], 4)
            assert link["closed"] == link["closed_back"] == {}
            assert min(link["round_trip"], link["sent"], link["received"]) > 0

            monkeypatch.setattr(services, "MOST_BYTES", 1 << 20)
            code, text = invoke(f"{doctor},address=127.0.0.2,bind=127.0.0.1")
            assert code == 1
            assert "4 of 4 open 0 of 4 open" in text
            assert "fix: the run has encrypt=False, but this site has encrypt=True" in text
            assert f"back to 127.0.0.2, ports {span} (connection refused)" in text
            assert "so pass address=127.0.0.1" in text

            with monkeypatch.context() as patch:
                patch.setenv("DECTOOL_TOKEN", TOKEN[::-1])
                code, text = invoke(doctor)
            assert code == 1
            assert "not signed with this DECTOOL_TOKEN" in text
            assert store.num_keys() == keys
        finally:
            start([2])
    assert first.result().values == [3, 3, None]


def test_doctors_meet_without_a_run(join, small):
    with ThreadPoolExecutor() as pool:
        others = [pool.submit(check, join, 3) for _ in range(2)]
        code, text = invoke(f"doctor --join {join} --sites 3")
    assert (code, text.count("1 of 1 open 2 of 2 open")) == (0, 2), text
    assert text.endswith("The links work.")
    for report in (one.result() for one in others):
        assert (report.fixes, report.encrypt) == ([], True)
        assert [link.sent > 0 and link.received > 0 for link in report.links] == [True, True]


def test_a_store_serves_one_meeting_after_another_and_gets_no_run(join, small):
    store = host_store(parse_join(join))
    assert "fewer than 2 sites have come within 0.01 s" in check(join, wait=0.01).fixes[0]
    with ThreadPoolExecutor() as pool:
        wrong = pool.submit(check, join, address="127.0.0.2", bind="127.0.0.1")
        cannot_connect, told = check(join).fixes
    assert "at 127.0.0.2, port " in cannot_connect
    assert told == f"on {socket.gethostname()}: {wrong.result().fixes[0]}"
    assert "cannot connect back to 127.0.0.2" in told
    assert Keys(parse_join(join), TOKEN, 60.0, 0.0).get(RUN) is None
    del store


def test_a_missing_store_and_bad_options_name_the_fix(join, port, monkeypatch):
    code, text = invoke(f"doctor --join etcd://{join}/run-1 --wait 10ms")
    assert code == 1
    assert "fix: cannot reach the store" in text
    assert "start etcd first" in text
    for line, fix in {
        "--sites 3": "add --join",
        f"--join {join} --cluster": "omit --cluster",
        f"--join {join} --sites 1": "--sites",
        f"--join {join} --backend elastic:ports={port}": "pass a range",
    }.items():
        code, text = invoke(f"doctor {line}")
        assert (code, fix in text) == (2, True), text
    monkeypatch.delenv("DECTOOL_TOKEN")
    assert "without DECTOOL_TOKEN" in invoke(f"doctor --join {join}")[1]


def test_a_measurement_is_bounded_and_can_be_repeated(ends, small):
    own, back, other, address = ends
    for _ in range(2):
        before = count_received_frames(own), count_received_frames(other)
        services.measure_link(address, own, back, None)
        # 128 KiB to begin with, and the last frame of each transfer may be short.
        assert 2 <= count_received_frames(own) - before[0] <= 32
        assert 2 <= count_received_frames(other) - before[1] <= 32
    with services.call(address, CREDENTIALS, "measure", 60.0) as connection:
        assert connection.read_json() == 3
        for request in ([None, 1, 0.0], "name", {"number": 0, "size": (4 << 20) + 1}):
            connection.write_json(request)
        with pytest.raises(ConnectionError):
            connection.read_json()


def test_only_a_valid_request_with_the_secret_is_called_back(ends, tmp_path):
    own, back, _, address = ends
    assert services.request_call_back(address, own.listener, back.host, [back.port])[1] == {}
    path = str(tmp_path / "s")
    with (
        socket.create_server(("127.0.0.1", 0)) as by_port,
        socket.create_server(path, family=socket.AF_UNIX) as by_path,
    ):
        port = by_port.getsockname()[1]
        for credentials, host, ports in (
            (Credentials(b"x" * 32, encrypts=False), "127.0.0.1", [port]),
            (CREDENTIALS, "127.0.0.1", [port] * (services.MOST_PORTS + 1)),
            (CREDENTIALS, path, [None]),
        ):
            with (
                closing(StreamServer(credentials, 60.0, 0)) as caller,
                pytest.raises(ConnectionError),
            ):
                services.request_call_back(address, caller.listener, host, ports)
        for server in (by_port, by_path):
            server.setblocking(False)
            with pytest.raises(BlockingIOError):
                server.accept()
