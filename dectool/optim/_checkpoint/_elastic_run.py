"""Writes the checkpoints of an elastic run, and orders them for a resume.

Invariant: a manifest lists only files that are complete, and the two newest checkpoints that all of
a site's ranks have completed are kept; on a full disk, the newest is.

Unlike ``optim.save``, ranks write without communication, so none waits for another's disk. Each
writes its file, then a *part* that describes it, and then a manifest of all parts that it sees. The
first rank of a directory is the *base* of the others, which leave out the tensors that it has too.
So each site holds a whole model, and one copy of what its ranks have in common.
"""

from __future__ import annotations

import dataclasses
import json
import shutil
from collections.abc import Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal, NamedTuple

from dectool._io._atomic import flush_file, sync_directory, written_whole
from dectool._io._lookup import list_names
from dectool._io._run_directory import RunDirectory, SavedStep, read_json, write_json
from dectool.optim._checkpoint import _storage
from dectool.optim._checkpoint._manifest import (
    FORMAT,
    MANIFEST,
    Manifest,
    ShardPosition,
    checksum,
    rank_file,
    read_manifest,
)
from dectool.optim._checkpoint._storage import Flat

_PARTS = "parts"
_KEPT = 2
_LARGE_BYTES = 1 << 24  # smaller files are not worth a thread

Reason = Literal["interval", "stop", "exit"]


class Part(NamedTuple):
    """One rank's share of a checkpoint.

    Attributes:
        ranks, strategy, step: As in the :class:`Manifest`.
        members: The ranks that save this step, as far as this one knows.
        base: The file that has the tensors which this rank's lacks, if any.
    """

    rank: int
    ranks: int
    strategy: Any
    step: int
    reason: Reason
    members: Sequence[int]
    shard: ShardPosition | None = None
    checksum: str = ""
    base: str | None = None


def write_part(directory: Path, flat: Flat, part: Part, *, may_share: bool) -> Part:
    """Write a rank's file of an elastic run's checkpoint, without communication.

    Return ``part``, the file's description, completed for :func:`publish_part`. With ``may_share``,
    the file omits the tensors that are equal in the *base*, the file of the first rank to write
    here.

    Args:
        directory: That of the checkpoint.
        flat: A result of ``copy_to_host``.
        part: Without ``checksum`` and ``base``.
        may_share: Whether other ranks may write equal tensors to this directory.
    """
    (directory / _PARTS).mkdir(parents=True, exist_ok=True)
    path = directory / rank_file(part.rank)
    base = None
    if may_share:
        # These only compare a site's ranks. Without SHA instructions, SHA-256 takes twice as long.
        digests = {
            name: _storage.digest(name, x, copy=False, algorithm="sha1").hex()
            for name, x in flat.tensors.items()
        }
        base, base_digests = _find_base(directory, part, digests)
        differing = {
            name: x for name, x in flat.tensors.items() if base_digests.get(name) != digests[name]
        }
        # Depending on another file is a risk, which is taken only if it halves the size.
        if 2 * _count_bytes(differing) < _count_bytes(flat.tensors):
            flat = Flat(flat.structure, differing)
        else:
            base = None
    with written_whole(path) as draft:
        _storage.write(draft, flat, copy=False, watched=False)
        is_large = _count_bytes(flat.tensors) >= _LARGE_BYTES
        file_hash = _hash_during_flush(draft) if is_large else checksum(draft)
    return part._replace(checksum=file_hash, base=base)


def _hash_during_flush(path: Path) -> str:
    """Return a new file's checksum, and let the disk work meanwhile: a stop has a deadline."""
    with ThreadPoolExecutor(1) as pool:
        try:
            hashing = pool.submit(checksum, path)
        except RuntimeError:  # an exit handler may start no thread
            return checksum(path)
        flush_file(path)
        return hashing.result()


def _count_bytes(tensors: Mapping[str, Any]) -> int:
    return sum(tensor.nbytes for tensor in tensors.values())


def _find_base(
    directory: Path, part: Part, digests: Mapping[str, str]
) -> tuple[str | None, Mapping[str, str]]:
    """Return the name of the file whose tensors this rank may omit, and their digests.

    The first rank to get here becomes that base, by creating a claim file exclusively; under FSDP
    there is one per shard. The result is ``(None, {})`` for the base itself, and while the claim is
    still being written. The rank then stores all its tensors.
    """
    claim = directory / _PARTS / f"base-{part.shard.number if part.shard else 0}"
    with suppress(FileExistsError), claim.open("x", encoding="utf-8") as file:
        json.dump({"file": rank_file(part.rank), "digests": digests}, file)
    content = read_json(claim)  # which may be incomplete for a moment
    if content is None or content["file"] == rank_file(part.rank):
        return None, {}
    return content["file"], content["digests"]


def publish_part(directory: Path, part: Part) -> Manifest:
    """Add a rank's file to the manifest of a checkpoint, and return that manifest.

    Ranks do this without communication or locks: each stores its ``part``, the description of its
    file, and rebuilds the manifest from all the parts that it sees.
    """
    write_json(directory / _PARTS / f"{part.rank}.json", part._asdict())
    sync_directory(directory)  # the file must outlive an outage before the manifest does
    published: list[Part] = []
    # Ranks overwrite each other's manifest, so this write may drop a part that has appeared
    # meanwhile. Repeat until the parts are unchanged after a write.
    while (parts := _read_parts(directory)) != published:
        published = parts
        write_json(directory / MANIFEST, dataclasses.asdict(_build_manifest(parts)))
    for changed in (directory, directory.parent):
        sync_directory(changed)
    return _build_manifest(published or [part])


def _read_parts(directory: Path) -> list[Part]:
    names = list_names(directory / _PARTS, "[0-9]*.json")
    contents = (read_json(directory / _PARTS / name) for name in names)
    return [Part(**content) for content in contents if content is not None]


def _build_manifest(parts: Sequence[Part]) -> Manifest:
    """Return the manifest that lists the files of some ranks, from their descriptions."""
    return merge_manifests(
        [
            Manifest(
                format=FORMAT,
                ranks=part.ranks,
                strategy=part.strategy,
                step=part.step,
                generation=part.step,  # each step has its own directory, so it orders the saves
                staging="",  # the files are written in place
                files={(name := rank_file(part.rank)): part.checksum},
                frozen=None,
                bases={} if part.base is None else {name: part.base},
                shards={} if part.shard is None else {name: part.shard},
                run={"reason": part.reason, "members": part.members},
            )
            for part in parts
        ]
    )


def merge_manifests(manifests: Sequence[Manifest]) -> Manifest:
    """Return one manifest for the files of a step that several ranks or sites have listed."""
    merged = dataclasses.replace(
        manifests[0],
        files={name: value for other in manifests for name, value in other.files.items()},
        bases={name: value for other in manifests for name, value in other.bases.items()},
        shards={name: value for other in manifests for name, value in other.shards.items()},
    )
    # If any rank saved because it stopped or exited, that outranks a periodic save.
    reasons = [other.run["reason"] for other in manifests if other.run["reason"] != "interval"]
    run = {
        "reason": reasons[0] if reasons else "interval",
        "members": sorted({rank for other in manifests for rank in other.run["members"]}),
        "has_model": bool(merged.saved_ranks),
    }
    return dataclasses.replace(merged, run=run)


def read_steps(directory: RunDirectory) -> dict[str, Manifest]:
    """Return the manifest of each of a site's checkpoints, by the name of its directory."""
    manifests = {saved.path.name: read_manifest(saved.path) for saved in directory.list_steps()}
    return {name: manifest for name, manifest in manifests.items() if manifest and manifest.run}


def merge_steps(listings: Iterable[Mapping[str, Mapping[str, Any]]]) -> dict[str, Manifest]:
    """Return the checkpoints of a run, from each rank's :func:`read_steps` as plain values."""
    by_name: dict[str, list[Manifest]] = {}
    for listing in listings:
        for name, fields in listing.items():
            by_name.setdefault(name, []).append(Manifest(**fields))
    return {name: merge_manifests(manifests) for name, manifests in by_name.items()}


def choose_step(steps: Mapping[str, Manifest], ranks: Collection[int]) -> str | None:
    """Return the name of the checkpoint to resume ``ranks`` from; ``None`` if none has a model.

    That is the newest, unless an outage has interrupted it and the one before has the state of
    every rank. Then the run continues exactly, and loses no more than one interval.
    """
    usable = [name for name, manifest in steps.items() if manifest.saved_ranks]
    usable.sort(key=lambda name: (steps[name].step, len(steps[name].files), name), reverse=True)
    for name in usable:
        manifest = steps[name]
        is_complete = {*manifest.run["members"]} <= {*manifest.saved_ranks}
        # Pass over interrupted periodic saves. The first other checkpoint decides: it is used if it
        # has all ranks. If not, it allows no exact resume either, so the newest is used.
        if is_complete or manifest.run["reason"] != "interval":
            has_everyone = {*ranks} <= {*manifest.saved_ranks}
            return name if has_everyone else usable[0]
    return usable[0] if usable else None


def prune(directory: RunDirectory, ranks: Collection[int], *, room_for: int | None = None) -> None:
    """Delete a site's old checkpoints; ``ranks`` are those that write to its directory.

    It keeps the two newest that all these ranks have completed, and everything from the second
    newest with a manifest, or from the newest usable one, onward. Other ranks may be writing those.
    To make ``room_for`` a step, it looks only at earlier ones, and keeps one instead of two.
    """

    # A site is a group of ranks that were started together and share this directory. A base is
    # another rank's file, which holds the tensors that a file omits.
    def is_complete(saved: SavedStep) -> bool:
        """Return whether the manifest has the files of the site's members, and their bases."""
        if (manifest := read_manifest(saved.path)) is None or not manifest.run:
            return False
        expected = {rank_file(rank) for rank in manifest.run["members"] if rank in ranks}
        bases = {*manifest.bases.values()}
        return bool(expected) and expected | bases <= manifest.files.keys()

    kept = _KEPT if room_for is None else 1
    # All of these lists have the newest first.
    steps = [saved for saved in directory.list_steps() if room_for is None or saved.step < room_for]
    complete = [saved for saved in steps if is_complete(saved)]
    begun = [saved for saved in steps if saved.manifest is not None][:kept]
    usable = next((saved for saved in steps if saved.has_model), next(iter(complete), None))
    # Delete nothing until there is a checkpoint to fall back on.
    if usable is None or len(begun) < kept:
        return
    for saved in steps:
        if saved.step < min(begun[-1].step, usable.step) and saved not in complete[:kept]:
            # The manifest first, so that an interrupted deletion leaves no damaged checkpoint.
            (saved.path / MANIFEST).unlink(missing_ok=True)
            shutil.rmtree(saved.path, ignore_errors=True)
