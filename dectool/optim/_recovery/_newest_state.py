"""How ranks that start together find the newest state among them.

Invariant: all ranks continue from the same step, and the log names any later step that a site
holds. After an outage, sites without a common disk have checkpoints of different steps.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple, cast, final

import numpy as np

from dectool._io._run_directory import RESTART, ResumeError
from dectool._utils._text import listing
from dectool.communicator import Communicator, Message
from dectool.communicator.operations._restart_interface import Site
from dectool.errors import DataError
from dectool.optim._checkpoint import _elastic_run, _storage
from dectool.optim._checkpoint._collectives import LiveRanks
from dectool.optim._checkpoint._locate import LostFileError, gather_steps
from dectool.optim._checkpoint._manifest import Manifest, ShardPosition
from dectool.optim._checkpoint._reader import CheckpointReader
from dectool.optim._engine import _plain_optimizers
from dectool.optim._engine._iterations import IterationStart
from dectool.optim._recovery._identity import Founding
from dectool.optim._recovery._progress import Progress
from dectool.optim._recovery._run_state import RunState, decode, encode


class Start(NamedTuple):
    """Where a session begins.

    Attributes:
        step: The step.
        state: This rank's state from the run's checkpoint; ``None`` if the program has loaded one.
        source: Where it was read, for messages.
        must_share: Whether only some ranks have loaded it.
    """

    step: int
    state: RunState | None = None
    source: str | None = None
    must_share: bool = False


def count_loaded_steps(progress: Progress) -> int:
    """Return the step of the checkpoint that the program has loaded itself; 0 without one."""
    # The wrapper hands a plain optimizer's loaded state to its stepper only at the first step.
    entries = _plain_optimizers.loaded.values()
    return progress.total or sum(entry.get("position", entry["step"]) for entry in entries)


@final
class StartFinder:
    """Finds and reads the state from which a session begins; its methods are collective.

    Args:
        group: The ranks that start.
        site: This rank's site.
        size: The number of ranks of the run.
        shard: What this rank holds, if FSDP shards the model.
        averages: Whether a rank without a file of its own gets the mean of the saved models.
        warn: Takes the arguments of ``Logger.warning``, and logs them once per site.
    """

    def __init__(
        self,
        group: LiveRanks,
        site: Site,
        size: int,
        shard: ShardPosition | None,
        *,
        averages: bool,
        warn: Callable[..., None],
    ) -> None:
        """Prepare the starting ranks ``group`` to find the checkpoint from which they continue."""
        self._group = group
        self._directory = site.directory
        self._size = size  # of the whole run, including absent ranks
        self._shard = shard  # what this rank holds under FSDP
        self._averages = averages  # whether a rank without a file gets the mean model
        self._warn = warn

    def find(self, founding: Founding) -> Start:
        """Return where training starts: the run's best checkpoint, or what the program has loaded.

        The program's own checkpoint wins if it is at least as new. Without either, the step is 0.

        Raises:
            ResumeError: The run has had checkpoints, and all are damaged or out of reach.
        """
        # ``founding`` is what the ranks have agreed on about the run. If their programs have loaded
        # different steps, the newest state must be sent to all (``must_share``).
        loaded_step = max(founding.loaded_steps)
        saved = None
        highest_saved_step = 0
        if founding.session is not None and founding.has_files:
            saved, highest_saved_step = self._read_checkpoint(loaded_step)
        start = saved or Start(loaded_step, must_share=min(founding.loaded_steps) < loaded_step)
        self._check_announced(founding, max(highest_saved_step, start.step))
        if saved is not None:
            self._warn("the run resumes from step %s in %s", f"{saved.step:,}", saved.source)
        elif highest_saved_step:
            text = "the program has loaded step %d, so the run's checkpoint of step %d is not used"
            self._warn(text, loaded_step, highest_saved_step)
        if start.must_share:
            self._warn("the ranks have loaded different steps; the newest is %d", start.step)
        return start

    def _read_checkpoint(self, loaded_step: int) -> tuple[Start | None, int]:
        """Read the best checkpoint that is newer than ``loaded_step``, the program's own.

        Return it, or ``None``, and the highest step for which the sites list a whole model, even
        if its files are damaged. If there are checkpoints but none is intact, it raises rather
        than silently starting from step 0.
        """
        group = self._group
        steps = gather_steps(group, self._directory)
        files = self._directory.list_format1_files(beside=False)
        # The files of dectool 0.4 are pairs of step and path, the newest first.
        format1_step = max(group.gather(files[0][0] if files else 0).values())
        highest_saved_step = max([format1_step, *(m.step for m in steps.values() if m.saved_ranks)])
        damaged = [s.path for s in self._directory.list_steps() if s.is_damaged]
        for path in damaged:
            self._warn("the checkpoint in %s is not used, since its manifest is corrupt", path)
        # At equal steps, the current format is preferred to a file of format 1.
        start = self._read_newest(steps, max(loaded_step, format1_step - 1))
        if start is None and format1_step > loaded_step:
            start = self._read_format1(dict(files).get(format1_step))
        if (
            start is None
            and not loaded_step
            and any(group.gather(bool(highest_saved_step or damaged)).values())
        ):
            raise ResumeError(
                f'run "{self._directory.path.name}" has no intact checkpoint in {self._directory}; '
                f"restore its files, or pass {RESTART} to start from step 0"
            )
        return start, highest_saved_step

    def _check_announced(self, founding: Founding, held: int) -> None:
        """Raise or warn if the run has saved a later step than the sites that are present have.

        Sites announce their checkpoints in the store; ``held`` is the latest step available here.
        It is an error only if the run would start from step 0 without the user having forced that.
        """
        # A site is the ranks that were started together and share a directory. The mode is "auto"
        # by default, "force" for a forced resume, and "never" for a restart.
        session = founding.session
        mode = founding.mode
        run, step = founding.announced or ("", 0)
        # Nothing is missing, or the announcement is of a run that the user has given up.
        if step <= held or session is None or run in session.replaces or mode == "never":
            return
        absent = [rank for rank in range(self._size) if rank not in self._group.ranks]
        text = f"the run has saved step {step:,}, but no site that is present holds it"
        if held or mode == "force":
            self._warn("%s, so it continues from an earlier step", text)
        elif absent:
            raise ResumeError(
                f"{text}; start the site of rank {listing(absent)} too, or pass {RESTART} to start "
                "from step 0"
            )
        else:
            raise ResumeError(
                f"{text}, or any other, in {self._directory}; copy the run's directory there, or "
                f"pass {RESTART} to start from step 0"
            )

    def _read_newest(self, steps: dict[str, Manifest], after: int) -> Start | None:
        """Read the best checkpoint after a step, without the files that turn out to be damaged."""
        group = self._group
        while (name := _elastic_run.choose_step(steps, group.ranks)) and steps[name].step > after:
            manifest = steps[name]
            path = self._directory.path / name
            reader = CheckpointReader(group, path, manifest, self._size, self._shard)
            try:
                tree = reader.read(averages=self._averages)
            except LostFileError as error:
                self._warn("%s of %s is missing or corrupt, and is not used", error.name, name)
                # Choose again: the step may still be usable without this file.
                steps[name] = manifest.without(error.name)
                continue
            if manifest.ranks != self._size:
                text = "the run had %d workers, so its %d do not continue bitwise"
                self._warn(text, manifest.ranks, self._size)
            # Newcomers are ranks without a file of their own in this checkpoint.
            elif reader.newcomers:
                self._warn(
                    "step %s has no state of its own for rank %s, so the run continues as with "
                    "another number of workers, and not bitwise",
                    f"{manifest.step:,}",
                    listing(reader.newcomers),
                )
            return Start(manifest.step, self._to_state(tree, manifest), str(self._directory))
        return None

    def _to_state(self, tree: dict[str, Any], manifest: Manifest) -> RunState:
        """Convert the content of a rank's checkpoint file to the state that a joiner applies."""
        state: RunState = tree["run"]
        state["objects"] = tree["registered"]
        state["rng"] = tree["rng"]
        # The file is another rank's, whose random streams this rank must not repeat.
        if tree["rng"] is None:
            state["earlier_rng"] = None
        # Unlike a peer's hand-over, a checkpoint has the strategy's complete state.
        state["is_exact"] = True
        for setup in state["setups"].values():
            # An empty text matches any. It may change between versions of dectool, so the
            # strategy's fields are compared instead.
            setup["strategy"] = ""
        # With another world size, an epoch has another number of batches. Drop a framework's
        # counters, and move each loader to the same fraction of its epoch.
        if manifest.ranks != self._size:
            state["progress"] = None
            # The "mark" describes the start of the saved iteration, if it was in comm.steps.
            for position in IterationStart(*state["mark"]).loaders if state["mark"] else ():
                if position is not None:
                    position["batch"] = position["batch"] * manifest.ranks // self._size
        return state

    def _read_format1(self, path: Path | None) -> Start | None:
        """Return the state in a file of dectool 0.4, which any rank may have."""
        state = None
        if path is not None:
            try:
                state = cast(RunState, _storage.unflatten(*_storage.read(path)))
            except DataError as error:
                self._warn("%s; it is not used", error)
        has_state = self._group.gather(state is not None).values()
        if not all(has_state):
            state = share_state(self._group.comm, state)
        if state is None:
            return None
        return Start(sum(state["positions"].values()), state, str(self._directory))


def share_state(group: Communicator, state: RunState | None) -> RunState | None:
    """Return a copy of the state of the lowest rank that has one, or ``None``; collective."""
    own_buffers = () if state is None else encode(state, copy=False).buffers
    # Receivers must allocate first, so the number of buffers goes first, then sizes, then data.
    counts = group.allgather(np.array([len(own_buffers)]))[:, 0]
    root = int(np.argmax(counts > 0))
    sized = own_buffers if group.rank == root else [np.empty(0, np.uint8)] * int(counts[root])
    # The leading zero keeps the array of integers and non-empty if no rank has a state.
    sizes = group.broadcast(np.array([0, *(buffer.nbytes for buffer in sized)]), root)[1:]
    outgoing = own_buffers if group.rank == root else (np.empty(size, np.uint8) for size in sizes)
    buffers = tuple(group.broadcast(buffer, root) for buffer in outgoing)
    return decode(Message(buffers, None), copy=False) if buffers else None
