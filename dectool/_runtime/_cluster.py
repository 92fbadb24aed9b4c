"""A pool of persistent processes, which amortizes the startup cost over many runs."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Self, final

from dectool._display._users_traceback import UsersTraceback
from dectool._runtime._arguments import (
    checked_variables,
)
from dectool._runtime._pool import BaseCluster
from dectool._runtime._run import Result, run
from dectool._utils._checks import check_int
from dectool._utils._optional import require
from dectool._utils._scopes import set_attribute
from dectool._utils._system import require_posix
from dectool.backends._hosts import check_slots, checked_hosts, checked_launcher, slots_of
from dectool.backends._registry import backend_of
from dectool.communicator import Outcome, Settings
from dectool.errors import ArgumentError, BackendError

if TYPE_CHECKING:
    from dectool.backends.mpi.job._processes import Processes


@final
class Cluster(BaseCluster):
    """A pool of persistent processes for many runs, used as a context manager.

    The processes start when the ``with`` block is entered and shut down when it exits. A run may
    use fewer ranks than there are processes. An exception in a program is re-raised in the caller
    and leaves the pool usable. If a process dies or hangs, the next run restarts the pool.

    The processes stay in sync with the caller's code: reloading a module restarts them at the next
    run, and module-level settings that the script changes in its own modules are propagated,
    as are environment variables. What a program does to any other variable of a module stays for
    later runs.

    A cluster is thread-safe: runs from several threads execute one at a time. Exiting the block
    waits for the current run.

    Args:
        n: Number of processes; default: the total number of ranks in ``hosts``.
        backend: "mpi".
        env: Additional environment variables for the processes.
        hosts: Hosts of a multi-node job; see :func:`dectool.run`.
        launcher: Remote shell command for ``hosts``; see :func:`dectool.run`.

    Example:
        >>> import dectool
        >>> with dectool.Cluster(n=4, backend="mpi") as cluster:        # doctest: +SKIP
        ...     first = cluster.run(program)
        ...     second = dectool.run(program, n=2, backend=cluster)
        ...     history = dectool.solve(algorithm, problem, topology=graph, steps=100,
        ...                             backend=cluster)
        >>> with dectool.Cluster(hosts=["first:2", "second:2"]) as cluster:  # doctest: +SKIP
        ...     result = cluster.run(program)
    """

    n: int

    def __init__(
        self,
        n: int | None = None,
        *,
        backend: str = "mpi",
        env: Mapping[str, str] | None = None,
        hosts: Sequence[str] | None = None,
        launcher: str | Sequence[str] | None = None,
    ) -> None:
        backend_of(backend).require("cluster", f"Cluster(backend={backend!r})")
        require_posix("dectool.Cluster")
        self._hosts = checked_hosts(hosts)
        self._launcher = checked_launcher(launcher, self._hosts)
        if n is None and self._hosts:
            n = slots_of(self._hosts)
        hint = "omit it only with hosts="
        n = check_int("n", n, 1, hint=hint, types=(int,), type_error=ArgumentError)
        check_slots(n, self._hosts)
        self.n = n
        self.backend = backend
        self._env = checked_variables(env)
        self._open = False
        self._processes: Processes | None = None
        self._starter = os.getpid()
        self._free = threading.Lock()
        self._user: int | None = None

    def __enter__(self) -> Self:
        """Start the processes."""
        if self._starter != os.getpid() and not self._open:
            # After a fork, no thread would release a lock that one held.
            self._starter, self._free, self._user = os.getpid(), threading.Lock(), None
        with self._turn():
            self._open = True
            self._ensure_started()
        return self

    def __exit__(self, kind: type[BaseException] | None, *error: object) -> None:
        """Shut down the processes."""
        self._open = False
        if self._starter != os.getpid():
            return
        if kind is not None and not issubclass(kind, Exception) and self._processes is not None:
            # Ctrl-C must not wait for another thread's run.
            self._processes.give_up()
        with self._turn():
            if self._processes is not None:
                self._processes.close(failed=kind is not None)

    def __repr__(self) -> str:
        where = f" on {', '.join(map(str, self._hosts))}" if self._hosts else ""
        return f"<Cluster of {self.n} processes{where}, {self.backend}>"

    def run(self, program: Callable[..., Any], n: int | None = None, **options: Any) -> Result:
        """Run a program; see :func:`dectool.run`.

        Args:
            program: Function that takes a :class:`dectool.Communicator`.
            n: Number of ranks; default: the size of ``topology``, otherwise all processes.
            options: Keyword arguments passed to :func:`dectool.run`.
        """
        with UsersTraceback():
            return run(program, n, backend=self, **options)

    def execute(
        self, program: Callable[..., Any], args: Sequence[Any], settings: Settings
    ) -> Outcome:
        """Run a program with checked settings, on behalf of :func:`dectool.run`.

        Raises:
            BackendError: The cluster is closed, or a process died.
            ArgumentError: There are fewer processes than ranks.
        """
        if settings.size > self.n:
            raise ArgumentError(
                f"n={settings.size}, but the cluster has {self.n} processes; "
                f"open Cluster(n={settings.size})"
            )
        if settings.env:
            raise ArgumentError(
                "env= cannot be applied to running processes; pass it to Cluster(env=...)"
            )
        with self._turn():
            if not self._open:
                raise BackendError(
                    "the cluster is closed; use it inside of: with dectool.Cluster(...) as cluster"
                )
            processes = self._ensure_started()
            try:
                return processes.run(program, args, settings)
            except BaseException as error:
                if not processes.alive and self._open:
                    error.add_note(
                        "the processes of the cluster were terminated; the next run starts new ones"
                    )
                raise

    @contextmanager
    def _turn(self) -> Iterator[None]:
        """Acquire exclusive use of the processes, waiting for other threads if necessary.

        Raises:
            BackendError: This thread holds them already, or another process started them.
        """
        if self._open and self._starter != os.getpid():
            raise BackendError(
                f"this cluster belongs to process {self._starter}, from which this process was "
                "forked; open a new Cluster here, or use threads instead of processes"
            )
        if self._user == threading.get_ident():
            raise BackendError(
                "this thread already has a run in progress on the cluster; wait for it to finish"
            )
        with self._free, set_attribute(self, "_user", threading.get_ident()):
            yield

    def _ensure_started(self) -> Processes:
        require("mpi4py", extra="mpi", purpose="backend 'mpi'")
        require("cloudpickle", extra="mpi", purpose="backend 'mpi'")
        from dectool.backends.mpi.job._processes import Processes
        from dectool.backends.mpi.job._variables import inside_job

        if inside_job():
            raise BackendError(
                "a Cluster launches its own processes, but this script already runs under "
                "mpiexec; use run(..., backend='mpi') to join the job"
            )
        if self._processes is not None and self._processes.alive and self._processes.outdated:
            self._processes.close()
        if self._processes is None or not self._processes.alive:
            self._processes = Processes(self.n, self._env, self._hosts, self._launcher)
        return self._processes
