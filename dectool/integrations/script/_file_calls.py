"""Decides when a script's calls on files are routed: in checks, studies and dry steps."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from dectool._training.replay import _file_routes
from dectool._training.replay._dry_files import DryFiles
from dectool._training.replay._file_routes import (
    _look_up as _look_up,
)  # stored pickles name it here
from dectool.communicator import _ambient, when_imported
from dectool.communicator.operations._restart_interface import Site, find_loop
from dectool.communicator.operations._survivors import RETURNS, Fallible
from dectool.errors import DataError
from dectool.integrations.script import _state, _workspace


def _has_wrapped() -> bool:
    return _state.rank is not None and find_loop(_state.rank.comm._operations) is not None


def _get_restart_time() -> float | None:
    training = None if _state.rank is None else _state.rank.comm._operations.training
    return None if training is None else training.restarted_at


def _expects_resume(site: Site) -> bool:
    """Return whether a site has a run to continue; the ranks decide only at their first step."""
    with suppress(OSError, DataError):  # which they then report
        if (record := site.directory.read_record()) and site.directory.find_newest():
            mode = site.options.resume
            return mode == "force" or (mode == "auto" and not record.finished)
    return False


def divert_all(options: _state.Options, *, shares_new: bool) -> _workspace.FileWatch:
    """Redirect this process's file changes to the run's overlay, until the process ends.

    A run of a check or a study must leave the user's files unchanged. Changes stay real in its own
    directory, and for devices, temporary files and the caches of libraries. With ``shares_new``, so
    do new paths until the first backward pass. The result follows the files that are used.
    """
    isolation = options.isolation
    assert isolation is not None
    _file_routes.install()  # before the audit hook
    watch = _workspace.FileWatch(isolation.directory, isolation.roots, isolation.started)
    _workspace.active = watch
    when_imported("torch", watch.checkpoints.watch_training)
    files = DryFiles(
        lambda: True,  # files are diverted while a rank is rejoining
        isolation.directory,
        (options.trial or isolation).directory,
        shares_new=shares_new,
        has_wrapped=_has_wrapped,
        before_write=watch.before_write,
        after_load=watch.checkpoints.note_load,
    )
    _file_routes.route_until_exit(files)
    return watch


def shares_new_files() -> bool:
    """Return whether this process is in the set-up of a study's run, whose new paths are real."""
    return _file_routes.active is not None and _file_routes.active.shares_new


@contextmanager
def protect_files(rank: _state.RankContext) -> Iterator[None]:
    """Keep a script in the block from changing files while its rank replays steps to catch up.

    Such dry steps would overwrite checkpoints and logs with meaningless values. In a run of a check
    or a study, all changes are diverted. A rank that can never be dry is left unpatched.
    """
    if rank.options.isolation is not None:
        watch = divert_all(rank.options, shares_new=rank.options.trial is None)
        yield
        watch.checkpoints.check_end(rank.comm.rank)
        return
    comm = rank.comm
    ops = rank.comm._operations
    # A real rank may become dry later: if the run lets ranks restart or join (RETURNS), or when it
    # resumes from the run's checkpoint. A simulated one is dry from its start or never.
    can_rejoin = isinstance(ops, Fallible) and not ops.hazards.isdisjoint(RETURNS)
    can_be_dry = can_rejoin or ops.site is not None
    if not can_be_dry or (rank.options.simulated and not comm.rejoining):
        yield
        return
    # A script may evaluate and save its untrained model before its first step.
    if ops.site is not None and ops.training is not None and _expects_resume(ops.site):
        ops.training.restarted_at = time.time()
    assert _ambient.script is not None
    # At each forward or backward pass, the file routing checks whether the dry steps have ended.
    _ambient.script.begin_pass = _file_routes.begin_pass
    # Both directories are removed even if this process is killed.
    directory = rank.directory or rank.elastic_worker.directory
    files = DryFiles(
        lambda: comm.rejoining,
        directory,
        has_wrapped=_has_wrapped,
        get_restart_time=_get_restart_time,
    )
    with _file_routes.routed(files):
        yield
