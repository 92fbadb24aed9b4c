"""Serves MPICH the process manager interface (PMI-1), for launchers that do not, or do so badly.

MPICH asks its launcher for a key-value store and a barrier, in lines of ``name=value`` on a socket.
A child process of each rank answers; a thread cannot, as MPI finalizes after Python exits.
"""

from __future__ import annotations

import itertools
import os
import pkgutil
import signal
import socket
import sys
import traceback
import warnings
from collections.abc import Callable, Sequence
from typing import NoReturn, Protocol

SERVED = "DECTOOL_PMI"
"""The variable that names the job, once a server answers this process."""


class KeyValueExchange(Protocol):
    """How the servers of all ranks reach each other.

    Attributes:
        name: Identifies the job.
        nodes: The index of each rank's node.
    """

    name: str
    nodes: list[int]

    def put(self, key: str, value: str) -> None:
        """Publish a value; other ranks may read it after the next barrier."""

    def get(self, key: str) -> str | None:
        """Return a published value, or ``None``."""

    def barrier(self) -> None:
        """Wait for all ranks."""

    def finalize(self) -> None:
        """Leave the job in order."""


def is_initialized() -> bool:
    """Return whether MPI has started in this process, and so has chosen its process manager."""
    return "mpi4py.MPI" in sys.modules and bool(sys.modules["mpi4py.MPI"].Is_initialized())


def start_server(main: Callable[..., None], job: str, rank: int, size: int, *args: object) -> None:
    """Start this rank's server, and make MPI ask it instead of the launcher.

    The server is a child process that speaks PMI-1, the protocol by which MPICH exchanges addresses
    at startup. This process's environment is changed so that MPICH finds the socket to it.

    Args:
        main: A module-level function, which the child calls with the rank's socket, ``rank``,
            ``size`` and ``args``. It should call :func:`answer_requests`.
        job: The value of :data:`SERVED`.
        rank: This process's rank.
        size: The number of ranks.
        *args: Literals.
    """
    # Not at the top: `_local` imports this module without the rest of dectool.
    from dectool._utils._processes import build_command, start_method

    rank_end, server_end = socket.socketpair()
    name = f"{main.__module__}:{main.__name__}"
    if start_method() == "spawn":
        server_end.set_inheritable(True)
        command = build_command(_run_server, name, server_end.fileno(), rank, size, *args)
        os.posix_spawn(sys.executable, command, os.environ)
    else:
        # Python warns of a fork in a process with threads.
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            child = os.fork()
        if not child:
            rank_end.close()
            _run_server(name, server_end.fileno(), rank, size, *args)
    server_end.close()
    hide_launcher("PMI_", "PMIX_")
    os.environ.update(PMI_FD=str(rank_end.detach()), PMI_RANK=str(rank), PMI_SIZE=str(size))
    os.environ[SERVED] = job


def hide_launcher(*prefixes: str) -> None:
    """Remove the variables by which MPI would find a process manager, such as that of ``srun``."""
    for name in [name for name in os.environ if name.startswith(prefixes)]:
        del os.environ[name]


def _run_server(main: str, descriptor: int, *args: object) -> NoReturn:
    """Call "module:function" with the rank's socket, and exit the process."""
    try:
        # The rank may handle Ctrl-C, and then still needs its server to finalize MPI.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        pkgutil.resolve_name(main)(socket.socket(fileno=descriptor), *args)
    except Exception:
        traceback.print_exc()
    finally:
        # A forked child must not run the rank's exit handlers.
        os._exit(0)


def parse_line(line: str) -> dict[str, str]:
    """Return the fields of a request or an answer.

    Example:
        >>> parse_line("cmd=put key=a value=b=c")
        {'cmd': 'put', 'key': 'a', 'value': 'b=c'}
    """
    return dict(word.partition("=")[::2] for word in line.split())


def describe_nodes(nodes: Sequence[int]) -> str:
    """Return the placement of ranks as PMI writes it: (first node, nodes, ranks on each), repeated.

    Example:
        >>> describe_nodes([0, 0, 1, 1])
        '(vector,(0,2,2))'
        >>> describe_nodes([0, 1, 0, 1])
        '(vector,(0,2,1),(0,2,1))'
        >>> describe_nodes([0, 0, 0, 1])
        '(vector,(0,1,3),(1,1,1))'
    """
    blocks: list[list[int]] = []
    for node, ranks in itertools.groupby(nodes):
        count = len(list(ranks))
        # A block is [first node, nodes, ranks on each]. The next node extends the last block if it
        # has as many ranks.
        if blocks and blocks[-1][2] == count and blocks[-1][0] + blocks[-1][1] == node:
            blocks[-1][1] += 1
        else:
            blocks.append([node, 1, count])
    return f"(vector,{','.join(f'({first},{n},{count})' for first, n, count in blocks)})"


def answer_requests(connection: socket.socket, exchange: KeyValueExchange) -> int | None:
    """Answer a rank's PMI-1 requests until it leaves.

    ``exchange`` shares values and barriers with the servers of the other ranks.

    Returns:
        0 if the rank has finalized MPI, and ``None`` if it has closed the connection. Any other
        value is the status of an abort; the rank then runs on until it is killed.

    Raises:
        KeyError: The request is unknown, as that of ``MPI_Comm_spawn`` is.
    """
    # The reply to each command; that to "get" is replaced if the key is found.
    answers = {
        "init": "response_to_init pmi_version=1 pmi_subversion=1 rc=0",
        "get_maxes": "maxes rc=0 kvsname_max=256 keylen_max=64 vallen_max=1024",
        "get_appnum": "appnum rc=0 appnum=0",
        "get_my_kvsname": f"my_kvsname rc=0 kvsname=kvs_{exchange.name}",
        "get_universe_size": f"universe_size rc=0 size={len(exchange.nodes)}",
        "put": "put_result rc=0",
        "get": "get_result rc=-1 msg=not_found",
        "barrier_in": "barrier_out rc=0",
        "finalize": "finalize_ack rc=0",
    }
    # MPICH expects the launcher itself to provide this key, which maps ranks to nodes.
    known = {"PMI_process_mapping": describe_nodes(exchange.nodes)}
    for fields in map(parse_line, connection.makefile()):
        command = fields["cmd"]
        if command == "abort":
            return int(fields.get("exitcode", 1)) or 1
        answer = answers[command]
        if command == "put":
            exchange.put(fields["key"], fields["value"])
        elif command == "get":
            value = known.get(fields["key"]) or exchange.get(fields["key"])
            answer = answer if value is None else f"get_result rc=0 value={value}"
        elif command == "barrier_in":
            exchange.barrier()
        elif command == "finalize":
            exchange.finalize()
        connection.sendall(f"cmd={answer}\n".encode())
        if command == "finalize":
            return 0
    return None
