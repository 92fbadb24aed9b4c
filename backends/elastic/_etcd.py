"""A client of etcd 3.4 and later, through its JSON gateway, which needs no library.

Invariant: each access is one transaction that checks the run's first key and writes only a missing
key. So a request may go to several members, and be applied twice.
"""

from __future__ import annotations

import base64
import http.client
import json
import os
import queue
import ssl
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Any, final

from dectool.backends.elastic._options import Location

_Member = tuple[str, int]

_Json = dict[str, Any]
"""An object of the gateway's protocol, which omits fields that are false, zero or empty."""

_LARGEST_REPLY = 1 << 24

_HEAD_START = 1.0
"""Longest time for which a member is waited for before the next one is asked too [s]."""

_SET_LOGIN = "set both ETCDCTL_USER and ETCDCTL_PASSWORD to a login that it knows"
_USE_TLS = "it expects TLS; write etcds:// instead of etcd://"

# Parts of etcd's error messages. The HTTP status does not tell these apart, and differs between
# versions: a full database and too many requests have the same.
_FIXES = {
    "user name is empty": _SET_LOGIN,
    "authentication failed": _SET_LOGIN,
    "invalid auth token": _SET_LOGIN,
    "permission denied": "give the role of ETCDCTL_USER readwrite on the prefix dectool/",
    "database space exceeded": "delete old runs, compact and defragment it, and disarm its alarm",
    "request is too large": "store smaller values, or raise its --max-request-bytes",
    "larger than max": "store smaller values, or raise its --max-request-bytes",
}
_STALE_TOKEN = ("invalid auth token", "user name is empty", "revision of auth store is old")
_TRANSIENT = ("too many requests", "not leader", "for learner", "revision of auth store is old")
_TRANSIENT_STATUSES = (408, 409, 429, 499)


class RefusalError(OSError):
    """The same request would fail again; the message has the reason and the fix."""


class RunLostError(OSError):
    """A store has answered, but lacks the run's first key."""

    def __init__(self) -> None:
        super().__init__("it has restarted without the keys of this run")


@dataclass(frozen=True)
class EtcdCredentials:
    """A login, and the absolute paths of PEM files; what is not set is empty."""

    user: str = field(repr=False)  # it may include a password by mistake
    password: str = field(repr=False)
    authority: str
    certificate: str
    key: str


def read_credentials() -> EtcdCredentials:
    """Return what etcdctl would take from the environment."""
    user, password = (os.environ.get(f"ETCDCTL_{name}", "") for name in ("USER", "PASSWORD"))
    if not password:
        user, _, password = user.partition(":")
    paths = (os.environ.get(f"ETCDCTL_{name}", "") for name in ("CACERT", "CERT", "KEY"))
    return EtcdCredentials(user, password, *(path and os.path.abspath(path) for path in paths))


@final
class Etcd:
    """Write-once keys in an etcd cluster, of which any member suffices; any thread may use it.

    Args:
        location: The members, and the name of the run.
        timeout: Time within which a request succeeds or raises [s].
        credentials: The login and the certificates.
        first: The key that is written first.

    Raises:
        RefusalError: A certificate or its key cannot be loaded.
    """

    def __init__(
        self, location: Location, timeout: float, credentials: EtcdCredentials, first: str
    ) -> None:
        """Prepare a client of an etcd cluster; connections are made for each request."""
        self._members = list(location.servers)  # host and port of each, in the order of asking
        self._prefix = f"dectool/{location.name}/"
        self._timeout = 0.9 * timeout  # so that the caller still waits for the reason of a failure
        self._credentials = credentials
        self._first = first  # the run's first key, which shows that the store still has the run
        self._context = _create_context(credentials) if location.has_tls else None
        self._tokens: dict[_Member, str] = {}  # from the login at each server

    def _encode_entry(self, key: str, value: bytes | None = None) -> dict[str, str]:
        """Return a key of this run and its value, if any, as the gateway takes them: in base64."""
        fields = {"key": (self._prefix + key).encode(), "value": value}
        return {name: base64.b64encode(raw).decode() for name, raw in fields.items() if raw}

    def access(self, key: str, value: bytes | None, run: bytes | None) -> bytes | None:
        """Write a value, if one is given and the key has none; return the key's value.

        Raises:
            RunLostError: ``run`` is given, and is not the value of the first key.
            RefusalError: A member has refused, and no other has accepted.
            OSError: No member can answer at present.
        """
        read = {"request_range": self._encode_entry(key)}
        checks: list[_Json] = []
        if run is not None:
            checks.append({**self._encode_entry(self._first, run), "target": "VALUE"})
        if value is not None:  # a key that does not exist has revision 0
            checks.append({**self._encode_entry(key), "target": "CREATE", "create_revision": 0})
        transaction = {
            "compare": [{**check, "result": "EQUAL"} for check in checks],
            "success": [read]
            if value is None
            else [{"request_put": self._encode_entry(key, value)}, read],
            "failure": [{"request_range": self._encode_entry(self._first)}, read],
        }
        reply = self._post("txn", transaction)
        # Both branches end by reading `key`, so the last of these values is the result.
        values = [
            _read_range(response.get("response_range", {})) for response in reply["responses"]
        ]
        # A failed comparison may only mean that the key exists. The "failure" branch has also read
        # the first key, which tells whether the run itself is gone.
        if run is not None and not reply.get("succeeded") and values[0] != run:
            raise RunLostError
        return values[-1]

    def _post(self, method: str, request: _Json) -> _Json:
        """Return the first reply of any member; keys are written once, so several may be asked.

        The members of the etcd cluster are asked in turn, each in a thread. The next is asked as
        soon as one fails or has had its head start. If none answers, a refusal is raised in
        preference to an ``OSError`` with all reasons.
        """
        answers: queue.SimpleQueue[tuple[_Member, _Json | Exception]] = queue.SimpleQueue()

        def ask(member: _Member) -> None:
            try:
                answers.put((member, self._call(member, f"kv/{method}", request)))
            except Exception as error:
                answers.put((member, error))

        members = self._members
        problems = dict[_Member, Exception]()
        deadline = time.monotonic() + self._timeout
        head_start = min(_HEAD_START, self._timeout / (2 * len(members)))
        unasked = [*dict.fromkeys(members)]
        refusal = None
        while len(problems) < len({*members}):
            if unasked:
                start_thread(ask, unasked.pop(0))
            seconds_left = max(0.0, deadline - time.monotonic())
            try:
                # Also after a refusal, which may be the fault of that member alone.
                member, answer = answers.get(timeout=head_start if unasked else seconds_left)
            except queue.Empty:
                if unasked:
                    continue
                break
            if not isinstance(answer, Exception):
                # The next request begins with the member that has answered.
                self._members = sorted(members, key=lambda other: other != member)
                return answer
            problems[member] = answer
            refusal = answer if isinstance(answer, RefusalError) else refusal
        reasons = (str(problems.get(asked, "no answer")) for asked in members)
        raise refusal or OSError("; ".join(dict.fromkeys(reasons)))

    def _call(self, member: _Member, path: str, request: _Json) -> _Json:
        """Send a request to one member, and log in first if there is no valid token."""
        token = self._tokens.get(member)
        if token is not None:
            status, reply = self._exchange(member, path, request, token)
            # A token expires, and ends with a change of users or roles; then log in again.
            if not any(text in _read_error(status, reply) for text in _STALE_TOKEN):
                return self._check(status, reply)
        self._tokens[member] = token = self._log_in(member)
        return self._check(*self._exchange(member, path, request, token))

    def _log_in(self, member: _Member) -> str:
        """Return a token for one member, which is empty if there is no login."""
        login = {"name": self._credentials.user, "password": self._credentials.password}
        if not all(login.values()):
            return ""
        status, reply = self._exchange(member, "auth/authenticate", login, "")
        if "authentication is not enabled" in _read_error(status, reply):
            return ""
        return str(self._check(status, reply)["token"])

    def _check(self, status: int, reply: _Json) -> _Json:
        """Return a successful reply of etcd, or raise its error.

        The error is a plain ``OSError`` if a retry may succeed, and otherwise a ``RefusalError``
        that names the fix. Every successful reply has a "header".
        """
        if status == http.client.OK and "header" in reply:
            return reply
        text = _read_error(status, reply)
        fix = next((fix for part, fix in _FIXES.items() if part in text), None)
        if fix is not None:
            raise _refuse(f"{text}; {fix}")
        if status >= 500 or status in _TRANSIENT_STATUSES or any(map(text.count, _TRANSIENT)):
            raise OSError(text)
        raise _refuse(
            f"{text}; pass the client port of etcd 3.4 or later, with --enable-grpc-gateway on"
        )

    def _exchange(
        self, member: _Member, path: str, request: _Json, token: str
    ) -> tuple[int, _Json]:
        """Return the HTTP status and the JSON object of a reply, which is empty if it has none."""
        headers = {"Authorization": token} if token else {}
        try:
            with closing(self._connect(member, self._context)) as connection:
                connection.request("POST", f"/v3/{path}", json.dumps(request).encode(), headers)
                with connection.getresponse() as response:
                    status = response.status
                    body = response.read(_LARGEST_REPLY)
                    if response.length:  # `read(size)` does not raise on a short body
                        raise OSError("its reply is incomplete")
        except (OSError, http.client.HTTPException) as error:
            raise self._explain(member, error) from None
        with suppress(ValueError):
            if isinstance(reply := json.loads(body), dict):
                return status, reply
        # Other text is never shown, since a server that is not etcd may repeat the password.
        if b"HTTP request to an HTTPS server" in body:
            raise _refuse(_USE_TLS)
        if b"CommonName" in body:
            raise _refuse(
                "with authentication on, it takes no client certificate with a common name; set "
                "ETCDCTL_CERT to one without, and log in with ETCDCTL_USER and ETCDCTL_PASSWORD"
            )
        return status, {}

    def _connect(
        self, member: _Member, context: ssl.SSLContext | None
    ) -> http.client.HTTPConnection:
        if context is None:
            return http.client.HTTPConnection(*member, timeout=self._timeout)
        return http.client.HTTPSConnection(*member, timeout=self._timeout, context=context)

    def _explain(self, member: _Member, error: Exception) -> OSError:
        """Return the exception to raise for a failed connection to a member of the cluster.

        That is a ``RefusalError`` with the fix if the TLS settings are wrong, and otherwise a plain
        ``OSError``, after which the request may be retried.
        """
        if isinstance(error, ssl.SSLCertVerificationError):
            return RefusalError(
                f"the certificate of {member[0]} is refused: {error.verify_message}; set "
                "ETCDCTL_CACERT to the file of its authority, and join by a name that it lists"
            )
        reason = str(getattr(error, "reason", ""))
        # A TLS alert comes from the server, which has rejected the client's certificate.
        if "ALERT" in reason and "INTERNAL_ERROR" not in reason:
            return _refuse(
                f"{reason.lower().replace('_', ' ')}; set ETCDCTL_CERT and ETCDCTL_KEY to a client "
                "certificate that it trusts"
            )
        # etcd just hangs up on the wrong protocol, as a proxy does while its member is down.
        hangups = (ConnectionResetError, BrokenPipeError, ssl.SSLError, http.client.HTTPException)
        if isinstance(error, hangups) and self._speaks_other_protocol(member):
            plain = "it does not use TLS; write etcd:// instead of etcds://"
            return _refuse(_USE_TLS if self._context is None else plain)
        is_garbled = not isinstance(error, OSError)
        return OSError("its reply is not HTTP" if is_garbled else str(error))

    def _speaks_other_protocol(self, member: _Member) -> bool:
        """Return whether a member has TLS and this client not, or the reverse; sends no secret.

        It requests the version with the opposite protocol. A reply or a certificate error shows
        that the member speaks that one.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) if self._context is None else None
        try:
            with closing(self._connect(member, context)) as connection:
                connection.request("GET", "/version")
                with connection.getresponse() as response:
                    return response.status == http.client.OK
        except (OSError, http.client.HTTPException) as error:
            return isinstance(error, ssl.SSLCertVerificationError)  # it trusts no certificate


def start_thread(function: Callable[..., None], *args: object) -> None:
    """Call a function in a daemon thread, or in this one if no other can start."""
    try:
        threading.Thread(target=function, args=args, daemon=True).start()
    except RuntimeError:  # Python starts no thread while it shuts down
        function(*args)


def _create_context(credentials: EtcdCredentials) -> ssl.SSLContext:
    """Return the TLS context of a client; raise ``RefusalError`` if a file cannot be loaded."""
    authority = credentials.authority
    certificate = credentials.certificate
    key = credentials.key
    try:
        context = ssl.create_default_context(cafile=authority or None)
    except OSError as error:
        raise RefusalError(
            f"ETCDCTL_CACERT={authority!r} cannot be loaded: {error.strerror}; set it to the path "
            "of a PEM file"
        ) from None
    # Python's default refuses an authority without a key usage, which etcd accepts.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    try:
        if certificate or key:  # without a password, OpenSSL would ask for one on the terminal
            context.load_cert_chain(certificate, key or None, password="")
    except OSError as error:
        # The value of ETCDCTL_KEY is not shown, as it may be the key itself.
        raise RefusalError(
            f"ETCDCTL_CERT={certificate!r} and ETCDCTL_KEY cannot be loaded: {error.strerror}; set "
            "them to the paths of a certificate and its unencrypted key, as PEM files"
        ) from None
    return context


def _refuse(reason: str) -> RefusalError:
    return RefusalError(f"etcd refuses: {reason}")


def _read_error(status: int, reply: _Json) -> str:
    text = str(reply.get("message") or reply.get("error") or f"HTTP status {status}")
    return text.removeprefix("etcdserver: ")[:200]


def _read_range(response: _Json) -> bytes | None:
    """Return the value in the response to a read; ``None`` if the key does not exist."""
    return base64.b64decode(response["kvs"][0]["value"]) if response.get("kvs") else None
