"""The listening TCP sockets of processes, from Linux's ``/proc`` and from the manual."""

import os
import re
import socket
from contextlib import suppress
from pathlib import Path

_PAGE = (Path(__file__).parents[2] / "docs/security.md").read_text(encoding="utf-8")
_ROWS = re.findall(r"^\| ([\w ]+) \| [^|]+ \| ([^|]+) \| (\d+) \|", _PAGE, re.MULTILINE)
TABLE = {name: (process, int(ports)) for name, process, ports in _ROWS}
"""By listener of the manual, the process that has it and its number of ports."""

_LISTEN = "0A"


def list_listeners(pid="self"):
    """Return the address and port of each listening socket of a process; "*" is every interface."""
    own = set()
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(OSError):  # it has been closed meanwhile
            own.add(os.readlink(link))
    listeners = []
    for table in Path(f"/proc/{pid}/net").glob("tcp*"):
        for row in map(str.split, table.read_text().splitlines()[1:]):
            if row[3] == _LISTEN and f"socket:[{row[9]}]" in own:
                host, port = row[1].split(":")
                address = socket.inet_ntoa(bytes.fromhex(host[-8:])[::-1])
                listeners.append((address if int(host, 16) else "*", int(port, 16)))
    return listeners


def list_addresses():
    """Return the addresses on which this process and its children listen."""
    children = Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()
    inherited = list_listeners(os.getppid())  # mpiexec leaves its own socket open in the ranks
    listeners = [listener for pid in ("self", *children) for listener in list_listeners(pid)]
    return [address for address, port in listeners if (address, port) not in inherited]


def find_parent(pid):
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def list_launchers(driver):
    """Return the addresses on which the processes between this one and ``driver`` listen."""
    addresses, pid = set(), os.getpid()
    while (pid := find_parent(pid)) != driver:
        addresses |= {address for address, _ in list_listeners(pid)}
    return sorted(addresses)


def report(comm):
    """A program that returns the addresses of its rank."""
    comm.allreduce(1.0)
    addresses = list_addresses()
    comm.barrier()
    return addresses


def count_received_frames(server) -> int:
    """Return the number of frames that a ``StreamServer`` has received from all peers."""
    inboxes = [*server._inboxes.values()]
    return sum(stream.count for inbox in inboxes for stream in [*inbox.streams.values()])
