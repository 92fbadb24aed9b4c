"""Finds the last complete checkpoint, and brings each rank the files that it needs."""

from __future__ import annotations

import dataclasses
import tempfile
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np

from dectool._io._run_directory import RunDirectory
from dectool.errors import DataError
from dectool.optim._checkpoint import _elastic_run
from dectool.optim._checkpoint._collectives import LiveRanks
from dectool.optim._checkpoint._manifest import MANIFEST, Manifest, read_manifest

_CHUNK = 1 << 26
"""Size of the messages in which a file is sent [byte]."""


class LostFileError(DataError):
    """No rank has an intact copy of the file ``name`` of a checkpoint."""

    name: str


def find_checkpoint(group: LiveRanks, directory: Path) -> tuple[Path, Manifest]:
    """Return the directory and the manifest of the newest checkpoint of any rank; collective.

    In the directory of an elastic run, that is the one from which the run would continue.

    Raises:
        DataError: There is none, or it has a newer format.
    """
    own: Manifest | None = None

    def read() -> list[int]:
        nonlocal own
        own = read_manifest(directory)
        return [own.generation, own.step] if own else []

    versions = group.run(read)
    # Lists compare by generation, then by step; the empty one of a rank without a manifest loses.
    holder = max(versions, key=versions.__getitem__)
    if not versions[holder]:
        # No rank has a manifest here. An elastic run keeps them in one subdirectory per step.
        steps = gather_steps(group, RunDirectory(directory))
        if (name := _elastic_run.choose_step(steps, group.ranks)) is not None:
            return directory / name, steps[name]
        raise DataError(
            f"{directory} has no complete checkpoint: {MANIFEST} is missing or corrupt; pass a "
            "directory that optim.save has written"
        )
    # Only the rank with the newest manifest sends it, so this gather is a broadcast.
    content = dataclasses.asdict(own) if own and group.rank == holder else None
    return directory, Manifest(**group.gather(content)[holder])


def gather_steps(group: LiveRanks, directory: RunDirectory) -> dict[str, Manifest]:
    """Return the checkpoints of an elastic run that any rank has, by name; collective."""

    def read() -> dict[str, dict[str, Any]]:
        steps = _elastic_run.read_steps(directory)
        return {name: dataclasses.asdict(manifest) for name, manifest in steps.items()}

    return _elastic_run.merge_steps(group.run(read).values())


@contextmanager
def locate(
    group: LiveRanks, directory: Path, manifest: Manifest, names: Collection[str]
) -> Iterator[dict[str, Path]]:
    """Yield the paths of this rank's files ``names``, with verified checksums; collective.

    Ranks need not share a file system. A file that only another rank's directory has is sent from
    there to a temporary directory, which is deleted when the block ends.

    Raises:
        LostFileError: No rank has an intact copy of a file.
    """
    paths: dict[str, Path] = {}

    def lacking(wanted: Collection[str]) -> list[str]:
        """Add the wanted files that are intact here to ``paths``; return the names of the rest."""
        for name in set(wanted) - paths.keys():
            if path := manifest.find(directory, name):
                paths[name] = path
        return sorted(set(wanted) - paths.keys())

    requests = group.run(lambda: lacking(names))
    requested = sorted({name for absent_names in requests.values() for name in absent_names})
    if not requested:
        yield paths
        return
    # Every rank looks for all the files that any rank lacks, to find a sender for each.
    absent = group.run(lambda: lacking(requested))
    group = LiveRanks(group.comm._dup("files"), group.ranks)  # apart from the program's messages
    with tempfile.TemporaryDirectory(prefix="dectool-") as scratch:
        for name in requested:
            # Ranks within ``group.comm`` that have the file; the first sends it to all that ask.
            holders = [
                i for i, missing_names in enumerate(absent.values()) if name not in missing_names
            ]
            if not holders:
                error = LostFileError(
                    f"{directory} has no complete checkpoint: {name} is missing, corrupt or from "
                    f"another save than {MANIFEST} (step {manifest.step}); restore that file, or "
                    "load another checkpoint"
                )
                # So that the caller can try again without this file.
                error.name = name
                raise error
            if name in requests[group.rank]:
                paths[name] = Path(scratch, name)
                _receive(group, paths[name], holders[0])
            for index, requested_names in enumerate(requests.values()):
                if name in requested_names and group.comm.rank == holders[0]:
                    _send(group, paths[name], index)
        yield paths


def _send(group: LiveRanks, path: Path, dest: int) -> None:
    """Send a file's size, and then its content in chunks that the receiver acknowledges."""
    group.comm.send(np.array([path.stat().st_size]), dest)
    with path.open("rb") as file:
        while chunk := file.read(_CHUNK):
            group.comm.send(np.frombuffer(chunk, np.uint8), dest)
            group.comm.recv(dest)  # bounds the memory of messages in flight


def _receive(group: LiveRanks, path: Path, source: int) -> None:
    """Write the file that a rank sends with :func:`_send`."""
    (size,) = group.comm.recv(source)
    with path.open("wb") as file:
        while file.tell() < size:
            file.write(group.comm.recv(source))
            group.comm.send(np.zeros(1), source)
