"""A process that has imported the libraries, and forks workers, so that they start fast.

The caller is not forked itself: it may have threads or a GPU, and PyTorch cannot train in a fork of
a process that has run a backward pass. The server kills its children when the caller has gone.
Where a fork is not safe, it starts each worker as a new interpreter.

Each worker leads a process group, which is killed when the worker ends. Otherwise its children,
such as those of a ``DataLoader``, would keep its connections and its GPU memory.
"""

from __future__ import annotations

import gc
import importlib
import os
import pickle
import pkgutil
import re
import select
import signal
import socket
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from typing import NamedTuple, final

from dectool._utils._processes import (
    ONE_THREAD,
    build_command,
    kill_group,
    pause_collection,
    start_method,
)
from dectool._utils._unpickling import unpickle
from dectool.backends._jobs._process_template import fork_from_template
from dectool.backends.devices._visibility import has_device
from dectool.communicator._stop import WARNINGS

Preload = Callable[[], object]
"""What the server does before a fork. It is pickled, and must do nothing the second time."""

_MOST_DESCRIPTORS = 8
_LIBRARIES = re.compile(
    r"(numpy|scipy|networkx|dectool\.(algorithms|compression|optim|problems|sim|topology"
    r"|integrations\.script))"
)


class _ForkRequest(NamedTuple):
    """Asks the server for a worker; its descriptors follow on the socket.

    Attributes:
        handle: Identifies the worker in later messages.
        main: The "module:function" that it runs.
        preload: The pickled :data:`Preload`, if there is one.
    """

    handle: int
    main: str
    preload: bytes | None


class _SignalRequest(NamedTuple):
    """Asks the server to send a signal to a worker."""

    handle: int
    number: int


class _WorkerStarted(NamedTuple):
    """The server's answer to a :class:`_ForkRequest`."""

    handle: int
    pid: int


class _WorkerExited(NamedTuple):
    """The server's report of a worker's exit code, or of its negated signal."""

    handle: int
    code: int


def preload_libraries(*modules: str) -> Preload:
    """Return a picklable function that imports ``modules`` and the large libraries in use here.

    The fork server calls it before it forks, so that the workers need not import them.
    """
    names = [*modules, *filter(_LIBRARIES.match, [*sys.modules])]
    if "torch" in sys.modules:
        from dectool._utils._torch_compat import COMPILER

        # Every optimizer imports PyTorch's compiler, so it is preloaded too, unless there is a GPU:
        # the import may initialize it, after which no fork works.
        names += ["torch"] if has_device() else ["torch", COMPILER]
    return partial(_import_modules, names)


def _import_modules(names: Sequence[str]) -> None:
    for name in names:
        with suppress(Exception):  # the worker reports it, if it needs the module
            importlib.import_module(name)


@final
class ForkServer:
    """The caller's handle of the server.

    Args:
        env: Additional environment variables.
        defaults: Values of the variables that are not set.
    """

    def __init__(self, env: Mapping[str, str], defaults: Mapping[str, str] = ONE_THREAD) -> None:
        """Start the process that forks workers on request, and a thread that reads its reports.

        ``env`` overrides this process's environment variables, and ``defaults`` fills in unset
        ones.
        """
        self._env = dict(env)
        self._socket, server_end = socket.socketpair()
        # Requests are pickled over this copy of the socket; descriptors pass over the socket
        # itself.
        self._connection = Connection(os.dup(self._socket.fileno()))
        # Both are keyed by a worker's handle, which is the value of `_count` when it was requested.
        self._exit_callbacks: dict[int, Callable[[int], None]] = {}
        self._pids: dict[int, int] = {}
        self._count = 0
        self._send_lock = threading.Lock()  # runs in several threads may share it
        # Stays None if the server is forked from the template, and so is not this process's child.
        self._process: subprocess.Popen[bytes] | None = None
        variables = {**defaults, **os.environ, **env}
        with server_end:
            # A command may keep a copy of itself with PyTorch imported, whose fork starts faster.
            if (pid := fork_from_template(server_end.fileno(), variables)) is None:
                # In a session of its own, so that Ctrl-C reaches only the caller.
                self._process = subprocess.Popen(
                    build_command(serve, server_end.fileno(), start_method() == "fork"),
                    stdin=subprocess.DEVNULL,
                    env=variables,
                    pass_fds=[server_end.fileno()],
                    start_new_session=True,
                )
                pid = self._process.pid
        self._pid = pid
        self._reader = threading.Thread(target=self._read_exits, daemon=True)
        self._reader.start()

    def is_alive(self) -> bool:
        """Return whether the server is running."""
        return self._reader.is_alive()

    def fits(self, env: Mapping[str, str]) -> bool:
        """Return whether it is alive, and has imported the libraries under these variables."""
        return self.is_alive() and env == self._env

    def fork(
        self,
        main: Callable[..., None],
        preload: Preload | None,
        descriptors: Sequence[int],
        exited: Callable[[int], None],
    ) -> int:
        """Start a worker, and return its handle.

        Args:
            main: A module-level function, which gets the worker's connection and its files.
            preload: The server does this first.
            descriptors: The worker's connection to the caller, its stdout, its stderr, and any
                files that it needs.
            exited: Called by another thread with its exit code, or the negated signal.
        """
        name = f"{main.__module__}:{main.__name__}"
        pickled = None if preload is None else pickle.dumps(preload)
        with self._send_lock:
            self._count += 1
            self._exit_callbacks[self._count] = exited
            self._connection.send(_ForkRequest(self._count, name, pickled))
            # Descriptors can only travel along with data, hence the dummy byte.
            socket.send_fds(self._socket, [b"\0"], descriptors)
            return self._count

    def send_signal(self, handle: int, number: int) -> None:
        """Send a signal to a worker, unless it has ended."""
        with self._send_lock, suppress(OSError):
            self._connection.send(_SignalRequest(handle, int(number)))

    def _read_exits(self) -> None:
        """Pass the server's reports to the exit callbacks, until its connection ends.

        It runs in a thread. If the server dies first, its workers are killed, and reported as ended
        by SIGKILL.
        """
        with suppress(EOFError, OSError):
            while True:
                report = unpickle(self._connection.recv_bytes(), "parent or child")
                if isinstance(report, _WorkerStarted):
                    self._pids[report.handle] = report.pid
                else:
                    del self._pids[report.handle]
                    self._exit_callbacks.pop(report.handle)(report.code)
        if self._exit_callbacks:  # the server was killed, and has left its children behind
            for group in (self._pid, *self._pids.values()):
                kill_group(group)
        for exited in [*self._exit_callbacks.values()]:
            exited(-signal.SIGKILL)

    def close(self) -> None:
        """End the server and its workers."""
        # At the end of its input, the server kills its workers and exits, which ends the reader.
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)
        self._reader.join()
        if self._process is not None:
            self._process.wait()
        self._connection.close()
        self._socket.close()


def serve(channel: int, forks: bool) -> None:
    """Start and signal workers until the caller has gone.

    This is the main function of the fork server. ``channel`` is the descriptor of its socket to the
    caller. Without ``forks``, each worker is a new interpreter. At the end it kills all workers,
    and then its own process group, including itself.
    """
    caller = socket.socket(fileno=channel)
    caller.set_inheritable(False)
    connection = Connection(os.dup(caller.fileno()))
    # SIGCHLD writes to this pipe, so that one `select` waits for both requests and exits.
    wake_read, wake_write = os.pipe()
    os.set_blocking(wake_write, False)
    signal.set_wakeup_fd(wake_write)
    # Only a signal with a handler writes to the pipe. The empty handlers also let the server
    # outlive SIGTERM and `WARNINGS`, the signals that a scheduler sends to everyone at the end.
    for number in (signal.SIGCHLD, signal.SIGTERM, *WARNINGS):
        signal.signal(number, lambda number, frame: None)
    # The living workers. A handle is the number by which the caller refers to one.
    handle_by_pid: dict[int, int] = {}
    with suppress(EOFError, OSError):
        while True:
            if wake_read in select.select([caller.fileno(), wake_read], [], [])[0]:
                os.read(wake_read, 4096)
                _reap_children(handle_by_pid, connection)
                continue
            request = unpickle(connection.recv_bytes(), "parent or child")
            if isinstance(request, _SignalRequest):
                for pid in (
                    pid for pid, handle in handle_by_pid.items() if handle == request.handle
                ):
                    os.kill(pid, request.number)
                continue
            # This is a request for a worker, whose descriptors follow on the socket.
            descriptors = socket.recv_fds(caller, 1, _MOST_DESCRIPTORS)[1]
            if forks:
                if request.preload is not None:
                    # A failed preload is ignored: the worker imports what it needs, and reports the
                    # error.
                    with suppress(Exception), pause_collection():
                        unpickle(request.preload, "parent or child")()
                gc.freeze()  # a collection in a worker would copy every page with an object
                if (pid := os.fork()) == 0:
                    connection.close()
                    caller.close()
                    _become_worker(request.main, *descriptors)
                with suppress(OSError):  # the worker does too, since either may run first
                    os.setpgid(pid, pid)
            else:  # it inherits the descriptors, as received ones are not closed on exec
                command = build_command(_become_worker, request.main, *descriptors)
                pid = os.posix_spawn(sys.executable, command, os.environ, setpgroup=0)
            handle_by_pid[pid] = request.handle
            connection.send(_WorkerStarted(request.handle, pid))
            # The worker has its own copies by now.
            for descriptor in descriptors:
                os.close(descriptor)
    for pid in handle_by_pid:
        kill_group(pid)
    for pid in handle_by_pid:  # so that they have ended when the server has
        with suppress(OSError):
            os.waitpid(pid, 0)
    # 0 stands for this process's own group.
    kill_group(0)


def _reap_children(children: dict[int, int], connection: Connection) -> None:
    """Collect the workers that have exited, and report their exit codes over ``connection``.

    ``children`` maps process IDs to the caller's handles; exited workers are removed from it.
    """
    while children:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if not pid:
            return
        if pid in children:
            # The worker's own children would otherwise keep its connections and its GPU memory.
            kill_group(pid)
            connection.send(_WorkerExited(children.pop(pid), os.waitstatus_to_exitcode(status)))


def _become_worker(main: str, connection: int, stdout: int, stderr: int, *files: int) -> None:
    """Reset what a child inherits from the server, and run "module:function"; never returns.

    The other arguments are file descriptors. The function gets the connection to the caller and the
    ``files``. It must end the process itself; if it returns or raises, the exit status is 1.
    """
    try:
        # With its own process group, the worker can be killed together with its children.
        os.setpgid(0, 0)
        # Undo the server's signal handling; -1 turns off its wake-up pipe.
        signal.set_wakeup_fd(-1)
        for number in (signal.SIGCHLD, signal.SIGTERM, *WARNINGS):
            signal.signal(number, signal.SIG_DFL)
        # Programs that the worker starts must not keep these open.
        for descriptor in (connection, *files):
            os.set_inheritable(descriptor, False)
        for descriptor, target, stream in ((stdout, 1, sys.stdout), (stderr, 2, sys.stderr)):
            os.dup2(descriptor, target)
            os.close(descriptor)
            stream.reconfigure(line_buffering=True, write_through=False)  # type: ignore[union-attr]
        pkgutil.resolve_name(main)(Connection(connection), *files)
    except KeyboardInterrupt:  # the caller has ended a worker that was still starting
        pass
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(1)
