"""Notices when a script saves one rank's model while the ranks' models differ.

No rank may wait for another to find that out, so each notes a checksum of a few weights after every
step, and the checksums are compared when the run has ended.
"""

from __future__ import annotations

import functools
import logging
import os
import shutil
import warnings
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch

from dectool.communicator import when_imported
from dectool.integrations.script import _clock, _state, _workspace
from dectool.integrations.script._findings import Replicas
from dectool.integrations.script._lines import calling_line
from dectool.optim._strategy import averages_gradients

_TENSORS, _ELEMENTS = 4, 32
"""Size of the sample of the weights."""

replicas = Replicas({}, {})
_SUFFIXES = (".bin", ".ckpt", ".distcp", ".pt", ".pth", ".safetensors", ".tar")
"""The files of checkpoints."""

_saved_while_dry: set[str] = set()


def _find_watched(rank: _state.Rank) -> Any:
    """Return the optimizer under which the ranks' models may differ, if there is one."""
    optimizer = rank.optimizers[-1] if rank.optimizers and rank.comm.size > 1 else None
    if optimizer is None or averages_gradients(optimizer._strategy):
        return None
    return None if optimizer._is_averaged else optimizer


def _sample(optimizer: Any) -> list[torch.Tensor]:
    plain = [p for p in optimizer._replica.trained if type(p.data) is torch.Tensor]
    return [p for p in plain[:: 1 + len(plain) // _TENSORS] if not p.is_meta]


def _checksum(optimizer: Any) -> int:
    values = [p.detach().flatten() for p in _sample(optimizer)]
    return zlib.crc32(repr([x[:: 1 + len(x) // _ELEMENTS].tolist() for x in values]).encode())


def note_replica(rank: _state.Rank) -> None:
    """Record this rank's weights after its latest step."""
    # On a real GPU, reading the weights would wait for the device in every step.
    if (optimizer := _find_watched(rank)) is not None and not optimizer._replica.on_device:
        with _clock.active.stopwatch.paused() if _clock.active else nullcontext():
            replicas.checksums[optimizer._replica.timing.steps] = _checksum(optimizer)


def _shapes(value: Any, depth: int = 4) -> Iterator[torch.Size]:
    if isinstance(value, torch.nn.Module):
        value = list(value.parameters())
    if isinstance(value, torch.Tensor):
        yield value.shape
    elif depth and isinstance(value, (Mapping, list, tuple)):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _shapes(item, depth - 1)


def _skips_save(target: Any) -> bool:
    """Return whether a rank that catches up after a restart would overwrite an earlier save."""
    rank = _state.rank
    if rank is None or not isinstance(target, (str, os.PathLike)) or not rank.comm.rejoining:
        return False
    _protect_checkpoints()
    if os.path.exists(target):
        return True
    if not _saved_while_dry:
        warnings.warn(
            f"rank {rank.comm.rank} saves {os.fspath(target)!r} while it catches up after a "
            "restart, so the file has a peer's later weights and no optimizer state; do not resume "
            "from files that it adds until it has rejoined. Existing files are kept",
            RuntimeWarning,
            stacklevel=3,
        )
    _saved_while_dry.add(os.path.abspath(target))
    return False


@functools.cache
def _protect_checkpoints() -> None:
    # Atomic saves write a temporary file, and rename it over the last checkpoint.
    vars(os).update(replace=_keep_existing(os.replace), rename=_keep_existing(os.rename))
    # After a save, frameworks delete all but the last few checkpoints.
    vars(os).update(remove=_spare_checkpoints(os.remove), unlink=_spare_checkpoints(os.unlink))
    vars(shutil).update(rmtree=_spare_checkpoints(shutil.rmtree))


def _spare_checkpoints(remove: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(remove)
    def guarded(path: Any, *args: Any, **named: Any) -> None:
        if _state.rank is not None and _state.rank.comm.rejoining and "dir_fd" not in named:
            top = Path(os.path.abspath(os.fsdecode(path)))
            files = (one for one in (top, *top.glob("**/*")) if one.suffix in _SUFFIXES)
            if any(one.is_file() and str(one) not in _saved_while_dry for one in files):
                return
        remove(path, *args, **named)

    return guarded


def _keep_existing(rename: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(rename)
    def guarded(src: Any, dst: Any, **named: Any) -> None:
        is_dry = _state.rank is not None and _state.rank.comm.rejoining
        if is_dry and os.path.abspath(src) in _saved_while_dry and os.path.isfile(dst):
            os.remove(src)
        else:
            rename(src, dst, **named)

    return guarded


def _watch(module: Any, name: str) -> None:
    save: Callable[..., Any] = getattr(module, name)

    @functools.wraps(save)
    def watched(*args: Any, **named: Any) -> Any:
        if _workspace.active is not None:  # these functions open the file in native code
            for argument in (*args[1:2], named.get("f"), named.get("filename")):
                _workspace.active.before_write(argument, keep=False)
        if _skips_save(args[1] if args[1:] else named.get("f", named.get("filename"))):
            return None
        optimizer = _state.rank and _find_watched(_state.rank)
        if optimizer and (sample := _sample(optimizer)):
            shapes = set(_shapes([args, named], 6))
            if 2 * sum(p.shape in shapes for p in sample) >= len(sample):
                step = optimizer._replica.timing.steps
                replicas.saves[step] = calling_line(), _checksum(optimizer)
        return save(*args, **named)

    setattr(module, name, watched)


def save_without_rank_0(rank: _state.Rank) -> None:
    """Save the final model of a real run that has lost rank 0, on which scripts save theirs."""
    comm = rank.comm
    if comm.backend != "elastic" or not rank.optimizers or comm.rejoining or not comm.rank:
        return
    if set(range(comm.rank)) <= set(comm.gone):
        from dectool.optim._engine import _snapshot

        ops: Any = comm._operations
        path = Path(ops.mailbox.options.checkpoint_dir, f"rank-{comm.rank}.pt")
        _snapshot.save(rank.optimizers[-1]._stepper, path)
        logging.getLogger("dectool.elastic").warning(
            "the script has ended without rank 0, so it may have saved nothing since that was "
            "lost; the final model and optimizer of rank %d are in %s",
            comm.rank,
            path,
        )


def install() -> None:
    """Watch the functions that write models."""
    _watch(torch, "save")
    when_imported("safetensors.torch", lambda module: _watch(module, "save_file"))
