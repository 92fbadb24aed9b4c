"""One command of an elastic run: its store, its private directory and its launcher.

Invariant: no worker starts before the slots, the token and the settings are known to fit the run.
"""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from tempfile import TemporaryFile
from typing import Any

from dectool._io._run_directory import RunDirectory
from dectool._utils._processes import ONE_THREAD
from dectool.backends._jobs._exit_states import GRACE
from dectool.backends._jobs._forkserver import ForkServer, preload_libraries
from dectool.backends._jobs._output import forward_output
from dectool.backends._jobs._pickling import dumps, pack_job
from dectool.backends._jobs._workers import WorkerPool
from dectool.backends.elastic._checkpoint_site import find_run_directory
from dectool.backends.elastic._child import Assignment
from dectool.backends.elastic._completion import check_incomplete
from dectool.backends.elastic._errors import LeftBehindError, RunFinishedError, TransientError
from dectool.backends.elastic._events import logger
from dectool.backends.elastic._launcher import Launcher
from dectool.backends.elastic._options import (
    ElasticOptions,
    Location,
    check_port_count,
    create_private_directory,
    find_own_address,
    parse_join,
    place_store,
    read_token,
)
from dectool.backends.elastic._rendezvous import (
    agree_on_run,
)
from dectool.backends.elastic._store import (
    RUN,
    Keys,
    StoreUnreachableError,
    host_store,
    open_key_file,
)
from dectool.communicator import Outcome, Settings
from dectool.errors import ArgumentError, DataError


def run_site(
    program: Callable[..., Any],
    args: Sequence[Any],
    settings: Settings,
    options: ElasticOptions,
    server: ForkServer | None = None,
) -> Outcome:
    """Run a program on the slots of this site; the values of other ranks are ``None``.

    Raises:
        ArgumentError: The slots, the addresses or the token do not fit the run.
        RunFinishedError: The run is complete without this site; see :func:`check_incomplete`.
        BackendError: The site was refused, or none of its workers has finished.
        Exception: The program's exception on the lowest rank that failed.
    """
    # A site is one launcher with its workers, and its slots are the ranks that it runs.
    slots = options.slots or tuple(range(settings.size))
    _check_slots(slots, settings, options)
    # The observer stays in this process; workers send it their records.
    sent = program, args, settings._replace(observer=None)
    with ExitStack() as stack:
        if server is None:
            stack.callback((server := ForkServer(settings.env)).close)
        importer = WorkerPool("the import of your modules", preload_libraries(), server=server)
        job = pack_job(*sent, importer.find_changes(sent))
        # Checkpoints of format 1 are named after this hash of the program and its arguments.
        if options.command is not None:
            key = hashlib.sha256(dumps((program, args))).hexdigest()
            options = options._replace(command=options.command._replace(format1_key=key))
        # Ask a shared store first: a run that is already complete needs none of the setup below.
        if options.join:
            location = parse_join(options.join)
            keys, hosted = _open_store(location, settings, options)
            check_incomplete(keys, options.fingerprint)
        run_directory = find_run_directory(options)
        # "auto" means that neither --resume nor --restart was given, so the command is first
        # compared with the one that wrote the checkpoints.
        if options.command is not None and options.checkpoints.resume == "auto":
            changed = run_directory.list_changed_values(options.command)
            run_directory.check_command(options.command, settings.size, changed)
        directory = stack.enter_context(create_private_directory())
        # A run on one machine keeps its keys in a file, and needs no server.
        if not options.join:
            stack.callback(os.close, descriptor := open_key_file(directory))
            location = Location("directory", (), directory, descriptor=descriptor)
            keys, hosted = _open_store(location, settings, options)
        # `None` without an observer; true if workers must wait for its answer whether to stop.
        observes = None if settings.observer is None else settings.observer.live
        template = Assignment(
            rank=0,  # the launcher sets both ranks for each worker
            local_rank=0,
            options=options,
            location=keys.location,
            job=job,
            observes=observes,
            directory=directory,
            cwd=os.getcwd(),
            path=sys.path,
            env={**ONE_THREAD, **os.environ, **settings.env},
        )
        output = stack.enter_context(forward_output())
        # Each slot's worker records its progress in a file, which the launcher reads if it dies.
        progress_files = {
            rank: stack.enter_context(TemporaryFile(dir=directory)).fileno() for rank in slots
        }
        launcher = Launcher(progress_files, settings, template, server, keys, output)
        # Registered last, so that it runs first, before the rest is cleaned up.
        stack.callback(
            _report_checkpoint,
            run_directory,
            launcher,
            slots,
            settings.size,
            bool(options.fingerprint),
        )
        try:
            with launcher.supervise(finish=stack.close):
                outcome = launcher.run(hosts=hosted is not None and len(slots) < settings.size)
        except (LeftBehindError, RunFinishedError) as error:
            # Members tell their peers that they end before they know whether the run is complete.
            with suppress(StoreUnreachableError):
                check_incomplete(keys, options.fingerprint, GRACE if options.join else 0.0)
            if isinstance(error, RunFinishedError):
                raise LeftBehindError(
                    f"the members of the run at {keys.location} have ended before this site could "
                    "join, and have not recorded the run as complete; run the same command again"
                ) from None
            raise
        # A scheduler never repeats a command that has succeeded; a caller in Python has the values.
        # Only `dectool run` sets a fingerprint, the hash of its file and arguments.
        if options.fingerprint and launcher.is_interrupted:
            raise TransientError(
                "this site has ended before the run has finished, after SIGTERM or an exception on "
                "some rank; run the same command again to continue"
            )
        return outcome


def _report_checkpoint(
    directory: RunDirectory, launcher: Launcher, slots: Sequence[int], size: int, is_command: bool
) -> None:
    """Say what the site's workers have saved; remove the directory of a run that is not needed.

    ``size`` is the number of slots at all sites, and ``is_command`` whether the caller is ``dectool
    run``. The directory is removed only if it has no checkpoint.
    """
    with suppress(OSError, DataError):
        exists = directory.path.is_dir()
        stopped_at = launcher.stop_requested_at
        since = stopped_at or launcher.started_at
        # A caller in Python whose function does not train expects no checkpoint.
        # `was_stopped` selects the message for a run that a signal has ended.
        was_stopped = stopped_at is not None and (exists or is_command)
        failure = launcher.save_failure
        if text := directory.describe_ending(since, was_stopped=was_stopped, failure=failure):
            logger.warning("%s", text)
        # Only if this site has all slots, and no other process holds the lock of any.
        if exists and len(slots) == size and all(map(directory.lock, slots)):
            directory.remove_if_unused()
    directory.unlock()


def _open_store(
    location: Location, settings: Settings, options: ElasticOptions
) -> tuple[Keys, object]:
    """Return the keys of a run that this site fits, and the server if this process hosts it."""
    token = read_token(location)
    if token is not None:  # without one, nothing may listen for other machines
        location = place_store(location, options)
    hosted = host_store(location) if location.kind == "tcp" else None
    if hosted is not None:
        # Shows the mistake of a site that has copied the first one's address=.
        where = "" if location.interface is None else f", on {location.interface}"
        logger.info("this command hosts the store for %s%s", location, where)
    keys = Keys(location, token, options.collective_timeout, options.store_timeout)
    advice = "check the address, and start etcd first"
    if location.kind == "tcp":
        advice = (
            "check the address, and start the command on that host first, with "
            f"address={location.servers[0][0]} if it is behind NAT"
        )
    try:
        # A short first attempt, only to warn before the long wait in `agree_on_run`.
        keys.get(RUN, 2.0)
    except StoreUnreachableError as error:
        logger.warning("%s; trying for %g s", error, options.store_timeout)
    try:
        agree_on_run(keys, settings, encrypt=options.encrypt)
    except StoreUnreachableError as error:
        raise StoreUnreachableError(f"{error}; {advice}") from None
    if token is not None:
        find_own_address(location, options)  # one error here, instead of one from each worker
    return keys, hosted


def _check_slots(slots: Sequence[int], settings: Settings, options: ElasticOptions) -> None:
    """Raise an ``ArgumentError`` if this site's slots do not fit the run or its options."""
    if max(slots) >= settings.size:
        raise ArgumentError(
            f"slots has {max(slots)}, but n={settings.size}; pass as n the number of ranks at all "
            f"sites together, and slots from 0 to n - 1"
        )
    if len(slots) < settings.size and options.join is None:
        raise ArgumentError(
            f"slots has only {len(slots)} of {settings.size} ranks; pass join='HOST:PORT' of the "
            "first site, where the others find this one"
        )
    if len(slots) < settings.size and settings.observer is not None:
        raise ArgumentError("solve measures all ranks in this process; omit slots")
    check_port_count(options.ports, len(slots))
