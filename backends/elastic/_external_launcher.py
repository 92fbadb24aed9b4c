"""A worker whose process torchrun, srun or another launcher has started: ``dectool.init``.

Invariant: a worker that is left out restarts with ``exec``, under the same process id, so its
launcher sees no failure.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
import traceback
from contextlib import suppress
from typing import NamedTuple, NoReturn, final

from dectool.backends._interfaces import LOOPBACK
from dectool.backends._jobs._exit_states import GRACE
from dectool.backends.devices._selection import read_local_rank
from dectool.backends.elastic._departure import RECOVERED, SignalLog
from dectool.backends.elastic._events import EventLog, LogEntry, logger
from dectool.backends.elastic._options import (
    ElasticOptions,
    Location,
    check_addresses,
    check_port_count,
    confine_store,
    create_private_directory,
    parse_join,
    place_store,
    read_token,
)
from dectool.backends.elastic._rendezvous import await_endings, serve_remaining
from dectool.backends.elastic._store import host_store, name_attempt
from dectool.backends.elastic._worker import Worker, WorkerProcess
from dectool.communicator import Communicator, Settings, _stop
from dectool.errors import ArgumentError, BackendError

_RESTARTS = "DECTOOL_RESTARTS"
"""Number of times in a row that this process has replaced itself without rejoining."""

_RUN = "DECTOOL_RUN"
"""For the process that replaces this one: a :class:`_RestartState`, as JSON."""

_SLURM = {
    "RANK": "SLURM_PROCID",
    "WORLD_SIZE": "SLURM_STEP_NUM_TASKS",
    "LOCAL_RANK": "SLURM_LOCALID",
    "GROUP_RANK": "SLURM_NODEID",
    "GROUP_WORLD_SIZE": "SLURM_STEP_NUM_NODES",
}


class _RestartState(NamedTuple):
    """The name and the first key of the run, and the recent exceptions in this slot."""

    name: str
    run: str
    exceptions: int = 0


@final
class LaunchedWorker(WorkerProcess):
    """Makes this process a worker of the job that its environment describes.

    Raises:
        BackendError: The environment is incomplete, or the worker is refused.
    """

    def __init__(self, options: ElasticOptions, settings: Settings) -> None:
        """Find or host the store, and block until this process is a worker of the run."""
        if options.slots is not None:
            raise ArgumentError("slots has no effect in init(), where the launcher sets the rank")
        env = os.environ
        self._options = options
        self._cwd = os.getcwd()
        # With the directory, this lets `end` start the command again as it was first started.
        self._env = dict(env)
        self._began = time.monotonic()
        self._signals = SignalLog()
        # What the process that `exec` has replaced passed on: the run's name and first key, and its
        # count of exceptions. The name is empty at the first start.
        self._restart_state = (
            _RestartState(*json.loads(env.pop(_RUN))) if _RUN in env else _RestartState("", "")
        )
        # --resume and --restart apply to the first start only, not to restarts after a failure.
        if self._restart_state.name or int(env.get("TORCHELASTIC_RESTART_COUNT") or 0):
            options = options.without_answer()
        self._store = None  # the store's server, if this process hosts it
        self._started_at = time.time()
        _translate_slurm()
        rank, size = _read_rank()
        check_port_count(options.ports, int(env.get("LOCAL_WORLD_SIZE") or 1))
        self._temporary = create_private_directory()
        self._directory = self._temporary.name
        self._event_log = EventLog(size)
        self._worker = None
        try:
            one_host = _has_one_host(size)
            location = self._locate_store(size, one_host=one_host)
            token = read_token(location, one_host=one_host)
            # torchrun's agent may already serve a store at MASTER_ADDR; otherwise rank 0 does.
            is_hosted = not options.join and env.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
            # The token is the run's shared secret. Without one, the run stays on this machine, and
            # its addresses do not matter. The interface of the agent's store is not this process's
            # to choose.
            if token is not None and is_hosted:
                check_addresses(options)
            elif token is not None:
                location = place_store(location, options)
            if rank == 0 and location.kind == "tcp" and not is_hosted:
                self._store = host_store(location, "bind=" if options.join else "MASTER_ADDR=")
            # A process that has replaced itself returns to the same run, whereas each attempt of
            # torchrun is a new one.
            if self._restart_state.name and location.kind != "directory":
                location = location._replace(name=self._restart_state.name)
                if self._store is None:  # else the store is as new as this process
                    location = location._replace(run=self._restart_state.run.encode() or None)
            elif size > 1 and "TORCHELASTIC_RESTART_COUNT" in env:
                location = self._name_attempt(location, rank, size, settings.timeout)
            self._restart_state = self._restart_state._replace(name=location.name)
            self._rank = rank
            local_rank = int(env["LOCAL_RANK"])
            settings = settings._replace(size=size)
            self.inputs.watch()
            self._worker = Worker(
                rank, local_rank, options, settings, location, token, self._directory, self
            )
            # Keep the value of the run's first key, by which a restarted process detects a store
            # that has lost the run.
            run = self._worker.keys.location.run or b""
            self._restart_state = self._restart_state._replace(run=run.decode())
        except BaseException:
            self.close()
            raise
        self.comm: Communicator = self._worker.comm
        # torchrun kills the ranks after its deadline; without it, nothing would end a hung one.
        _stop.install_handlers(interrupts="TORCHELASTIC_RESTART_COUNT" in env)

    def _locate_store(self, size: int, *, one_host: bool) -> Location:
        """Return the store that ``join`` names, or else that of the launcher's variables."""
        env = os.environ
        if self._options.join:
            location = parse_join(self._options.join)
            if one_host and location.kind == "tcp":
                location = confine_store(location)
        elif size == 1:
            return Location("directory", (), self._directory)
        elif absent := [name for name in ("MASTER_ADDR", "MASTER_PORT") if not env.get(name)]:
            raise BackendError(
                f"this process is one of {size}, but cannot find the others without "
                f"{' and '.join(absent)}; set that, or pass backend=dectool.Elastic(join=...)"
            )
        else:
            # If rank 0 hosts the store and all ranks are on this machine, loopback suffices.
            is_local_store = one_host and env.get("TORCHELASTIC_USE_AGENT_STORE") != "True"
            host = LOOPBACK if is_local_store else env["MASTER_ADDR"]
            name = env.get("TORCHELASTIC_RUN_ID", "run")
            location = Location("tcp", ((host, int(env["MASTER_PORT"])),), name)
        return location

    def _name_attempt(self, location: Location, rank: int, size: int, timeout: float) -> Location:
        """Return the location with a run name that is unique to this attempt of torchrun.

        torchrun restarts all workers after a failure, but the store keeps the keys of the earlier
        attempt. So the workers meet at ``MASTER_ADDR`` and agree on a new suffix for the name.
        """
        env = os.environ
        has_store = env.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
        if not (has_store or self._options.join):
            return location  # the store of rank 0 is as new as the workers
        host = LOOPBACK if _has_one_host(size) and not has_store else env["MASTER_ADDR"]
        master = Location("tcp", ((host, int(env["MASTER_PORT"])),), "")
        if rank == 0 and not has_store:
            self._meeting = host_store(master, "MASTER_ADDR=")  # it ends with its last reference
        return location._replace(
            name=f"{location.name}-{name_attempt(master, rank, size, timeout)}"
        )

    def _is_first(self) -> bool:
        """Return whether this is the lowest member, which logs for all."""
        if self._worker is None:
            return self._rank == 0
        # A peer has a ticket once it is a member; `others` leaves out those that are lost.
        return not any(
            peer.ticket and peer.rank < self._rank for peer in self._worker.mailbox.others
        )

    def report(self, event: LogEntry) -> None:
        """Log an event."""
        if event.rank == self._rank and event.kind == "rejoin":
            self._env.pop(_RESTARTS, None)
        self._event_log.add(event, logs=self._is_first())

    def report_stall(self, start: float, end: float) -> None:
        """Record a wait that a failure has caused."""
        self._event_log.add_stall(start, end)

    def was_terminated(self) -> bool:
        """Return whether the process has received SIGTERM."""
        return self._signals.read()

    def end(self, *, restarts: bool) -> NoReturn:
        """End the process, or with ``restarts`` replace it by a new start of its command.

        ``exec`` keeps the process id; if the process exited, torchrun would restart all ranks.
        After ``max_restarts`` starts in a row without a rejoin, it exits with status 1.
        """
        self.close()
        attempts = int(self._env.get(_RESTARTS, "0"))
        if restarts and attempts < self._options.max_restarts:
            logger.warning("rank %d starts again", self._rank)
            os.chdir(self._cwd)
            # Back off in a shell after `exec`, which closes the sockets, so that peers notice the
            # loss at once.
            shell_args = [
                "-c",
                f'sleep {min(2**attempts // 2, 30)}; exec "$@"',
                "sh",
                sys.executable,
            ]
            env = {**self._env, _RESTARTS: str(attempts + 1), _RUN: json.dumps(self._restart_state)}
            _kill_children()
            os.execve("/bin/sh", ["sh", *shell_args, *sys.orig_argv[1:]], env)
        _kill_children()
        os._exit(int(restarts))

    def finish(self, error: BaseException | None) -> None:
        """End this worker's part in the run, after the script's uncaught exception if any.

        A worker that was stopped by a signal or has returned ends with the other members, and one
        that has raised may be restarted. If this process hosts the store, it stays for the workers
        that still need it. The lowest rank of the site then reports the checkpoint.
        """
        # A worker that has not joined the run has no members to wait for, and only cleans up.
        worker = self._worker
        logs_for_all = self._is_first()
        end = time.time()
        try:
            if worker is not None and _stop.is_unwinding():
                worker.stop()
                if self._store is not None:
                    await_endings(worker.keys, self.comm.size, GRACE)
            elif worker is not None and worker.mailbox.me.has_joined:
                if error is not None:
                    self._recover(worker, error)
                    return
                worker.finish()
                size = self.comm.size
                patience = self._options.collective_timeout
                # The others go on without this worker, so there is no final report yet.
                if worker.departure.has_left:
                    self._keep_store(worker)
                    return
                # The lowest member logs the outages. The zeros stand for messages and bytes, which
                # are not summed here.
                if logs_for_all and (report := self._event_log.summarize(end, 0, 0)).outages:
                    logger.warning("%s", report)
                if self._store is not None:
                    await_endings(worker.keys, size, patience)
        except BackendError:
            traceback.print_exc()
            if worker is not None:
                worker.close_training(finished=False)
            self.close()
            os._exit(1)  # an exception in an exit handler does not change the status
        finally:
            self.close()
            if worker is not None and self._rank == min(worker.site.ranks):
                self._report_checkpoint(worker)

    def _report_checkpoint(self, worker: Worker) -> None:
        was_stopped = worker.site.has_stopped
        directory = worker.site.directory
        with suppress(OSError):
            if text := directory.describe_ending(self._started_at, was_stopped=was_stopped):
                logger.warning("%s", text)

    def _recover(self, worker: Worker, error: BaseException) -> None:
        """Start again after an exception, if the other members go on.

        It returns without a restart if this process hosts the store, if the run is complete, cannot
        go on or had completed no step, or if all other members have raised too. It also does after
        SIGTERM, ``KeyboardInterrupt``, ``SystemExit``, or ``max_restarts`` recent exceptions.
        """
        remaining = worker.abandon(error)
        worker.close_training(finished=False)
        # `KeyboardInterrupt` and `SystemExit` are no `Exception`, and ask for an end.
        if remaining is None or not remaining.has_begun or not isinstance(error, Exception):
            return
        # The others may be about to raise the same exception, which a restart would only repeat.
        deadline = time.monotonic() + GRACE
        while not (has_failed := remaining.has_failed(worker.keys)) and time.monotonic() < deadline:
            time.sleep(0.1)
        # A process that has run for long enough starts with a clean count.
        earlier_exceptions = (
            0 if time.monotonic() > self._began + RECOVERED else self._restart_state.exceptions
        )
        # There is no restart either once the store has the key "finished", which marks a complete
        # run; the 0.0 below asks for it without retries.
        if has_failed or self.was_terminated():
            return
        if self._store is not None:  # a new start would empty it
            self._keep_store(worker)
        elif earlier_exceptions < self._options.max_restarts and not worker.keys.get(
            "finished", 0.0
        ):
            self._restart_state = self._restart_state._replace(exceptions=earlier_exceptions + 1)
            sys.stdout.flush()  # `exec` drops Python's buffers
            self.end(restarts=True)

    def _keep_store(self, worker: Worker) -> None:
        """If this process hosts the store, serve it until the other workers have ended."""
        if self._store is not None and not self.was_terminated():
            patience = self._options.collective_timeout
            serve_remaining(worker.keys, self.comm.size, patience, threading.Event())

    def close(self) -> None:
        """Remove the worker's directory."""
        self._temporary.cleanup()


def _kill_children() -> None:
    """End the workers of a ``DataLoader``, which would keep the memory of this process."""
    if threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # PyTorch's handler would raise
    for child in multiprocessing.active_children():
        child.kill()


def _has_one_host(size: int) -> bool:
    """Return whether the launcher's variables say that all ranks are on this machine."""
    env = os.environ
    return env.get("LOCAL_WORLD_SIZE") == str(size) or env.get("GROUP_WORLD_SIZE") == "1"


def _read_rank() -> tuple[int, int]:
    """Return rank and size from the launcher's variables, and set torchrun's to the same."""
    env = os.environ
    rank = env.get("RANK") or env.get("OMPI_COMM_WORLD_RANK") or env.get("PMI_RANK") or "0"
    size = env.get("WORLD_SIZE") or env.get("OMPI_COMM_WORLD_SIZE") or env.get("PMI_SIZE") or "1"
    if not (f"{rank}{size}".isdecimal() and int(rank) < int(size)):
        raise BackendError(f"RANK={rank} must be an integer from 0 to below WORLD_SIZE={size}")
    env.update(RANK=rank, WORLD_SIZE=size)
    env.setdefault("LOCAL_RANK", str(read_local_rank() or 0))  # which selects the GPU
    return int(rank), int(size)


def _translate_slurm() -> None:
    """Set torchrun's variables from those of a step of srun, unless torchrun runs within it."""
    env = os.environ
    if "RANK" in env or not all(name in env for name in _SLURM.values()):
        return
    env.update({name: env[slurm_name] for name, slurm_name in _SLURM.items()})
    # All tasks derive the same port, which differs between nearby jobs and their steps.
    step = 16 * int(env.get("SLURM_JOB_ID", "0")) + int(env.get("SLURM_STEP_ID", "0"))
    env.setdefault("MASTER_PORT", str(20000 + step % 10000))  # below the ephemeral ports
    if env["GROUP_WORLD_SIZE"] == "1":
        env.setdefault("MASTER_ADDR", "127.0.0.1")
    elif "MASTER_ADDR" not in env and shutil.which("scontrol"):
        command = ["scontrol", "show", "hostnames", env["SLURM_STEP_NODELIST"]]
        env["MASTER_ADDR"] = subprocess.check_output(command, text=True).split()[0]
