"""Puts the mean of the replicas into the files that one rank has saved after its last step.

A save cannot wait for the mean, since the other ranks may be in another collective. So when the
script has ended, its file is loaded and saved again with the mean in place of the rank's weights.
Files are recognized by their content, which follows renames, copies and writes from memory.

Invariant: a file changes only if it has the weights that the last step has left on this rank.
"""

from __future__ import annotations

import functools
import hashlib
import io
import logging
import os
import pickle
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from dectool._io._atomic import written_whole
from dectool._training._tensors import hash_sample
from dectool._user_code._files import WRITES, to_absolute
from dectool.integrations.script import _state
from dectool.integrations.script._lines import calling_line
from dectool.integrations.script.clock import _clock
from dectool.integrations.script.findings import _saving

if TYPE_CHECKING:
    from dectool.optim._engine._step import StrategyStepper
    from dectool.optim._replica import Replica

_ELEMENTS = 1024
"""Size of the sample of a flat buffer."""


class _Save(NamedTuple):
    """A save of the current weights.

    Attributes:
        line: The script's line.
        path: Where it went; ``None`` for a buffer in memory.
        size: That of the result [byte].
        load: Returns the value, given the file's content.
        write: Saves a value to a path in the same way.
        main: The script's module, in which pickle looks for its classes.
    """

    line: str
    path: str | None
    size: int
    load: Callable[[bytes], Any]
    write: Callable[[Any, Path], object]
    main: ModuleType


_saves: dict[bytes, _Save] = {}
"""The saves since the last step, by the SHA-256 of their result."""
_paths: set[str] = set()
"""The paths that were written since the first of them."""
_samples: dict[object, list[torch.Tensor]] = {}
"""By replica, a few weights as its last step has left them."""


def _sample_weights(replica: Replica) -> list[torch.Tensor]:
    """Return copies of evenly spaced weights, without waiting for their device.

    It runs in every step, where each operator costs more than the elements do.
    """
    return [torch.slice_copy(x, step=1 + x.numel() // _ELEMENTS) for x in replica.x.flats]


def note_update(replica: Replica) -> None:
    """Forget earlier saves, and sample the weights, to notice if the script replaces them."""
    _saves.clear()
    _paths.clear()
    with _clock.pause_timing():
        _samples[replica] = _sample_weights(replica)


def _follow_files(event: str, args: tuple[Any, ...]) -> None:
    """Note the paths to which a save may have moved; an audit hook."""
    if _paths and event == "open" and args[2] & WRITES:
        _paths.add(to_absolute(args[0]) or "")
    elif _paths and event in ("os.link", "os.rename"):
        old, new = (f"{to_absolute(path)}" for path in args[:2])
        _paths.update(new + p.removeprefix(old) for p in [old, *_paths] if p.startswith(old))


@functools.cache
def _install_audit_hook() -> None:
    """Call :func:`_follow_files` from now on; an audit hook cannot be removed."""
    sys.addaudithook(_follow_files)


def _find_steppers(rank: _state.RankContext) -> list[StrategyStepper]:
    """Return the strategies under which each rank of the job now has its own whole model."""
    whole = (o for o in rank.optimizers if o._tensors.shards is None and not o._is_averaged)
    steppers = dict.fromkeys(optimizer._stepper for optimizer in whole)
    return [s for s in steppers if s.differs_between_ranks and s.r.comm.size == rank.comm.size]


@contextmanager
def watch_save(
    value: Any, file: Any, load: Callable[[bytes], Any], write: Callable[[Any, Path], object]
) -> Iterator[None]:
    """Remember the save in the block if it has the current weights; see :class:`_Save`."""
    rank = _state.rank
    with _clock.pause_timing():
        steppers = _find_steppers(rank) if rank and not rank.comm.rejoining else []
        is_current = steppers and _match(value, steppers)
    if not is_current:
        yield
        return
    _install_audit_hook()
    path = to_absolute(file) or to_absolute(getattr(file, "name", None))
    _paths.add(path or "")
    # An open file may hold other things before the model, which a new save would drop.
    is_alone = not hasattr(file, "seekable") or (file.seekable() and not file.tell())
    yield
    with _clock.pause_timing(), suppress(OSError):
        if isinstance(file, io.BytesIO) or os.path.isfile(path or ""):
            with io.BytesIO(file.getvalue()) if path is None else open(path, "rb") as content:
                digest = hashlib.file_digest(content, "sha256").digest() if is_alone else b""
                size = content.seek(0, os.SEEK_END)
            _saves[digest] = _Save(calling_line(), path, size, load, write, sys.modules["__main__"])


def _match(value: object, steppers: Sequence[StrategyStepper]) -> list[tuple[Any, torch.Tensor]]:
    """Return the tensors in a value that equal a model's, each with the model's own.

    A container counts if it has a whole model, or a part of one and no other weights. So an earlier
    model does not count, even if some of its tensors have not changed since.
    """
    models = [{*_saving.select_dense(s.r.trained)} for s in steppers]
    trained = set[torch.Tensor]().union(*models)
    shapes = {p.shape for p in trained}
    own = [x for s in steppers for x in (*s.model.names, *s.r.trained, *s.model.buffers())]
    pairs: list[tuple[Any, torch.Tensor]] = []
    for group in _saving.group_tensors([value]):
        pool = dict.fromkeys(_saving.select_dense(own))
        found = {}
        for x in filter(torch.is_floating_point, group):
            equal = (p for p in pool if p.shape == x.shape and torch.equal(x, p.detach().to(x)))
            if (weight := next(equal, None)) is not None:
                found[x] = weight
                # Move it to the end, so that equal tensors are matched in their order.
                pool[weight] = pool.pop(weight)
        weights = {*found.values()}
        is_part = all(x in found for x in group if x.is_floating_point() and x.shape in shapes)
        if weights & trained and (is_part or any(model <= weights for model in models)):
            pairs += found.items()
    return pairs


def _is_unchanged(stepper: StrategyStepper) -> bool:
    """Return whether the script has left the weights and the state as the last step has."""
    stepper.lifecycle.finish_average()
    r = stepper.r
    if r not in _samples or r.parameters.is_converted() or stepper.lifecycle.awaits_resume:
        return False
    with torch.no_grad():
        r.parameters.take_back()
    return hash_sample(_samples[r], _ELEMENTS + 1) == hash_sample(_sample_weights(r), _ELEMENTS + 1)


def allgather_json(rank: _state.RankContext, value: object) -> list[Any]:
    """Return each surviving rank's value, which must be JSON-serializable; collective."""
    from dectool.optim._checkpoint._together import LiveRanks
    from dectool.optim._params._collectives import run_among_survivors

    gathered = run_among_survivors(
        rank.comm, lambda group: LiveRanks(group, range(group.size)).gather(value)
    )
    return [*gathered.values()]


def save_mean(rank: _state.RankContext) -> bool:
    """Repeat the last saves with the mean; collective. Return whether this rank has saved it.

    A line that several ranks have executed saves the state of each, so its files stay. The models
    keep their weights.
    """
    if not (steppers := _find_steppers(rank)):
        return False
    unchanged = [*map(_is_unchanged, steppers)]
    tensors = (x for s in steppers for x in (*s.r.trained, *_samples.get(s.r, ())))
    weights = hash_sample(_saving.select_dense(tensors), 32)
    rows = allgather_json(rank, [unchanged, weights, [*{save.line for save in _saves.values()}]])
    votes, samples, lines = zip(*rows, strict=True)
    sole = {line for own in lines for line in own if sum(line in other for other in lines) == 1}
    steppers = [s for s, *vote in zip(steppers, *votes, strict=False) if all(vote)]
    if not sole or len({*samples}) == 1:
        return False
    due = {digest: save for digest, save in _saves.items() if save.line in sole}
    if not steppers:
        if due and all(unchanged):
            _tell(rank, "saved its own model, not the mean: other ranks have replaced theirs since")
        return False
    # The files are loaded first, while their tensors can be compared with the model's.
    loaded = dict(_load_files(due, steppers))
    with ExitStack() as stack:
        for stepper in steppers:
            stack.enter_context(stepper.averaged())
        written = {path: file[0] for path, file in loaded.items() if _write_mean(path, *file)}
        if written:
            _tell(rank, f"saved {', '.join(written)} again, with the mean of the ranks' models")
        for save in due.values():
            if save in written.values():
                _saving.forget_saves(save.line)
            elif save.path and save.path not in written and os.path.isfile(save.path):
                _write_beside(rank, save.path, steppers)
    return bool(written)


@contextmanager
def _attempt(save: _Save) -> Iterator[None]:
    """Let pickle find the script's classes in the block; a failure must not end a finished run."""
    of_files = OSError, getattr(sys.modules.get("safetensors"), "SafetensorError", OSError)
    of_classes = pickle.PickleError, AttributeError, ImportError, LookupError, TypeError, ValueError
    main = sys.modules["__main__"]
    sys.modules["__main__"] = save.main
    try:
        with suppress(*of_files, *of_classes, RuntimeError, MemoryError), torch.no_grad():
            yield
    finally:
        sys.modules["__main__"] = main


def _load_files(
    saves: dict[bytes, _Save], steppers: Sequence[StrategyStepper]
) -> Iterator[tuple[str, tuple[_Save, object, list[tuple[Any, torch.Tensor]]]]]:
    """Yield each path that has the result of a save, with the save, its value and the matches."""
    for save in saves.values():
        for path in sorted(_paths):
            with _attempt(save):
                content = Path(path).read_bytes() if os.path.getsize(path) == save.size else b""
                # Only the very bytes that this process has written are unpickled.
                if saves.get(hashlib.sha256(content).digest()) is save:
                    value = save.load(content)
                    if pairs := _match(value, steppers):
                        yield path, (save, value, pairs)


def _write_mean(
    path: str, save: _Save, value: object, pairs: list[tuple[Any, torch.Tensor]]
) -> bool:
    """Replace a file atomically, while the models are averaged; return whether that has worked."""
    is_written = False
    with _attempt(save):
        for saved, weight in pairs:
            saved.copy_(weight)
        with written_whole(path) as draft:
            save.write(value, draft)
        is_written = True
    return is_written


def _write_beside(rank: _state.RankContext, path: str, steppers: Sequence[StrategyStepper]) -> None:
    """Write the averaged models to a new file, as a ``state_dict`` or a list of them."""
    modules = dict.fromkeys(s.model.module for s in steppers)
    states = [module.state_dict() for module in modules if module is not None]
    states = states or [{str(i): p.data for s in steppers for i, p in enumerate(s.r.trained)}]
    with suppress(OSError, RuntimeError), written_whole(f"{path}.mean.pt") as draft:
        torch.serialization.save(states if len(states) > 1 else states[0], draft)
        _tell(rank, f"could not save {path} again; the mean of the ranks' models is {path}.mean.pt")


def _tell(rank: _state.RankContext, text: str) -> None:
    if rank.options.isolation is None:  # a study would repeat it for every run
        logging.getLogger("dectool").warning("rank %d %s", rank.comm.rank, text)
