"""Replaces the checkpoint in a directory atomically across ranks.

Ranks may share the directory, have one per node, or one each. All finish a phase before any starts
the next:

1. Stage: write the new files under names that the current checkpoint does not use.
2. Commit: replace the manifest. The first directory to do so commits the save for all, because a
   load uses the newest manifest that any rank sees, and all its files exist by now.
3. Clean up: move the staged files over the old ones. A load looks in both places.
"""

from __future__ import annotations

import dataclasses
import json
import os
import secrets
import shutil
import warnings
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, final

import numpy as np
import torch

from dectool._io._atomic import move_file, sync_directory, written_whole
from dectool.errors import DectoolError, MessageLostError
from dectool.optim._checkpoint import _storage
from dectool.optim._checkpoint._collectives import LiveRanks
from dectool.optim._checkpoint._manifest import (
    DATA_FILE,
    FORMAT,
    MANIFEST,
    STAGING,
    Manifest,
    checksum,
    frozen_file,
    is_intact_frozen,
    rank_file,
    read_manifest,
)
from dectool.optim._checkpoint._storage import Flat


def commit(
    group: LiveRanks, directory: Path, flat: Flat, frozen: Collection[str], about: Mapping[str, Any]
) -> None:
    """Save every rank's content as the directory's next generation; collective.

    It stages the files, switches the manifest and cleans up; all ranks finish each phase before any
    starts the next. A generation is the running number of a save in the directory.

    Args:
        group: The ranks that save.
        directory: This rank's checkpoint directory.
        flat: This rank's content.
        frozen: Names of its frozen weights. Those that all ranks agree on go to a file of their
            own, which later saves keep. Other tensors that they agree on go to the lowest rank's.
        about: The manifest's ``ranks``, ``strategy``, ``step`` and ``owner``.
    """

    def survey() -> tuple[int, str, str]:
        """Return the current generation, its staging directory, and a name for the next one."""
        old = read_manifest(directory)
        proposal = f"pending-{secrets.token_hex(8)}"
        return (old.generation, old.staging, proposal) if old else (0, "", proposal)

    generations, staging_in_use, proposals = zip(*group.run(survey).values(), strict=True)
    # Candidates for being stored once. RNG states are not: they belong to a rank, and which there
    # are depends on its device. A single rank has only its frozen weights to set apart.
    names = (
        [n for n in flat.tensors if not n.startswith("rng.")] if len(group.ranks) > 1 else frozen
    )
    equal_digests = _find_equal(group, {name: flat.tensors[name] for name in names})
    # The lowest rank decides what is frozen, so that all name the same file.
    frozen_digests = {
        name: equal_digests.pop(name)
        for name in group.broadcast([*frozen])
        if name in equal_digests
    }
    # The lowest rank's file keeps the other equal tensors, for all ranks.
    left_out = frozen_digests.keys() | (equal_digests if group.comm.rank else ())
    own_tensors = {name: tensor for name, tensor in flat.tensors.items() if name not in left_out}
    # All ranks use the lowest rank's proposal as the name of the staging directory.
    files = _CommitFiles(directory, proposals[0], group.rank)
    try:
        checksums = group.run(
            lambda: files.stage(Flat(flat.structure, own_tensors), staging_in_use)
        )
        if frozen_digests:
            content = Flat(None, {name: flat.tensors[name] for name in frozen_digests})
            group.run(lambda: files.stage_frozen(frozen_file(frozen_digests), content))
    except OSError as error:
        # No rank commits after a disk error. After a lost connection some may, with these files.
        if not isinstance(error, (DectoolError, ConnectionError, TimeoutError)):
            shutil.rmtree(files.staging, ignore_errors=True)
        raise
    manifest = Manifest(
        format=FORMAT,
        **about,
        generation=max(generations) + 1,
        staging=files.staging.name,
        files={rank_file(rank): file_hash for rank, file_hash in checksums.items()},
        frozen=frozen_file(frozen_digests) if frozen_digests else None,
        shared=list(equal_digests),
    )
    # This is the commit point: once the manifest is replaced, loads see the new files.
    group.run(lambda: files.switch(manifest))
    try:
        group.run(lambda: files.clean_up(manifest))
    except MessageLostError:
        raise  # a simulated crash, after which the survivors save again
    except OSError as error:
        warnings.warn(
            f"the checkpoint in {directory} is complete, but old files remain until the next "
            f"save: {error}",
            RuntimeWarning,
            stacklevel=2,
        )


def _find_equal(group: LiveRanks, tensors: Mapping[str, torch.Tensor]) -> dict[str, bytes]:
    """Return the digests of the tensors that all ranks have, with the same name and values.

    It is collective. The candidates are the lowest rank's names. A rank that lacks one contributes
    zeros, which match no digest.
    """
    names: list[str] = group.broadcast(sorted(tensors))
    if not names:
        return {}
    digests = {n: _storage.digest(n, tensors[n]) if n in tensors else bytes(32) for n in names}
    own_digests = np.array([np.frombuffer(digests[name], np.uint8) for name in names])
    # The maximum of the inverted bytes gives their minimum, in the same all-reduce.
    highest, inverted_lowest = group.comm.allreduce((own_digests, ~own_digests), "max")
    equal = (highest == ~inverted_lowest).all(axis=1)
    return {name: digests[name] for name, same in zip(names, equal, strict=True) if same}


@final
class _CommitFiles:
    """One rank's file operations; ranks that share a directory may run them concurrently."""

    def __init__(self, directory: Path, staging: str, rank: int) -> None:
        self._directory = directory
        self.staging = directory / staging
        self._own = self.staging / rank_file(rank)

    def stage(self, flat: Flat, in_use: Collection[str]) -> str:
        """Write this rank's file, after freeing the space of abandoned saves; return its hash.

        The file goes to the staging directory of this save. ``in_use`` names the staging
        directories that current manifests refer to, which must not be deleted yet.
        """
        self.staging.mkdir(parents=True, exist_ok=True)
        self._remove_staging(keep=in_use)
        with written_whole(self._own) as temporary:
            _storage.write(temporary, flat)
        # Each level may be new, and its entry must survive a power failure.
        for directory in (self.staging, self._directory, self._directory.parent):
            sync_directory(directory)
        return checksum(self._own)

    def stage_frozen(self, name: str, flat: Flat) -> None:
        """Write the frozen weights, unless an earlier save has."""
        if not self._leads():
            return
        with suppress(OSError):  # an unreadable file is written again
            if is_intact_frozen(self._directory / name):
                return
        with self._publish(name) as temporary:
            _storage.write(temporary, flat)

    def switch(self, manifest: Manifest) -> None:
        """Commit the save by replacing the manifest; one rank per directory does so."""
        if self._leads():
            text = json.dumps(dataclasses.asdict(manifest), indent=1) + "\n"
            with self._publish(MANIFEST) as temporary:
                temporary.write_text(text, encoding="utf-8")

    def clean_up(self, manifest: Manifest) -> None:
        """Move this rank's file into place, and delete what earlier saves left."""
        move_file(self._own, self._directory / self._own.name)
        sync_directory(self._directory)
        with suppress(OSError):  # succeeds for the last rank
            self.staging.rmdir()
        self._remove_staging(keep=())
        current = {*manifest.files, manifest.frozen}
        for path in self._directory.iterdir():
            if DATA_FILE.fullmatch(path.name) and path.name not in current:
                path.unlink(missing_ok=True)

    def _leads(self) -> bool:
        """Return whether this is the first rank that staged a file in this directory.

        A stale listing on a network file system yields several leaders, which write the same.
        """
        names = os.listdir(self.staging)
        return not any(DATA_FILE.fullmatch(name) and name < self._own.name for name in names)

    @contextmanager
    def _publish(self, name: str) -> Iterator[Path]:
        """Yield a temporary path, whose file then atomically becomes ``name`` in the checkpoint.

        The file is written in the staging directory, so that the next save removes what a killed
        process leaves behind.
        """
        draft = self._own.with_suffix(".draft")
        with written_whole(draft) as temporary:
            yield temporary
        move_file(draft, self._directory / name)
        sync_directory(self._directory)

    def _remove_staging(self, keep: Collection[str]) -> None:
        for path in self._directory.iterdir():
            if STAGING.fullmatch(path.name) and path != self.staging and path.name not in keep:
                shutil.rmtree(path, ignore_errors=True)
