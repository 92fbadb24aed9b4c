"""Hosts for tests and benchmarks: network namespaces of this machine, joined by limited links."""

from __future__ import annotations

import ctypes
import itertools
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from contextlib import suppress
from pathlib import Path
from typing import Self, final

from benchmarks._harness import delayed_link, remote_shell

_numbers = itertools.count()
_BURST = 1e-3
"""Burst of an idle link, as time at its rate [s]."""

_LEAST_BURST = 72 << 10
_QUEUE = "50ms"
_CONGESTION = ("cubic", "reno")
"""Congestion control of the hosts, the first that is available. The machine's own may be BBR, under
which two flows that share a link leave a part of it unused."""


class LabError(RuntimeError):
    """A command that builds hosts failed; the message has the command and its output."""


@final
class Lab:
    """Hosts that are network namespaces, each with its own name, address and link.

    All links meet at a bridge to which the machine itself is connected too, so that a launcher
    reaches the hosts. They share one kernel: see ``variables``.

    Args:
        n: Number of hosts, at most 200.
        rate: Rate of each link in either direction, headers included [byte/s]; ``None`` for no
            limit.
        mtu: Largest packet [byte].
        delay: Added to the first host's link in each direction [s], by a process that relays its
            packets; ``None`` for no relay.

    Attributes:
        addresses: Addresses of the hosts, by which this machine knows them.
        names: Host names, which only processes that ``launcher`` starts can resolve.
        launcher: The command that reaches the hosts.
        congestion: Congestion control of TCP on the hosts.
        variables: Environment that makes MPI use the links, although the hosts share their memory.

    Example:
        >>> with Lab(2, rate=12.5e6) as lab:                            # doctest: +SKIP
        ...     dectool.run(program, backend="mpi", hosts=[f"{a}:2" for a in lab.addresses],
        ...                 launcher=lab.launcher, env=lab.variables)
    """

    variables = {  # noqa: RUF012
        "UCX_TLS": "tcp",
        "UCX_NET_DEVICES": "eth0",
        "OMPI_MCA_pml": "ob1",
        "OMPI_MCA_btl": "tcp,self,sm",
        "OMPI_MCA_btl_tcp_if_include": "eth0",
    }

    def __init__(
        self, n: int, *, rate: float | None = None, mtu: int = 1500, delay: float | None = None
    ) -> None:
        tag = f"dt{os.getpid()}{chr(ord('a') + next(_numbers) % 26)}"
        self._network = ""
        self._bridge = f"{tag}b"
        self._links = [f"{tag}{k}" for k in range(n)]
        self._rate, self._delay = rate, delay
        self._relay: subprocess.Popen[bytes] | None = None
        self._mtu = str(mtu)
        self._folder = Path()
        self._prefix = f"{tag}-"
        self.addresses: list[str] = []
        self.names = [f"{tag}-{k}" for k in range(1, n + 1)]
        self.launcher = ""
        self.congestion = ""
        self._handles_sigterm = False

    def __enter__(self) -> Self:
        """Build the hosts.

        Raises:
            LabError: Privileges or tools are missing.
        """
        self._folder = Path(tempfile.mkdtemp(prefix="dectool-lab-"))
        # By default SIGTERM ends the process without cleaning up, and namespaces outlive it.
        in_main = threading.current_thread() is threading.main_thread()
        self._handles_sigterm = in_main and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
        if self._handles_sigterm:
            signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
        try:
            self._build()
        except BaseException:
            self._remove()
            raise
        self.launcher = str(self._script("agent", ""))
        return self

    def __exit__(self, *error: object) -> None:
        """Remove the hosts and end all processes on them."""
        self._remove()

    def _build(self) -> None:
        self._network = _free_network()
        self.addresses = [f"{self._network}{k}" for k in range(1, len(self.names) + 1)]
        rows = map("{} {}\n".format, self.addresses, self.names, strict=True)
        (self._folder / "hosts").write_text("".join([*rows, Path("/etc/hosts").read_text()]))
        _ip("link", "add", self._bridge, "type", "bridge")
        _ip("address", "add", f"{self._network}254/24", "dev", self._bridge)
        _ip("link", "set", self._bridge, "mtu", self._mtu, "up")
        for name, link, address in zip(self.names, self._links, self.addresses, strict=True):
            _ip("netns", "add", name)
            if self._delay is not None and self._relay is None:
                self._start_relay(name, link)
            else:
                _ip("link", "add", link, "type", "veth", "peer", "name", "eth0", "netns", name)
            _ip("link", "set", link, "master", self._bridge, "mtu", self._mtu, "up")
            _ip("-n", name, "address", "add", f"{address}/24", "dev", "eth0")
            _ip("-n", name, "link", "set", "eth0", "mtu", self._mtu, "up")
            _ip("-n", name, "link", "set", "lo", "up")
            if self._rate is not None:
                burst = max(_BURST * self._rate, _LEAST_BURST)
                # For tc, bps means bytes per second.
                limit = ["root", "tbf", "rate", f"{self._rate:.0f}bps"]
                limit += ["burst", f"{burst:.0f}", "latency", _QUEUE]
                _call("tc", "qdisc", "add", "dev", link, *limit)
                _call("tc", "-n", name, "qdisc", "add", "dev", "eth0", *limit)
            self._control_congestion(name)

    def _start_relay(self, name: str, link: str) -> None:
        taps = [delayed_link.open_tap(one) for one in (link, f"{link}h")]
        command = [sys.executable, "-IS", delayed_link.__file__, *map(str, (*taps, self._delay))]
        self._relay = subprocess.Popen(command, pass_fds=taps)
        for tap in taps:
            os.close(tap)
        _ip("link", "set", f"{link}h", "netns", name, "name", "eth0")

    def _control_congestion(self, name: str) -> None:
        """Set a host's congestion control, which it would else inherit from the machine."""
        setting = "/proc/sys/net/ipv4/tcp_congestion_control"
        choice = " || ".join(f"echo {control} > {setting}" for control in _CONGESTION)
        _ip("netns", "exec", name, "sh", "-c", choice, check=False)
        self.congestion = _ip("netns", "exec", name, "cat", setting).strip()

    def _remove(self) -> None:
        for pid in self.processes():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        if self._relay is not None:
            self._relay.kill()
            self._relay.wait()
        for name in self.names:
            _ip("netns", "delete", name, check=False)
        for link in (*self._links, self._bridge):
            _ip("link", "delete", link, check=False)
        shutil.rmtree(self._folder, ignore_errors=True)
        if self._handles_sigterm:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def _script(self, name: str, hidden: str) -> Path:
        path = self._folder / name
        words = [sys.executable, "-ES", remote_shell.__file__, self._network, self._prefix]
        words += [str(self._folder / "hosts"), hidden]
        path.write_text(f'#!/bin/sh\nexec {" ".join(repr(word) for word in words)} "$@"\n')
        path.chmod(0o700)
        return path

    def launcher_hiding(self, folder: Path, host: int) -> str:
        """Return a launcher for which a folder is empty on one host."""
        return str(self._script("hiding", f"{self.addresses[host]}={folder}"))

    def move_to(self, host: int) -> None:
        """Move this process, which must have one thread, to a host whose name is its address."""
        libc, new_uts = ctypes.CDLL(None, use_errno=True), 0x04000000
        with Path("/run/netns", self.names[host]).open() as namespace:
            if libc.setns(namespace.fileno(), 0) or libc.unshare(new_uts):
                raise LabError(f"setns {self.names[host]}: {os.strerror(ctypes.get_errno())}")
        socket.sethostname(self.addresses[host])

    def cut(self, host: int, is_cut: bool) -> None:
        """Drop all packets of a host, or stop doing so; no sender gets an error."""
        where = ["nomaster"] if is_cut else ["master", self._bridge]
        _ip("link", "set", self._links[host], *where)

    def isolate(self, host: int, is_isolated: bool) -> None:
        """Drop the packets between a host and other isolated ones, or stop doing so."""
        state = ["isolated", "on" if is_isolated else "off"]
        # A host that is cut off has no port.
        _ip("link", "set", self._links[host], "type", "bridge_slave", *state, check=False)

    def sent(self, host: int) -> int:
        """Return the number of bytes that a host has sent over its link, headers included."""
        counter = Path("/sys/class/net", self._links[host], "statistics/rx_bytes")
        return int(counter.read_text())

    def processes(self) -> list[int]:
        """Return the ids of the processes on the hosts."""
        return [
            int(pid)
            for name in self.names
            for pid in _ip("netns", "pids", name, check=False).split()
        ]


def _free_network() -> str:
    """Return a prefix of addresses that this machine does not use."""
    used = _ip("-o", "address")
    for place in itertools.count(os.getpid()):
        network = f"10.{64 + place // 256 % 64}.{place % 256}."
        if f" {network}" not in used:
            break
    return network


def why_no_lab() -> str | None:
    """Return why hosts cannot be built here, or ``None`` if they can; builds some to find out."""
    if sys.platform != "linux":
        return f"network namespaces need Linux, and this is {sys.platform}"
    for tool in ("ip", "tc", "unshare"):
        if shutil.which(tool) is None:
            return f"network namespaces need the command {tool}, which is not installed"
    if os.geteuid() != 0:
        return "network namespaces need root"
    try:
        with Lab(1, rate=1e6):
            return None
    except LabError as error:
        return f"network namespaces cannot be built: {error}"


def _ip(*words: str, check: bool = True) -> str:
    return _call("ip", *words, check=check)


def _call(*words: str, check: bool = True) -> str:
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    if check and done.returncode:
        raise LabError(f"{' '.join(words)}: {done.stderr.strip() or done.returncode}")
    return done.stdout
