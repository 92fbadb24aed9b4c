"""``checkpoint.json``, which says which files make up the current checkpoint of a directory."""

from __future__ import annotations

import dataclasses
import hashlib
import json
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, final

from dectool._io._lookup import UnreadableError, exists
from dectool._io._run_directory import MANIFEST as MANIFEST
from dectool.errors import DataError
from dectool.optim._checkpoint import _storage

FORMAT = 4
STAGING = re.compile(r"pending-[0-9a-f]{16}")
DATA_FILE = re.compile(r"(rank-\d{4,}|frozen-[0-9a-f]{32})\.safetensors")


class ShardPosition(NamedTuple):
    """What a rank holds of a model that FSDP shards: which of how many shards, of which worker."""

    worker: int
    number: int
    total: int


@final
@dataclasses.dataclass(frozen=True)
class Manifest:
    """The content of ``checkpoint.json``.

    Attributes:
        format: Format version.
        ranks: World size of the run.
        strategy: Name and fields of the strategy; its ``repr`` in format 1.
        step: Step count of the lowest rank.
        generation: Number of the save in this directory, from 1; 0 in format 1.
        staging: Subdirectory that holds rank files until they have been moved into place.
        files: SHA-256 of each rank file, by name; ``None`` in format 1. A rank that had crashed
            in a simulation has no file.
        frozen: Name of the file with frozen weights, if any; it is a digest of its tensors.
        shared: Names of the other tensors that are equal on all ranks. Only the file of the lowest
            rank has them. Formats 1 and 2 have none.
        owner: Identifies the framework's checkpoint that this one completes, if any.
        bases: For some rank files, the one that has the tensors which they lack. This and the next
            two are empty before format 4, and outside of the checkpoints of an elastic run.
        shards: The :class:`ShardPosition` in each rank file.
        run: Why the step was saved ("reason"), by whom ("members"), and whether it "has_model".
    """

    format: int
    ranks: int
    strategy: Any
    step: int
    generation: int
    staging: str
    files: Mapping[str, str | None]
    frozen: str | None
    shared: Sequence[str] = ()
    owner: str | None = None
    bases: Mapping[str, str] = dataclasses.field(default_factory=dict)
    shards: Mapping[str, Sequence[int]] = dataclasses.field(default_factory=dict)
    run: Mapping[str, Any] = dataclasses.field(default_factory=dict)

    @property
    def saved_ranks(self) -> list[int]:
        """The ranks whose state can be loaded from the listed files.

        A rank needs its own file and its base, the file with the tensors that its own omits. Under
        FSDP, that must hold for all ranks of its worker, or the model would lack a shard.
        """
        names = {name for name in self.files if self.bases.get(name, name) in self.files}
        shards = {name: ShardPosition(*self.shards[name]) for name in names if name in self.shards}
        counts = Counter(shard.worker for shard in shards.values())
        names -= {name for name, shard in shards.items() if counts[shard.worker] < shard.total}
        return [rank for rank in range(self.ranks) if rank_file(rank) in names]

    def find_base(self, rank: int) -> str | None:
        """Return the file that has the tensors which the file of a rank lacks, if any."""
        return rank_file(self.saved_ranks[0]) if self.shared else self.bases.get(rank_file(rank))

    def without(self, name: str) -> Manifest:
        """Return the manifest without a file."""
        files = {other: value for other, value in self.files.items() if other != name}
        return dataclasses.replace(self, files=files)

    def find(self, directory: Path, name: str) -> Path | None:
        """Return the path of one of the checkpoint's files, if it is there and intact."""
        # The name of the file of frozen weights is its digest, so it needs no checksum.
        if name == self.frozen:
            return directory / name if is_intact_frozen(directory / name) else None
        # An interrupted save may have left the file in staging. Format 1 has no checksums (None).
        paths = filter(exists, (directory / self.staging / name, directory / name))
        intact = (p for p in paths if self.files[name] is None or self.files[name] == checksum(p))
        return next(intact, None)


def read_manifest(directory: Path) -> Manifest | None:
    """Return a directory's manifest; ``None`` if it is missing or corrupt.

    Raises:
        DataError: It has a newer format.
    """
    try:
        content = json.loads((directory / MANIFEST).read_text(encoding="utf-8"))
        if content["format"] == 1:
            # Format 1 lists no files: every rank has one, without a checksum.
            files = dict.fromkeys(map(rank_file, range(content["ranks"])))
            content |= {"generation": 0, "staging": "", "files": files, "frozen": None}
        if content["format"] <= FORMAT:
            manifest = Manifest(**content)
            # A name from the file must not lead out of the directory.
            safe = manifest.frozen is None or DATA_FILE.fullmatch(manifest.frozen)
            # The manifest must list at least one file, and only those of ranks that exist.
            names = {*map(rank_file, range(manifest.ranks))}
            is_valid = safe and manifest.files and manifest.files.keys() <= names
            return manifest if is_valid else None
    except FileNotFoundError, NotADirectoryError, ValueError, KeyError, TypeError:
        return None
    raise DataError(
        f"{directory} has checkpoint format {content['format']}, but this version reads formats up "
        f"to {FORMAT}; upgrade dectool"
    )


def rank_file(rank: int) -> str:
    """Return the name of a rank's file."""
    return f"rank-{rank:04}.safetensors"


def frozen_file(digests: Mapping[str, bytes]) -> str:
    """Return the name of the file whose tensors have these digests."""
    joined = b"".join(digests[name] for name in sorted(digests))
    return f"frozen-{hashlib.sha256(joined).hexdigest()[:32]}.safetensors"


def is_intact_frozen(path: Path) -> bool:
    """Return whether a file of frozen weights exists and matches its name."""
    try:
        tensors = _storage.read(path).tensors
    except UnreadableError:
        raise
    except DataError:
        return False
    return path.name == frozen_file(
        {n: _storage.digest(n, tensor) for n, tensor in tensors.items()}
    )


def checksum(path: Path) -> str:
    """Return the SHA-256 of a file."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
