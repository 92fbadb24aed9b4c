"""Stops a run of a study that would continue the user's own training.

Loading a checkpoint looks like loading pretrained weights, so what the script does next decides. It
continues a training if it restores an optimizer from the file, or saves over the file. If it has
found the file by listing a directory, saving under the same name with other numbers counts too,
unless the script's ``glob`` would not find that name.
"""

from __future__ import annotations

import glob
import os
import re
import sys
from collections.abc import Sequence
from itertools import islice
from pathlib import Path
from types import NoneType
from typing import Any, final

from dectool._training._script_patches import RESTORED_OPTIMIZERS
from dectool._user_code._files import to_absolute
from dectool.errors import ContractError

_MOST_ENTRIES = 100
"""Size above which a list or a dictionary holds data or weights, and is not searched."""


def _mask_numbers(path: str) -> str:
    """Return what the paths of a series of checkpoints have in common; it is no path."""
    return "series " + re.sub(r"\d+(?=[^/]*/?[^/]*$)", "#", path)  # in the last two names


def _may_be_model(value: object, depth: int = 4) -> bool:
    """Return whether a loaded value has more than numbers and text, unlike a log of results."""
    if not isinstance(value, (dict, list, tuple)):
        return bool(getattr(value, "ndim", not isinstance(value, (float, int, str, NoneType))))
    entries = islice(value.values() if isinstance(value, dict) else value, _MOST_ENTRIES)
    return depth > 0 and any(_may_be_model(entry, depth - 1) for entry in entries)


def _find_param_groups(value: object, depth: int = 4) -> list[object]:
    """Return the "param_groups" of all optimizer states in a checkpoint."""
    if not depth or not isinstance(value, (dict, list, tuple)) or len(value) > _MOST_ENTRIES:
        return []
    if isinstance(value, dict) and "param_groups" in value:
        return [value["param_groups"]]
    entries = value.values() if isinstance(value, dict) else value
    return [groups for entry in entries for groups in _find_param_groups(entry, depth - 1)]


@final
class CheckpointWatch:
    """Follows the user's files that a script loads before its first backward pass.

    Args:
        run: The run's directory.
        named: The absolute paths among the script's arguments; runs may start from those files.
        started: When the run began [s since the epoch]. Newer files are its own.

    Attributes:
        listed: The directories that the script has listed.
    """

    def __init__(self, run: str, named: Sequence[str], started: float) -> None:
        self._overlay = os.path.join(run, "overlay")
        self._named = {os.path.realpath(path) for path in named}
        self._started = started
        self.listed: set[str | None] = set()
        self._patterns: set[str] = set()  # the script's globs, as absolute regular expressions
        self._loaded: dict[str, str] = {}  # real paths, by the script's path and by themselves
        self._series: dict[str, str] = {}  # the script's paths of listed files, by their series
        self._groups: list[tuple[object, str]] = []  # "param_groups", each with its file
        self._has_trained = False
        self._continued: str | None = None

    def note_load(self, file: Any, location: Any, value: object) -> None:
        """Note that the script has loaded ``value`` from ``file``, which is at ``location``."""
        real = os.path.realpath(os.fsdecode(location))
        is_users = os.path.exists(real) and os.path.getctime(real) < self._started
        if self._has_trained or not is_users or real in self._named or not _may_be_model(value):
            return
        path = os.path.abspath(os.fsdecode(file))
        # A write to the overlay has the real path, and any other the script's.
        self._loaded |= {path: real, real: real}
        self._groups += [(groups, real) for groups in _find_param_groups(value)]
        # Imports list the directories of sys.path.
        folders = {os.path.dirname(path), os.path.dirname(os.path.dirname(path))} - {*sys.path}
        if folders & self.listed and os.fsdecode(file) not in " ".join(sys.argv):
            self._series |= {_mask_numbers(path): path, _mask_numbers(real): path}

    def note_glob(self, folder: Any, pattern: Any) -> None:
        """Note that the script searches a directory for a pattern of ``glob``."""
        if not self._has_trained:
            root = glob.escape(os.path.abspath(os.fsdecode(folder)))
            absolute = os.path.normpath(os.path.join(root, os.fsdecode(pattern)))
            self._patterns.add(glob.translate(absolute, recursive=True, include_hidden=True))

    def _match_globs(self, path: str) -> set[str]:
        """Return the script's patterns that find a file or its directory."""
        paths = path, os.path.dirname(path)
        return {regex for regex in self._patterns if any(re.match(regex, p) for p in paths)}

    def _find_predecessor(self, path: str) -> str | None:
        """Return the loaded file instead of which the script's next run might find a path."""
        if (loaded := self._series.get(_mask_numbers(path))) is None:
            return None
        # The script may reach the directory by another path, but the last two names are equal.
        successor = str(Path(loaded).parent.parent.joinpath(*Path(path).parts[-2:]))
        patterns = self._match_globs(loaded)
        is_found = not patterns or patterns & self._match_globs(successor)
        return self._loaded[loaded] if is_found else None

    def watch_training(self, torch: Any) -> None:
        """Follow the backward passes, and the states that optimizers load."""
        from dectool._training._training_events import subscribe_to_backward

        subscribe_to_backward(lambda _: setattr(self, "_has_trained", True))
        load = torch.optim.Optimizer.load_state_dict

        @RESTORED_OPTIMIZERS.replace(torch.optim.Optimizer, "load_state_dict")
        def load_state_dict(optimizer: object, state_dict: dict[str, Any]) -> None:
            # By identity, since Accelerate lets an optimizer load its own state.
            given = state_dict.get("param_groups")
            self._refuse(next((file for groups, file in self._groups if groups is given), None))
            load(optimizer, state_dict)

    def check_write(self, file: object) -> None:
        """Raise if the script is about to save the successor of a checkpoint that it has loaded."""
        if self._has_trained and (path := to_absolute(file)):
            path = path.removeprefix(self._overlay)
            self._refuse(self._loaded.get(path) or self._find_predecessor(path))

    def check_end(self, rank: int) -> None:
        """Raise if the script has caught a refusal, or has found nothing left to train."""
        self._refuse(self._continued)
        if rank == 0 and not self._has_trained:  # another rank may only evaluate
            self._refuse(next(reversed(self._loaded.values()), None))

    def _refuse(self, checkpoint: str | None) -> None:
        if checkpoint is not None:
            self._continued = checkpoint
            raise ContractError(
                f"the script resumes from {checkpoint}, so every run would continue your earlier "
                "training; move your checkpoints away, or pass this absolute path as an argument "
                "of the script if the runs should start from it"
            )
