"""The machines' disks: real checkpoint files, slow or damaged, and a ledger of what they hold."""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple
from unittest import mock

from dectool.communicator import _stop
from dectool.errors import DectoolError
from dectool.optim._checkpoint import _elastic_run, _storage
from dectool.optim._checkpoint._manifest import MANIFEST, rank_file
from dectool.optim._engine import _plain_optimizers
from dectool.optim._engine._iterations import Iterations
from dectool.optim._recovery import _checkpointer, _identity
from dectool.optim._recovery._newest_state import StartFinder


class File(NamedTuple):
    """A rank's file that is complete, and listed in its manifest."""

    directory: Path
    part: _elastic_run.Part


class Start(NamedTuple):
    """The search of one founder for a checkpoint.

    Attributes:
        step: Where it has started; ``None`` if it has raised.
        in_reach: The step of the last complete checkpoint that is intact on the founders' disks.
        announced: The last step that the store knows.
    """

    life: object
    time: float
    step: int | None
    in_reach: int
    announced: int


class Disks:
    """The disks of a world, and the operator who answers a run's questions.

    Attributes:
        files: All that were written. The ledger knows nothing of the files that dectool deletes.
        saved, resumed: The states that ranks have saved, and those that they have resumed from.
        due: The damages that happen before the next start of a worker.
    """

    def __init__(self, world):
        self._world = world
        self._root = None
        self._lost = set()
        self._restarting = set()
        self.files = []
        self.starts = []
        self.saved = set()
        self.resumed = []
        self.due = []

    def find_directory(self, rank):
        schedule = self._world.schedule
        return self._root / ("all" if schedule.shares_disk else schedule.machines[rank]) / "run"

    def describe_site(self, options, life):
        """Return the options of the command that has started a worker."""
        schedule = self._world.schedule
        checkpoints = options.checkpoints._replace(
            parent=str(self.find_directory(life.rank).parent),
            every=schedule.every,
            resume="never" if life.machine in self._restarting else "auto",
        )
        return options._replace(checkpoints=checkpoints)

    def shorten_paths(self, text):
        return text.replace(str(self._root), "")

    def answer(self, life, error):
        """Return whether an error is a question; pass --restart unless waiting is the answer."""
        if not isinstance(error, DectoolError) or "--restart" not in str(error):
            return False
        if "start the site of rank" not in str(error):
            self._restarting.add(life.machine)
        return True

    @contextlib.contextmanager
    def mounted(self):
        kernel = self._world.kernel
        tokens = SimpleNamespace(token_hex=lambda size: kernel.random.randbytes(size).hex())
        replaced = [
            (_identity, "secrets", tokens),
            (_checkpointer, "secrets", tokens),
            (_storage, "write", self._wrap_write(_storage.write)),
            (_elastic_run, "publish_part", self._wrap_publish(_elastic_run.publish_part)),
            (StartFinder, "find", self._wrap_find(StartFinder.find)),
            # All virtual processes share these globals.
            (_stop, "defer_to_checkpointer", lambda: None),
            (_stop, "begin_unwinding", _stop.StopRequested),
            (_checkpointer, "register_module_forward_pre_hook", lambda hook: None),
            (_checkpointer, "flush_files", lambda: None),
            (_checkpointer, "capture_rng", lambda *arguments: None),
            (Iterations, "_find_streams", lambda self: {}),
            (_plain_optimizers, "loaded", {}),
        ]
        in_memory = "/dev/shm" if Path("/dev/shm").is_dir() else None
        with contextlib.ExitStack() as stack:
            self._root = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=in_memory)))
            for target, name, value in replaced:
                stack.enter_context(mock.patch.object(target, name, value))
            yield

    def _wrap_write(self, write):
        def write_slowly(path, *arguments, **options):
            kernel = self._world.kernel
            kernel.sleep(self._world.schedule.save_seconds * kernel.random.uniform(0.3, 1.0))
            write(path, *arguments, **options)

        return write_slowly

    def _wrap_publish(self, publish):
        def publish_and_note(directory, part):
            manifest = publish(directory, part)
            self.files.append(File(directory, part))
            self._world.note(self._world.kernel.current.process, "saved", part.step, part.reason)
            return manifest

        return publish_and_note

    def _wrap_find(self, find):
        def find_and_note(finder, founding):
            session, mode = founding.session, founding.mode
            kernel = self._world.kernel
            life = kernel.current.process
            if mode == "never":
                self._lost.update(self._name(file) for file in self.files)
            directories = {self.find_directory(rank) for rank in finder._group.ranks}
            noted = Start(life, kernel.now, None, self._find_last_complete(directories), 0)
            try:
                start = find(finder, founding)
            except DectoolError as error:
                self.starts += [noted] * ("--restart" in str(error))
                raise
            run, announced = founding.announced or ("", 0)
            is_current = mode != "never" and run not in session.replaces
            self.starts.append(noted._replace(step=start.step, announced=announced * is_current))
            # The run has told of these, and taken another way.
            self._lost.update(
                self._name(file) for file in self.files if file.part.step > start.step
            )
            self._restarting.clear()
            return start

        return find_and_note

    def _name(self, file):
        return file.directory / rank_file(file.part.rank)

    def _find_last_complete(self, directories):
        """Return the last step of which some directories have the files of all that saved it."""
        files = [file for file in self.files if file.directory.parent in directories]
        intact = {self._name(file) for file in files} - self._lost
        usable = {
            (directory.name, part.rank)
            for directory, part in files
            if {directory / rank_file(part.rank), directory / (part.base or rank_file(part.rank))}
            <= intact
        }
        savers = {}
        for directory, part in files:
            alone = None if part.reason == "interval" else part.rank
            savers.setdefault((directory.name, part.step, alone), set()).update(part.members)
        complete = [
            step
            for (name, step, _), ranks in savers.items()
            if all((name, rank) in usable for rank in ranks)
        ]
        return max(complete, default=0)

    def damage(self):
        """Carry out the damages that are due, once no worker of their machine is left."""
        for fault in [*self.due]:
            directory = self.find_directory(fault.rank)
            lives = self._world.lives
            if not any(
                one.is_alive and self.find_directory(one.rank) == directory for one in lives
            ):
                self.due.remove(fault)
                self._damage(fault.kind, directory)

    def _damage(self, kind, directory):
        files = [
            f for f in self.files if f.directory.parent == directory and self._name(f).exists()
        ]
        if not files:
            return
        newest = max(files, key=lambda file: file.part.step)
        path = self._name(newest)
        self._world.note("damage", kind, path.parent.name, path.name)
        self._lost.add(path)
        if kind == "lost disk":
            self._lost.update(self._name(f) for f in self.files if f.directory.parent == directory)
            shutil.rmtree(directory)
        elif kind == "corrupt manifest":
            self._lost.update(self._name(f) for f in files if f.directory == newest.directory)
            (newest.directory / MANIFEST).write_text('{"format": 4, "ran')
        elif kind == "deleted file":
            path.unlink()
        else:
            data = path.read_bytes()
            path.write_bytes(data[:-8].ljust(len(data) * (kind == "zeroed file"), b"\xff"))
