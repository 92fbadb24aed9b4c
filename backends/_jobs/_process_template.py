"""A copy of a command's process, whose forks replace new interpreters as fork servers.

``dectool compare`` needs PyTorch to parse its strategies, and its fork server needs it too. Unlike
a caller in Python, the command knows a moment at which it has imported PyTorch and has not used it,
so that a fork is safe.
"""

from __future__ import annotations

import os
import socket
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from multiprocessing.connection import Connection
from typing import NamedTuple, NoReturn

from dectool._utils._unpickling import unpickle


class _Template(NamedTuple):
    """The command's connection to its copy, and what the copy has inherited."""

    channel: socket.socket
    owner: int
    env: Mapping[str, str]
    directory: str


_active: _Template | None = None


@contextmanager
def keep_template(serve: Callable[[int], None]) -> Iterator[None]:
    """Fork this process, which must have no threads, no GPU context and no backward pass behind it.

    The copy (the *template*) stays idle during the block. :func:`fork_from_template` asks it for
    fork servers, which thus start with this process's libraries already imported.

    Args:
        serve: What each fork of the copy runs, with the descriptor of its socket.
    """
    global _active
    ours, theirs = socket.socketpair()
    for stream in filter(None, (sys.stdout, sys.stderr)):
        stream.flush()  # or each fork would write the buffer again
    if (pid := os.fork()) == 0:
        ours.close()
        _run_in_session(partial(_fork_servers, theirs, serve))
    theirs.close()
    # The template is used only by this process, with this environment and working directory.
    _active = _Template(ours, os.getpid(), dict(os.environ), os.getcwd())
    try:
        yield
    finally:
        _active = None
        # The template exits at the end of its input.
        with ours, suppress(OSError):
            ours.shutdown(socket.SHUT_RDWR)
        os.waitpid(pid, 0)


def fork_from_template(descriptor: int, env: Mapping[str, str]) -> int | None:
    """Start a server with this process's ``sys.path``, in a session of its own.

    The template is the idle copy of this process that :func:`keep_template` has made; it forks the
    server.

    Args:
        descriptor: The server's socket.
        env: All of its environment variables.

    Returns:
        Its process ID, or ``None`` if there is no template that has imported the libraries under
        these variables.
    """
    # A fork of this process inherits `_active`, but must not use its connection.
    if _active is None or _active.owner != os.getpid():
        return None
    if _active.env != env or _active.directory != os.getcwd():
        return None
    with suppress(EOFError, OSError), Connection(os.dup(_active.channel.fileno())) as connection:
        connection.send([os.path.abspath(entry) for entry in sys.path])
        socket.send_fds(_active.channel, [b"\0"], [descriptor])
        return int(connection.recv_bytes())
    return None  # it has been killed


def _run_in_session(main: Callable[[], None]) -> NoReturn:
    """Run the body of a fork, which Ctrl-C must not reach, and which must not return."""
    try:
        os.setsid()
        main()
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(0)


def _fork_servers(caller: socket.socket, serve: Callable[[int], None]) -> None:
    """Fork a server for each request, until the caller has gone.

    This is the main loop of the template process. A request consists of the caller's ``sys.path``
    and a socket, on which the fork runs ``serve``. The answer is the fork's process ID.
    """
    # The forks must not read the caller's standard input.
    with open(os.devnull) as empty:
        os.dup2(empty.fileno(), 0)
    connection = Connection(os.dup(caller.fileno()))
    with suppress(EOFError, OSError):
        while True:
            sys.path[:] = unpickle(connection.recv_bytes(), "parent or child")
            [descriptor] = socket.recv_fds(caller, 1, 1)[1]
            if (pid := os.fork()) == 0:
                connection.close()
                caller.close()
                _run_in_session(partial(serve, descriptor))
            os.close(descriptor)
            connection.send_bytes(b"%d" % pid)
    # Each server ends with its own connection, after it has ended its workers.
    with suppress(ChildProcessError):
        while True:
            os.wait()
