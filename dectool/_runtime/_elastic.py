""":class:`Elastic`, the options of the elastic backend."""

from __future__ import annotations

import copy
import os
import re
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Literal, Self, final

from dectool._io._paths import expand_home
from dectool._io._run_directory import Command
from dectool._runtime._arguments import check_timeout
from dectool._runtime._command import describe_call
from dectool._runtime._pool import BaseCluster
from dectool._utils._checks import check_flag, check_float, check_int
from dectool._utils._optional import require
from dectool._utils._system import count_physical_bytes, require_posix
from dectool.backends.elastic._options import ElasticOptions, check_port_count, parse_join
from dectool.communicator import Outcome, Settings
from dectool.communicator.operations._restart_interface import CheckpointOptions
from dectool.errors import ArgumentError, ArgumentTypeError

if TYPE_CHECKING:
    from dectool.backends._jobs._forkserver import ForkServer

_MOST_STREAMS = 64


@final
class Elastic(BaseCluster):
    """The elastic backend with options; pass it as ``backend=``. ``"elastic"`` is ``Elastic()``.

    Workers are real processes that need no MPI. With ``missing="self"``, one that is killed,
    freezes, raises or is cut off is left out, restarted, and rejoins. Other hosts need the same
    secret in the environment variable ``DECTOOL_TOKEN``. See :doc:`/fault_tolerance` and
    :doc:`/clouds`.

    As a context manager, it keeps the libraries loaded for the workers of later runs.

    Args:
        join: Where sites meet: "HOST:PORT" of the first, or "etcd://HOST:PORT/NAME" ("etcds://"
            for TLS). Default: this machine only, or in :func:`init` the launcher's ``MASTER_ADDR``
            and ``MASTER_PORT``. The first command on HOST starts the store, and keeps it while any
            rank runs. A site is on HOST if that is one of its addresses, or its ``address``.
        slots: The ranks that this site starts, such as ``range(8, 16)``; default: all.
        address: Name or address at which others reach this machine, such as its public address;
            default: that of the interface on which it listens.
        bind: Address of the interface to listen on, or "0.0.0.0" for all. Default: ``address`` if
            it belongs to this machine, else the interface with the route to ``join``.
        ports: The TCP ports that workers may listen on, such as ``range(29401, 29421)`` or
            "29401-29420". Each worker takes two that are free. Default: any.
        encrypt: Whether large arrays travel between hosts with TLS. Turn it off only inside a VPN;
            connections are authenticated either way.
        streams: Number of TCP streams to each peer for large arrays, from 1 to 64; default: 1, or
            4 to distant or slow peers.
        gossip_timeout: Silence [s] after which a neighbor's term is left out of an average.
        collective_timeout: Silence [s] after which a worker is left out of the run. Neither timeout
            limits the duration of a transfer or a step.
        progress_timeout: Time [s] after which a worker ends itself if its program has not
            communicated while another waits for it; default: half of the run's ``timeout``.
        store_timeout: Time [s] for which a worker waits for the store when it needs it.
        shutdown_timeout: Time [s] that workers get to save and end, as after SIGTERM.
        max_restarts: Number of times in a row that a worker is restarted without rejoining, or
            after exceptions that are less than ten minutes apart. The delay before a restart
            doubles from 0.25 s to 30 s.
        queue_bytes: Limit of the messages in flight to each peer, and of those that have arrived
            before they are received; default: a quarter of the machine's memory.
        checkpoint_dir: Where each site keeps a directory for each run.
        name: The name of that directory; default: one from the program and its arguments. The name
            of a live run is refused; an unnamed second run instead warns, and keeps no checkpoints.
        checkpoint_every: Time [s] between checkpoints. One is also written when a site stops early.
        resume: Whether a run continues from its checkpoint. With ``True``, another script, input
            file, variable, number of workers or learning rate raises an error, and a finished run
            is followed by a new one; ``"force"`` continues in both cases. ``False`` sets the
            checkpoint aside.

    Raises:
        ArgumentError: An argument is invalid.

    Notes:
        **Connections**

        - Each machine needs its own ``address``. Machines that share a public address need etcd and
          separate ``ports``. Choose ports outside the range for outgoing connections, which is
          32768-60999 on Linux. NAT that changes port numbers does not work.
        - With ``min_workers``, training begins without the missing sites after six collective
          timeouts.
        - A connection that is reset is opened again, and repeats what was lost. A port that refuses
          connections counts as a dead rank, even if a firewall is the cause.
        - Arrays of 128 KiB or more use the TCP streams. A link must carry 32 KiB per peer within
          ``gossip_timeout``. TLS needs the GIL for every 16 KiB, so pure Python code slows it down.
        - A rank needs five file descriptors per peer and four per stream, and raises its soft limit
          to 10,240. Messages for a frozen peer queue up until it counts as lost.
        - Collectives use a GPU transport only in a group on one machine that cannot lose a rank: a
          node under ``PerNode``, a sharded worker, or any group with ``missing="error"``.
        - The keys of a dict in a message must be numbers, strings or tuples of them.

        **Ending**

        - A rank whose program ends alone leaves, and is not restarted. Under strategies that use
          only windows, it serves the others until they finish.
        - An exception fails the run if every member raises, if none has completed a step, or after
          the last step. If the mean gradient is not finite, all ranks skip the step, and raise an
          exception after ten such steps in a row.
        - A run has finished when its members end together. It is unfinished if they were stopped,
          or if one ended after an exception or SIGTERM and the others took no further step. It is
          also unfinished if a script ends without rank 0; the lowest survivor then writes
          ``rank-N.pt``, with the keys "model", "optimizer" and "step".
        - The store is needed when a collective loses a member, or gossip loses half of them. One
          that returns without the run's keys counts as lost.
        - A site that starts after its run in etcd has finished exits with 0 if some site took part
          with the same command, and else with an error. So each new job needs a new name in
          ``join``.

        **Checkpoints**

        - The interval's checkpoint is copied to host memory, and written in the background. After a
          signal, the step and the save must fit into ``shutdown_timeout``, or the previous
          checkpoint stays. Nothing is saved inside a step or ``join()``, or with PyTorch's own DDP.
        - A resumed run is bitwise identical, except that strategies on windows lose their messages
          in flight, and the last update of registered objects and buffers may be repeated after an
          exception. The last saved iteration is repeated dry, so logs may lack its rows.
        - A script's own checkpoint is used instead if it is at least as new and includes the
          optimizer. Resuming an epoch from one without the optimizer is an error.
        - The two newest checkpoints are kept. A finished run is moved to ``NAME.ID`` when its
          command runs again, and its last checkpoint is never deleted.
        - If a rank's file is missing or damaged, the run continues as with another number of
          workers. If no file of a step is intact, it uses the step before. A checkpoint that it
          passes over is kept as ``unused-step-...``.
        - If only absent sites hold the checkpoint, the run waits for them. A late site with a later
          step joins the others at their step, unless they have begun anew; it then needs
          ``resume=False``.
        - A rank that restarts with edited code or edited input files does not rejoin.

    Example:
        >>> import dectool
        >>> site = dectool.Elastic(join="a:29400", slots=range(8, 16))
        >>> dectool.run(train, n=16, backend=site, missing="self")  # doctest: +SKIP
    """

    backend = "elastic"

    def __init__(
        self,
        join: str | None = None,
        slots: Iterable[int] | None = None,
        *,
        address: str | None = None,
        bind: str | None = None,
        ports: Iterable[int] | str | None = None,
        encrypt: bool = True,
        streams: int | None = None,
        gossip_timeout: float = 2.0,
        collective_timeout: float = 10.0,
        progress_timeout: float | None = None,
        store_timeout: float = 120.0,
        shutdown_timeout: float = 30.0,
        max_restarts: int = 10,
        queue_bytes: int | None = None,
        checkpoint_dir: str | os.PathLike[str] = "dectool-checkpoint",
        checkpoint_every: float = 600.0,
        resume: bool | Literal["force"] = True,
        name: str | None = None,
    ) -> None:
        require_posix("backend='elastic'")
        for option, text in (("join", join), ("address", address), ("bind", bind), ("name", name)):
            if not isinstance(text, str | None):
                raise ArgumentTypeError(f"{option}={text!r} must be a string")
        if name is not None and (not name.strip(".") or "/" in name or not name.isprintable()):
            raise ArgumentError(
                f"name={name!r} must be the name of one directory, such as 'baseline'; "
                "checkpoint_dir= says where that is"
            )
        if resume != "force":
            check_flag("resume", resume)
        check_flag("encrypt", encrypt)
        if streams is not None and (streams := check_int("streams", streams, 1)) > _MOST_STREAMS:
            raise ArgumentError(f"streams={streams} must be from 1 to {_MOST_STREAMS}")
        if join is not None:
            parse_join(join)
        if progress_timeout is not None:
            progress_timeout = check_timeout("progress_timeout", progress_timeout)
        if queue_bytes is None:
            queue_bytes = count_physical_bytes() // 4
        collective_timeout = _check_silence("collective_timeout", collective_timeout)
        self._server: ForkServer | None = None
        self._keeps_server = False
        self._owner: Elastic | None = (
            None  # the backend that this is a copy of, which has the server
        )
        self._options = ElasticOptions(
            join,
            None if slots is None else _check_slots(slots),
            address,
            min(_check_silence("gossip_timeout", gossip_timeout), collective_timeout),
            collective_timeout,
            progress_timeout,
            check_timeout("store_timeout", store_timeout),
            check_int("max_restarts", max_restarts, 0),
            check_int("queue_bytes", queue_bytes, 1),
            CheckpointOptions(
                os.path.abspath(expand_home(checkpoint_dir)),
                name,
                check_timeout("checkpoint_every", checkpoint_every),
                "force" if resume == "force" else "auto" if resume else "never",
            ),
            check_timeout("shutdown_timeout", shutdown_timeout),
            bind=bind,
            ports=None if ports is None else _check_ports(ports),
            encrypt=encrypt,
            streams=streams,
        )
        check_port_count(self._options.ports, len(self._options.slots or [0]))

    def __repr__(self) -> str:
        return f"Elastic(join={self._options.join!r}, slots={self._options.slots!r})"

    def __enter__(self) -> Self:
        """Keep the process that forks the workers from one run to the next."""
        self._keeps_server = True
        return self

    def __exit__(self, *error: object) -> None:
        """End that process."""
        server, self._server, self._keeps_server = self._server, None, False
        if server is not None:
            server.close()

    def execute(
        self, program: Callable[..., Any], args: Sequence[Any], settings: Settings
    ) -> Outcome:
        """Run a program with checked settings, on behalf of :func:`dectool.run`."""
        require("zmq", extra="elastic", purpose="backend 'elastic'")
        from dectool.backends.elastic._site import run_site

        command = self._options.command or describe_call(program, args, settings.seed)
        if (graph := settings.schedule or settings.topology) is not None:
            command = command._replace(settings={**command.settings, "topology": graph.name})
        options = self._options._replace(command=command)
        return run_site(
            program, args, settings, options, (self._owner or self)._find_server(settings)
        )

    def _find_server(self, settings: Settings) -> ForkServer | None:
        """Return the process that forks the workers, if it is kept between runs."""
        from dectool.backends._jobs._forkserver import ForkServer

        if self._server is not None and not self._server.fits(settings.env):
            self._server.close()
            self._server = None
        if self._keeps_server and self._server is None:
            self._server = ForkServer(settings.env)
        return self._server

    def _with_command(self, command: Command) -> Elastic:
        """Return a backend for one run, whose command is known better than from its function."""
        if self._options.command is not None:
            return self
        other = copy.copy(self)
        other._options = self._options._replace(command=command)
        other._owner = self
        return other


def run_elastic(program: Callable[..., Any], args: Sequence[Any], settings: Settings) -> Outcome:
    """Run a program on ``backend="elastic"``."""
    return Elastic().execute(program, args, settings)


def _check_slots(slots: Any) -> tuple[int, ...]:
    if isinstance(slots, str) or not isinstance(slots, Iterable):
        raise ArgumentTypeError(
            f"slots={slots!r} must be a sequence of ranks, such as range(8, 16)"
        )
    ranks = [check_int("slots", rank, 0) for rank in slots]
    if not ranks or len(set(ranks)) < len(ranks):
        raise ArgumentError(f"slots={ranks} must list at least one rank, and each only once")
    return tuple(sorted(ranks))


def _check_ports(ports: Any) -> tuple[int, ...]:
    fix = "ports from 1 to 65535, such as '29401-29420' or range(29401, 29421)"
    given = ports
    if isinstance(ports, str):
        found = re.fullmatch(r"\s*(\d{1,5})\s*(?:-\s*(\d{1,5})\s*)?", ports)
        ports = range(int(found[1]), int(found[2] or found[1]) + 1) if found else ()
    elif not isinstance(ports, Iterable):
        raise ArgumentTypeError(f"ports={given!r} must list {fix}")
    numbers = sorted({check_int("ports", port, 0) for port in ports})
    if not numbers or numbers[0] < 1 or numbers[-1] > 65535:
        raise ArgumentError(f"ports={given!r} must list {fix}")
    return tuple(numbers)


def _check_silence(name: str, value: Any) -> float:
    return check_float(name, value, least=0.05, most=86400, unit="seconds")
