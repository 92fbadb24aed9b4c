"""Logins, TLS and refusals with a real etcd, and passing errors with a mock."""

from __future__ import annotations

import contextlib
import http.server
import json
import os
import socket
import ssl
import subprocess
import threading
import time
import urllib.request

import pytest

import dectool
from dectool.backends.elastic import _etcd
from dectool.backends.elastic._options import parse_join
from dectool.backends.elastic._store import RUN, Keys, StoreUnreachableError
from dectool.errors import ArgumentError, BackendError

PASSWORD = "open:sesame"
FOREVER = 1e6  # a refusal that is retried hangs the test


def real(test):
    return pytest.mark.slow(pytest.mark.etcd(test))


@pytest.fixture(autouse=True)
def export(monkeypatch):
    """Return a function that sets variables of etcdctl; none is inherited."""
    for name in [name for name in os.environ if name.startswith("ETCDCTL_")]:
        monkeypatch.delenv(name)

    def set_variables(**values):
        for name, value in values.items():
            monkeypatch.setenv(f"ETCDCTL_{name}", str(value))

    return set_variables


@contextlib.contextmanager
def start_etcd(folder, *flags, schemes=("http",)):
    """Yield a client port for each scheme; the first is for :func:`administer`."""
    with contextlib.ExitStack() as stack:
        free = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in schemes]
        ports = [one.getsockname()[1] for one in free]
    urls = ",".join(f"{one}://127.0.0.1:{port}" for one, port in zip(schemes, ports, strict=True))
    command = ["etcd", f"--data-dir={folder}/data", "--listen-peer-urls=http://127.0.0.1:0"]
    command += [f"--listen-client-urls={urls}", f"--advertise-client-urls={urls}", *flags]
    command += ["--bcrypt-cost=4", "--heartbeat-interval=10", "--election-timeout=100"]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as server:
        try:
            while True:
                assert server.poll() is None
                with contextlib.suppress(OSError):
                    administer(ports[0], "kv/range", key="AA==")
                    break
                time.sleep(0.02)
            yield ports
        finally:
            server.kill()


def administer(port, path, token="", /, **fields):
    headers = {"Authorization": token} if token else {}
    url, data = f"http://127.0.0.1:{port}/v3/{path}", json.dumps(fields).encode()
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(urllib.request.Request(url, data, headers)) as response:
        return json.load(response)


def administer_as_root(port, path, /, **fields):
    token = administer(port, "auth/authenticate", name="root", password=PASSWORD)["token"]
    return administer(port, path, token, **fields)


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    folder = tmp_path_factory.mktemp("certificates")

    def issue(name, subject, *extensions):
        command = ["openssl", "req", "-x509", "-nodes", "-days", "2", "-config", os.devnull]
        command += ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-subj", subject]
        command += ["-keyout", f"{name}.key", "-out", f"{name}.pem"]
        command += [] if name == "ca" else ["-CA", "ca.pem", "-CAkey", "ca.key"]
        command += [word for one in extensions for word in ("-addext", one)]
        subprocess.run(command, cwd=folder, check=True, capture_output=True)

    issue("ca", "/CN=authority", "basicConstraints=critical,CA:TRUE", "keyUsage=keyCertSign")
    usage = "extendedKeyUsage=serverAuth,clientAuth"
    issue("server", "/O=etcd", usage, "subjectAltName=IP:127.0.0.1")
    issue("client", "/O=trainers", usage)
    issue("named", "/CN=trainer", usage)
    return folder


@pytest.fixture(scope="module")
def guarded(certificates):
    """The plain and the TLS port of an etcd that demands a login, and a certificate with TLS."""
    flags = [f"--cert-file={certificates}/server.pem", f"--key-file={certificates}/server.key"]
    flags += [f"--trusted-ca-file={certificates}/ca.pem", "--client-cert-auth"]
    with start_etcd(certificates, *flags, schemes=("http", "https")) as (plain, secure):
        for name in ("root", "trainer", "guest"):
            administer(plain, "auth/user/add", name=name, password=PASSWORD)
            administer(plain, "auth/role/add", name=name)
            administer(plain, "auth/user/grant", user=name, role=name)
        prefix = {"permType": "READWRITE", "key": "ZGVjdG9vbC8=", "range_end": "ZGVjdG9vbDA="}
        administer(plain, "auth/role/grant", name="trainer", perm=prefix)  # dectool/
        administer(plain, "auth/enable")
        yield plain, secure


@pytest.fixture
def trusted(certificates, export, monkeypatch):
    monkeypatch.chdir(certificates)
    export(USER=f"trainer:{PASSWORD}", CACERT="ca.pem", CERT="client.pem", KEY="client.key")


def open_keys(join, patience=FOREVER):
    keys = Keys(parse_join(join), None, 60.0, patience)
    keys.setdefault(RUN, "first")
    return keys


@pytest.mark.slow
@real
@pytest.mark.usefixtures("trusted")
def test_workers_log_in_over_tls(guarded, certificates, elastic, export):
    files = {"CACERT": "ca.pem", "CERT": "client.pem", "KEY": "client.key"}
    export(USER="trainer", PASSWORD=PASSWORD, **{k: certificates / v for k, v in files.items()})
    backend = elastic(f"etcds://127.0.0.1:{guarded[1]}/workers")
    assert dectool.run(lambda comm: comm.allreduce(1, "sum"), 2, backend=backend).values == [2, 2]


@real
@pytest.mark.usefixtures("trusted")
@pytest.mark.parametrize(
    ("join", "variables", "text"),
    [
        ("etcd://127.0.0.1:{0}", {"USER": ""}, "user name is empty; set both ETCDCTL_USER and"),
        ("etcd://127.0.0.1:{0}", {"PASSWORD": "sesame"}, "authentication failed.* set both"),
        ("etcd://127.0.0.1:{0}", {"USER": f"guest:{PASSWORD}"}, "permission denied; .* dectool/"),
        ("etcd://127.0.0.1:{1}", {}, "write etcds:// instead of etcd://"),
        ("etcds://127.0.0.1:{0}", {}, "write etcd:// instead of etcds://"),
        ("etcds://127.0.0.1:{1}", {"CACERT": ""}, "is refused: .* set ETCDCTL_CACERT"),
        ("etcds://localhost:{1}", {}, "certificate of localhost is refused: Hostname mismatch"),
        ("etcds://127.0.0.1:{1}", {"CERT": "", "KEY": ""}, "set ETCDCTL_CERT and ETCDCTL_KEY"),
        ("etcds://127.0.0.1:{1}", {"CERT": "named.pem", "KEY": "named.key"}, "a common name"),
        ("etcds://127.0.0.1:{1}", {"CACERT": "absent"}, "ETCDCTL_CACERT='.*absent' cannot be"),
        ("etcd+https://127.0.0.1:{1}", {"KEY": "sesame"}, "and ETCDCTL_KEY cannot be loaded"),
    ],
)
def test_a_refusal_names_its_fix(guarded, export, join, variables, text, caplog):
    export(**variables)
    backend = dectool.Elastic(f"{join.format(*guarded)}/refused", store_timeout=FOREVER)
    with pytest.raises(BackendError, match=f"cannot use the store .*{text}") as raised:
        dectool.run(print, 2, backend=backend)
    assert "sesame" not in f"{raised.value}{caplog.text}"


@real
@pytest.mark.usefixtures("trusted")
def test_a_run_outlasts_a_revoked_token_and_a_revoked_role(guarded, caplog, monkeypatch, tmp_path):
    plain, secure = guarded
    keys = open_keys(f"etcds://127.0.0.1:{secure}/revoked")
    assert "sesame" not in repr((vars(keys), vars(keys._client)))
    monkeypatch.chdir(tmp_path)  # the paths of the certificates are relative
    administer_as_root(plain, "auth/user/changepw", name="trainer", password=PASSWORD)
    assert (keys.setdefault("a", 1, 0.0), caplog.text) == (1, "")

    administer_as_root(plain, "auth/user/revoke", name="trainer", role="trainer")
    try:
        with pytest.raises(StoreUnreachableError, match="permission denied"):
            keys.get("a", 0.2)
    finally:
        administer_as_root(plain, "auth/user/grant", user="trainer", role="trainer")
    assert keys.get("a", 0.0) == 1
    assert caplog.text.count("permission denied") == 1


@real
@pytest.mark.usefixtures("trusted")
def test_any_member_suffices(guarded, port, monkeypatch):
    resolve, released = socket.getaddrinfo, threading.Event()

    def lose_names(host, *rest):
        if host == "slow":
            released.wait()
        if host in ("slow", "gone"):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return resolve(host, *rest)

    monkeypatch.setattr(socket, "getaddrinfo", lose_names)
    monkeypatch.setattr("dectool.backends.elastic._etcd._HEAD_START", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        # It is down, is frozen, refuses plain HTTP, and works.
        ports = port, frozen.getsockname()[1], guarded[1], guarded[0]
        members = ",".join(f"127.0.0.1:{one}" for one in ports)
        try:
            keys = open_keys(f"etcd://gone,slow,{members}/members", 0.0)
        finally:
            released.set()
        assert keys._client._members[0] == ("127.0.0.1", guarded[0])


@real
def test_a_full_etcd_refuses_and_an_open_one_needs_no_login(tmp_path, export):
    with start_etcd(tmp_path, "--quota-backend-bytes=500000") as (port,):
        export(USER=f"trainer:{PASSWORD}")
        keys = open_keys(f"etcd://127.0.0.1:{port}/first")
        with pytest.raises(StoreUnreachableError, match="database space exceeded"):
            keys.setdefault("large", "x" * 600000, 0.0)
        with pytest.raises(BackendError, match="database space exceeded; delete old runs"):
            open_keys(f"etcd://127.0.0.1:{port}/second")


@pytest.mark.parametrize(
    ("status", "body", "is_retried"),
    [
        (503, {"error": "etcdserver: no leader"}, True),
        (429, {"error": "etcdserver: too many requests"}, True),
        (400, {"error": "etcdserver: not leader"}, True),
        (502, "a proxy", True),
        (404, f"cannot handle {PASSWORD}", False),
        (200, "a web page", False),
    ],
)
def test_only_passing_errors_are_retried(status, body, is_retried):
    replies = [(status, body), (200, {"header": {}, "responses": [{}]})]

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            code, reply = replies.pop(0)
            self.send_response_only(code)
            self.end_headers()
            self.wfile.write(json.dumps(reply).encode())

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        keys = Keys(parse_join(f"etcd://127.0.0.1:{server.server_port}/a"), None, 60.0, FOREVER)
        try:
            if is_retried:
                assert (keys.get(RUN), replies) == (None, [])
            else:
                with pytest.raises(BackendError, match=f"refuses: HTTP status {status}; pass the"):
                    keys.get(RUN)
        finally:
            server.shutdown()


def test_a_slow_member_suffices_after_another_has_refused(monkeypatch):
    def call(self, member, path, request):
        if member[0] == "refusing":
            raise _etcd.RefusalError("etcd refuses")
        time.sleep(0.1)
        return {"header": {}, "responses": [{}]}

    monkeypatch.setattr(_etcd, "_HEAD_START", 0.001)
    monkeypatch.setattr(_etcd.Etcd, "_call", call)
    assert Keys(parse_join("etcd://refusing,slow/a"), None, 60.0, 0.0).get(RUN) is None


@pytest.mark.parametrize(
    "join", ["etcds://me:sesame@a/run", "etcd://me:sesame/@a/run", "sesame@a:1"]
)
def test_a_login_in_the_address_is_not_repeated(join):
    with pytest.raises(ArgumentError, match="a login belongs in ETCDCTL_USER") as raised:
        dectool.Elastic(join)
    assert "sesame" not in str(raised.value)


def test_an_authority_needs_no_key_usage_even_if_python_is_strict(monkeypatch):
    strict = ssl.create_default_context()
    strict.verify_flags |= ssl.VERIFY_X509_STRICT
    monkeypatch.setattr(ssl, "create_default_context", lambda cafile: strict)
    context = _etcd._create_context(_etcd.read_credentials())
    assert not context.verify_flags & ssl.VERIFY_X509_STRICT
    assert (context.verify_mode, context.check_hostname) == (ssl.CERT_REQUIRED, True)
