"""Decides which run the directories of all sites hold, and makes each of them hold that one.

Invariant: a checkpoint that is found and not used is kept, and the log says so. No directory is
changed before every site has accepted the decision.
"""

from __future__ import annotations

import hashlib
import os
import secrets
import shutil
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, final

from dectool._display._tracebacks import LIBRARIES
from dectool._io._atomic import suppress_refusal
from dectool._io._run_directory import RESTART, RESUME, ResumeError, RunRecord
from dectool._utils._text import listing
from dectool.communicator.operations._restart_interface import Site
from dectool.optim._checkpoint._collectives import LiveRanks
from dectool.optim._recovery._run_state import logger

_MOST_REPLACED = 20
"""Number of earlier runs of a name whose leftovers are recognized."""


class RunSession(NamedTuple):
    """A run, from one start of all its workers to their end.

    Attributes:
        run, replaces: :attr:`RunRecord.id` and :attr:`RunRecord.replaces`.
        token: Random; it keeps the checkpoints of this session apart from those of others.
        first_step: The step from which it has continued.
    """

    run: str
    replaces: Sequence[str]
    token: str
    first_step: int = 0


class Founding(NamedTuple):
    """What the ranks that start together have agreed on.

    Attributes:
        session: Their session; ``None`` if it can keep no checkpoints.
        mode: The :attr:`CheckpointOptions.resume` of the run, which any site may have set.
        has_files: Whether any directory has had a checkpoint.
        loaded_steps: For each rank, the step of the checkpoint that its program has loaded.
        announced: A result of :meth:`Site.find_announced`.
    """

    session: RunSession | None
    mode: str
    has_files: bool
    loaded_steps: Sequence[int]
    announced: Sequence[Any] | None


class _Survey(NamedTuple):
    """What a rank finds; ``run`` is empty without a record, and only the first asks the store."""

    run: str
    replaces: Sequence[str]
    has_finished: bool
    step: int
    resume: str
    is_locked_out: bool
    proposal: str
    has_files: bool
    loaded_step: int
    announced: Sequence[Any] | None


@final
class RunIdentity:
    """One rank's part in that decision.

    Args:
        site: Its site.
        rank: The rank in the whole run.
        size: The number of ranks.
        seed: The run's seed.

    Attributes:
        record: That of the run, once it is decided and unless it keeps no checkpoints.
        mode: :attr:`Founding.mode`.
    """

    def __init__(self, site: Site, rank: int, size: int, seed: int) -> None:
        """Prepare a rank's part in deciding whether to continue a saved run or begin a new one.

        A site is a group of ranks that were started together, and share a checkpoint directory.
        """
        self._site = site
        self._directory = site.directory
        self._rank = rank
        self._size = size
        self._seed = seed  # part of the file name of a checkpoint of format 1
        self._logs = False  # whether this rank prints its site's warnings
        self.record: RunRecord | None = None  # the run's description, once that is decided
        self._is_recorded = False  # whether this rank has written it to the directory
        self.mode: str = site.options.resume  # whether to resume: "auto", "force" or "never"

    def warn(self, text: str, *values: object) -> None:
        """Log a warning on one rank per site: the lowest of those that are present."""
        if self._logs:
            logger.warning(text, *values)

    # -- ranks that start together ---------------------------------------------------------------

    def found(self, group: LiveRanks, loaded_step: int) -> Founding:
        """Agree on which run to continue, or begin a new one; collective and repeatable.

        Each rank locks and surveys its site's directory, all choose from the same surveys, and then
        each makes its directory hold the chosen run. The result has no session if another live run
        has locked a directory.

        Args:
            group: These ranks.
            loaded_step: The step of the checkpoint that the program has loaded itself.

        Raises:
            ResumeError: The user must say whether to continue, or the run is live already.
        """
        # A site is the ranks that were started together and share a directory.
        # One rank per site logs: the lowest that is present.
        self._logs = self._rank == min({*self._site.ranks, self._rank} & {*group.ranks})
        answers = group.run(lambda: self._survey(loaded_step, is_first=not group.comm.rank))
        surveys = [_Survey(*fields) for fields in answers.values()]
        modes = {survey.resume for survey in surveys}
        # If sites differ, an explicit restart wins over a forced resume, and that over the default.
        self.mode = next(mode for mode in ("never", "force", "auto") if mode in modes)
        has_files = any(survey.has_files for survey in surveys)
        session = None
        if any(survey.is_locked_out for survey in surveys):
            self._yield_to_live_run()
        else:
            session = self._choose(surveys)
            if has_files:
                self._take_directory(group, session)
            else:
                self._mention_others()
            self._write_record(session, is_new=not self._find_step())
        loaded_steps = [survey.loaded_step for survey in surveys]
        # Only the first rank has asked the store for the latest announced checkpoint.
        return Founding(session, self.mode, has_files, loaded_steps, surveys[0].announced)

    def _take_directory(self, group: LiveRanks, session: RunSession) -> None:
        """Make this site's directory hold the run of ``session``; collective.

        If it holds that run already, the command must match the recorded one. The checkpoints of
        another run are moved aside, but only after every site has passed the check.
        """
        record = self._directory.read_record()
        paths = self._list_checkpoints()
        step = self._find_step()
        # Checkpoints without a record are taken for this run's, unless the user restarts.
        is_same = self.mode != "never" if record is None else record.id == session.run
        group.run(lambda: self._check_command(record) if is_same else None)
        group.run(lambda: self._set_aside(record, paths, step) if paths and not is_same else None)

    def _survey(self, loaded_step: int, *, is_first: bool) -> _Survey:
        """Lock the directory, and return what it holds.

        ``loaded_step`` is passed on to the other ranks. Only the rank that ``is_first`` asks the
        store for the latest checkpoint that any site has announced.
        """
        is_locked_out = False
        try:
            is_locked_out = not self._directory.lock(self._rank)
        except OSError as error:
            self.warn("this site cannot keep checkpoints: %s; pass another checkpoint_dir", error)
        else:
            if not is_locked_out:
                self._import_format1()
        # The record identifies the directory's run; an empty id means that there is none.
        record = self._directory.read_record() or RunRecord("", (), 0, {}, {})
        return _Survey(
            run=record.id,
            replaces=record.replaces,
            has_finished=record.finished,
            step=self._find_step(),
            resume=self._site.options.resume,
            is_locked_out=is_locked_out,
            # Random digits from which a new run and its session get their names.
            proposal=secrets.token_hex(8),
            has_files=bool(self._list_checkpoints()),
            loaded_step=loaded_step,
            announced=self._site.find_announced() if is_first else None,
        )

    def _list_checkpoints(self) -> list[Path]:
        directory = self._directory
        paths = [s.path for s in directory.list_steps() if s.manifest is not None or s.is_damaged]
        return paths + [path for _, path in directory.list_format1_files(beside=False)]

    def _find_step(self) -> int:
        """Return the latest step of which this site has a checkpoint, in any format; 0 if none."""
        directory = self._directory
        steps = [saved.step for saved in directory.list_steps() if saved.manifest is not None]
        steps += [step for step, _ in directory.list_format1_files(beside=False)]
        return max(steps, default=0)

    def _import_format1(self) -> None:
        """Move the file that dectool 0.4 has left for this command into the directory."""
        files = []
        with suppress_refusal():  # a parent that several users share may not allow a listing
            files = self._directory.list_format1_files(beside=True)
        if not files:
            return
        source = b""
        with suppress(OSError):
            source = Path(getattr(sys.modules["__main__"], "__file__", None) or "").read_bytes()
        # That version named the file by this hash of the command, so it must be computed alike.
        about = self._site.command.format1_key or sys.argv, (self._size, self._seed), source
        key = hashlib.sha256(repr(about).encode()).hexdigest()[:12]
        for _, path in files:
            if path.name.startswith(f"run-{key}-"):
                with suppress(FileNotFoundError):  # another rank was first
                    path.rename(self._directory.path / path.name)

    def _yield_to_live_run(self) -> None:
        """Give up the directory, which another running job has locked.

        It raises if the user has named the run, or if the command may not share its name. Otherwise
        it warns, and this run continues without checkpoints.
        """
        self._directory.unlock()
        text = f'run "{self._directory.path.name}" is running already, and locks {self._directory}'
        if self._site.options.name is not None or not self._site.command.may_share_name:
            raise ResumeError(f"{text}; wait for it to end, or pass another --name (name=)")
        self.warn("%s, so this one keeps no checkpoint; pass Elastic(name=...)", text)

    def _choose(self, surveys: Sequence[_Survey]) -> RunSession:
        """Return a session of the run to continue, or of a new run; the same on all ranks.

        ``surveys`` says what each rank has found in its directory. A run is obsolete if a later one
        has replaced it, if it has finished (unless the resume is forced), or if the user restarts.
        Of the others, the furthest continues; if several have checkpoints, the user must force
        that.
        """
        known = [survey for survey in surveys if survey.run]
        obsolete = [run for survey in known for run in survey.replaces]
        # The mode is "auto" by default, "force" for a forced resume, and "never" for a restart.
        if self.mode != "force":
            obsolete += [s.run for s in known if s.has_finished or self.mode == "never"]
        candidates = sorted((s.step, s.run) for s in known if s.run not in obsolete)
        if len({run for step, run in candidates if step}) > 1 and self.mode != "force":
            steps = sorted({step for step, _ in candidates if step})
            raise ResumeError(
                f'the sites hold different runs of the name "{self._directory.path.name}", at '
                f"steps {listing(steps)}. Pass {RESUME} to continue the furthest, or {RESTART}"
            )
        # The first rank's 16 random hex digits: half name a new run, and half this session.
        proposal = surveys[0].proposal
        run = candidates[-1][1] if candidates else proposal[:8]
        # Remember the runs that lost, so that an absent site cannot bring one back later.
        replaces = dict.fromkeys([*obsolete, *(other for _, other in candidates if other != run)])
        return RunSession(run, [*replaces][-_MOST_REPLACED:], proposal[8:])

    def _check_command(self, record: RunRecord | None) -> None:
        """Raise if the checkpoints may be another command's, unless the user has chosen a mode.

        ``record`` is the directory's description of its run, or ``None`` if that file is missing.
        """
        if self.mode != "auto":
            return
        if record is None and (newest := self._directory.find_newest()) is not None:
            raise self._directory.ask(newest.step, "and has lost the run.json that describes it")
        edits = self._site.inputs.list_edits(self._directory.path, self._rank)
        self._directory.check_command(self._site.command, self._size, edits)

    def _set_aside(self, record: RunRecord | None, paths: Sequence[Path], step: int) -> None:
        """Move the checkpoints of an earlier run to another directory, and log how to resume it."""
        other = self._directory.set_aside(record, paths)
        has_finished = record is not None and record.finished
        self.warn(
            'run "%s" %s; its checkpoint of step %s has moved to %s, where --name %s --resume '
            "would continue it",
            self._directory.path.name,
            "had finished, so this is a new one" if has_finished else "has been started anew",
            f"{step:,}",
            other,
            other.path.name,
        )

    def _mention_others(self) -> None:
        """When a run starts anew, warn of other checkpoints that the user may have meant."""
        if self.mode == "force":
            self.warn("%s has no checkpoint to resume, so the run starts anew", self._directory)
        if self._logs and (others := self._directory.describe_others()):
            # The description of a run has its name in quotes; that of a file of format 1 does not.
            fixes = []
            if any('"' in text for text in others):
                fixes.append("--name continues a run by its name")
            if any("of dectool 0.4" in text for text in others):
                fixes.append(f"a file is used if it is moved into {self._directory}")
            self.warn(
                "this is a new run, which does not use the checkpoints of other commands beside "
                "it: %s; %s",
                listing(others, most=3),
                ", and ".join(fixes),
            )

    def _write_record(self, session: RunSession, *, is_new: bool) -> None:
        """Write the run's id, settings and hashes of the user's code to the directory.

        A later start compares itself with this record, to tell whether it may resume. If the run
        ``is_new`` to this directory, the inputs that the rank has listed there are forgotten.
        """
        site = self._site
        command = site.command
        code = command.hash_code([*command.sent_code, *_list_modules(command.root)])
        # Record the script as it was when this process began; it may have been edited since.
        if command.script:
            code[command.script] = site.script_hash
        self.record = RunRecord(session.run, session.replaces, self._size, command.settings, code)
        self._is_recorded = False
        with suppress(OSError):  # each save tries again, and reports the error
            self.restore_record()
        site.inputs.record(self._directory.path, self._rank, is_new=is_new)

    def restore_record(self) -> None:
        """Write the record if that has not succeeded yet, or the user has deleted it."""
        assert self.record is not None
        if not self._is_recorded or self._directory.read_record() is None:
            self._directory.write_record(self.record)
            self._is_recorded = True

    def retire_later_steps(self, session: RunSession) -> None:
        """Set aside the checkpoints after the step from which a session has continued.

        Earlier sessions wrote them, and they would otherwise win at the next resume. Damaged
        checkpoints are set aside too, and those without a manifest are deleted.
        """
        for saved in self._directory.list_steps():
            # A session is one launch of the run. Faster ranks may have saved in this one already.
            if saved.session == session.token:
                continue
            if saved.is_damaged:
                self._directory.retire(saved)
            elif saved.manifest is None:  # an outage has interrupted it
                shutil.rmtree(saved.path, ignore_errors=True)
            elif saved.step > session.first_step and self._directory.retire(saved):
                logger.warning(
                    "the run has continued from step %d, not from this site's checkpoint of step "
                    "%d, which is kept as unused-%s",
                    session.first_step,
                    saved.step,
                    saved.path.name,
                )

    # -- a rank that joins -----------------------------------------------------------------------

    def join(self, session: RunSession) -> None:
        """Make this site's directory hold the run of the members, which this rank joins.

        Checkpoints of another run are set aside if the members' run has replaced it, or if the user
        has asked for a restart.

        Raises:
            ResumeError: The code or an input was edited, or the members have begun anew without
                this site.
        """
        # The members are the ranks that train already. This rank joins alone, so it logs its own
        # warnings.
        self._logs = True
        directory = self._directory
        with suppress(OSError):
            directory.lock(self._rank)  # the store has shown that no other member has this rank
        # The record identifies the directory's run. The mode is "auto" by default, "force" for a
        # forced resume, and "never" for a restart.
        record = directory.read_record()
        if record is not None and record.id == session.run:
            edits = record.list_edits(self._site.command)
            edits += self._site.inputs.list_edits(directory.path, self._rank, is_live=True)
            if edits and self.mode == "auto":
                raise ResumeError(
                    f'run "{directory.path.name}" trains with another {listing(edits)}, so this '
                    f"worker does not rejoin. Undo the edit and start this site again, or stop "
                    f"the run and pass {RESUME} to continue with the change"
                )
        elif paths := self._list_checkpoints():
            step = self._find_step()
            if self.mode != "never" and (record is None or record.id not in session.replaces):
                raise ResumeError(
                    f"this site holds step {step:,} in {directory}, but the other sites have begun "
                    f"another run without it. Stop them, and start all sites together with "
                    f"{RESUME}; or join them with {RESTART}"
                )
            self._set_aside(record, paths, step)
        self.retire_later_steps(session)
        self._write_record(session, is_new=record is None or record.id != session.run)


def _list_modules(root: str) -> Mapping[str, None]:
    """Return the paths of the user's modules under a directory that this process has imported."""
    paths: dict[str, None] = {}
    for name, module in [*sys.modules.items()] if root else ():
        file = getattr(module, "__dict__", {}).get("__file__")
        if not isinstance(file, str) or name.partition(".")[0] == "dectool":
            continue
        if file.endswith(".py") and os.path.isabs(file) and not file.startswith(LIBRARIES):
            path = Path(os.path.realpath(file))
            if path.is_relative_to(root):
                paths[str(path.relative_to(root))] = None
    return paths
