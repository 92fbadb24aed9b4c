"""Puts the mean of the replicas into the files that one rank has saved after its last step.

A save cannot wait for the mean, since the other ranks may be in another collective. So when the
script has ended, its file is loaded and saved again with the mean in place of the rank's weights.
Files are recognized by their content, which follows renames, copies and writes from memory. If a
file has the weights in a form that cannot be replaced, the mean is written beside it.

Invariant: a file changes only if it has the weights that the last step has left on this rank, and
then it keeps none of them.
"""

from __future__ import annotations

import functools
import hashlib
import io
import logging
import os
import pickle
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from dectool._io._atomic import written_whole
from dectool._training._tensors import hash_sample
from dectool._training.replay._dry_files import _is_internal_call
from dectool._training.replay._file_routes import locate
from dectool._user_code._files import WRITES, to_absolute
from dectool.integrations.script import _state
from dectool.integrations.script._user_lines import calling_line
from dectool.integrations.script.clock import _clock
from dectool.integrations.script.findings import _exports, _saving
from dectool.integrations.script.findings._saved_weights import (
    Contents,
    has_weights_in_bytes,
    inspect_value,
)

if TYPE_CHECKING:
    from dectool.optim._engine._step import StrategyStepper
    from dectool.optim._replica import Replica

_ELEMENTS = 1024
"""Size of the sample of a flat buffer."""
_SUFFIX = ".mean.pt"


class Format(NamedTuple):
    """How to repeat a save.

    Attributes:
        load: Returns the value, given the file's content.
        write: Saves a value to a path in the same way.
    """

    load: Callable[[bytes], Any]
    write: Callable[[Any, Path], object]


class _Save(NamedTuple):
    """A save of the current weights that can be repeated.

    Attributes:
        line: The script's line.
        size: That of the result [byte].
        format: How to repeat it.
        main: The script's module, in which pickle looks for its classes.
    """

    line: str
    size: int
    format: Format
    main: ModuleType


class _File(NamedTuple):
    """A file that the script has written since the last step.

    Attributes:
        line: The script's line.
        has_weights: Whether it is known to have current weights.
        is_part: Whether it is known to be smaller than a model.
    """

    line: str
    has_weights: bool = False
    is_part: bool = False


_saves: dict[bytes, _Save] = {}
"""The saves since the last step, by the SHA-256 of their result."""
_files: dict[str, _File] = {}
"""The files by their absolute path."""
_has_saved_mean = False
"""Whether the script itself has saved the mean since the last step, within ``averaged()``."""
_samples: dict[object, list[torch.Tensor]] = {}
"""By replica, a few weights as its last step has left them."""


def _sample_weights(replica: Replica) -> list[torch.Tensor]:
    """Return copies of evenly spaced weights, without waiting for their device.

    It runs in every step, where each operator costs more than the elements do.
    """
    return [torch.slice_copy(x, step=1 + x.numel() // _ELEMENTS) for x in replica.x.flats]


def note_update(replica: Replica) -> None:
    """Forget earlier saves, and sample the weights, to notice if the script replaces them."""
    global _has_saved_mean
    _has_saved_mean = False
    _saves.clear()
    _files.clear()
    with _clock.pause_timing():
        if replica not in _samples and _state.rank and _find_steppers(_state.rank):
            _install_audit_hook()
        _samples[replica] = _sample_weights(replica)


def _follow_files(event: str, args: tuple[Any, ...]) -> None:
    """Note the files that the script writes, and where it moves them; an audit hook."""
    if event == "open" and args[2] & WRITES:
        with suppress(OSError):  # the working directory may be gone
            if (path := to_absolute(args[0])) and not _is_internal_call():
                _files[path] = _File(calling_line())
                _exports.note_write(path)
    elif event in ("os.link", "os.rename"):
        old, new = (f"{to_absolute(path)}" for path in args[:2])
        _exports.note_move(old, new)
        for path, file in [*_files.items()]:
            if f"{path}/".startswith(f"{old}/"):
                _files[new + path.removeprefix(old)] = file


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
def watch_save(value: Any, file: Any, format: Format | None) -> Iterator[None]:
    """Remember the save in the block if it has the current weights.

    Without a ``format``, its file is never changed.
    """
    global _has_saved_mean
    rank = _state.rank
    # A loader's worker has an outdated copy of the model, and may be unable to use its GPU.
    if rank is None or rank.pid != os.getpid() or rank.comm.rejoining:
        yield
        return
    with _clock.pause_timing():
        _exports.note_write(file)
        steppers = _find_steppers(rank)
        contents = inspect_value(value, steppers) if steppers else None
        if averaged := [o._stepper for o in rank.optimizers if o._is_averaged]:
            _has_saved_mean |= inspect_value(value, averaged).has_weights
    if contents is None or not contents.has_weights:
        yield
        return
    _install_audit_hook()
    path = to_absolute(file) or to_absolute(getattr(file, "name", None))
    # An open file may hold other things before the model, which a new save would drop.
    is_alone = not hasattr(file, "seekable") or (file.seekable() and not file.tell())
    yield
    if path is not None:
        _files[path] = _File(calling_line(), has_weights=True, is_part=contents.is_part)
    if format is None or not is_alone or not contents.is_recognized or any(map(_is_cast, steppers)):
        return
    with _clock.pause_timing(), suppress(OSError):
        if isinstance(file, io.BytesIO) or os.path.isfile(path or ""):
            with io.BytesIO(file.getvalue()) if path is None else open(path, "rb") as content:
                digest = hashlib.file_digest(content, "sha256").digest()
                size = content.seek(0, os.SEEK_END)
            _saves[digest] = _Save(calling_line(), size, format, sys.modules["__main__"])


def _is_cast(stepper: StrategyStepper) -> bool:
    """Return whether the script has changed the dtype of the model itself."""
    return {p.dtype for p in stepper.r.trained} != {x.dtype for x in stepper.r.x.flats}


def _is_unchanged(stepper: StrategyStepper) -> bool:
    """Return whether the script has left the weights and the state as the last step has."""
    stepper.lifecycle.finish_average()
    r = stepper.r
    r.parameters.undo_conversion()
    if r not in _samples or r.parameters.is_converted() or stepper.lifecycle.awaits_resume:
        return False
    with torch.no_grad():
        r.parameters.take_back()
    return hash_sample(_samples[r], _ELEMENTS + 1) == hash_sample(_sample_weights(r), _ELEMENTS + 1)


def allgather_json(rank: _state.RankContext, value: object) -> list[Any]:
    """Return each surviving rank's value, which must be JSON-serializable; collective."""
    from dectool.optim._checkpoint._collectives import LiveRanks
    from dectool.optim._params._collectives import run_among_survivors

    gathered = run_among_survivors(
        rank.comm, lambda group: LiveRanks(group, range(group.size)).gather(value)
    )
    return [*gathered.values()]


def save_mean(rank: _state.RankContext) -> bool:
    """Put the mean into or beside the last saves; collective. Return whether it has been saved.

    Trained parameters keep their values, but get back the dtype and the device of their training.
    """
    if not (steppers := _find_steppers(rank)):
        return False
    is_converted = any(s.r.parameters.is_converted() for s in steppers)
    unchanged = [*map(_is_unchanged, steppers)]
    tensors = (x for s in steppers for x in (*s.r.trained, *_samples.get(s.r, ())))
    weights = hash_sample(_saving.select_dense(tensors), 32)
    files = dict(_find_files(steppers))
    lines = {path: file.line for path, file in files.items()}
    rows = allgather_json(rank, [int(rank.comm.rank), unchanged, weights, is_converted, lines])
    ranks, votes, samples, conversions, all_lines = zip(*rows, strict=True)
    steppers = [s for s, *vote in zip(steppers, *votes, strict=False) if all(vote)]
    if len({*samples}) == 1:
        if all(map(all, votes)):  # a cast may have made the common model look different
            _saving.forget_saves(rank, ())
        return False
    if not (due := _select_due(dict(zip(ranks, all_lines, strict=True)))):
        return _has_saved_mean
    files = {path: file for path, file in files.items() if path in due}
    if not steppers:
        if files and all(unchanged):
            _tell(rank, "saved its own model, not the mean: other ranks have replaced theirs since")
        return False
    # The files are loaded first, while their tensors can be compared with the model's.
    loaded = _load_files(files, steppers)
    with ExitStack() as stack:
        for stepper in steppers:
            if any(conversions):
                _align_buffers(stepper)
            stack.enter_context(stepper.averaged())
        written = [path for path, file in loaded.items() if _write_mean(path, *file)]
        all_written = {path for paths in allgather_json(rank, written) for path in paths}
        left = [path for path in files if path not in all_written and due[path] == rank.comm.rank]
        beside = _write_beside(left, steppers)
    _report(rank, written, beside, all_written)
    if files and len(beside) == len(left):
        saves: list[_File | _Save] = [*files.values(), *_saves.values()]
        _saving.forget_saves(rank, {save.line for save in saves})
    return bool(written or beside)


def _find_files(steppers: Sequence[StrategyStepper]) -> Iterator[tuple[str, _File]]:
    """Yield the path and the record of each file that has current weights."""
    # In a study, a file also has a path in the overlay.
    paths = {locate(path): path for path in sorted([*_files], key=len, reverse=True)}
    for path in filter(os.path.isfile, sorted(paths.values())):
        file = _files[path]
        if file.has_weights or _read_save(path) or has_weights_in_bytes(path, steppers):
            yield path, file


def _select_due(lines: Mapping[int, Mapping[str, str]]) -> dict[str, int]:
    """Map the paths that stand for the model of all ranks to the first rank that has written each.

    ``lines`` has the line that has written each path, by rank. A line that several ranks have
    executed with different paths saves the state of each.
    """
    writers = Counter(path for rank_lines in lines.values() for path in rank_lines)
    callers = Counter(line for rank_lines in lines.values() for line in {*rank_lines.values()})
    return {
        path: rank
        for rank, rank_lines in reversed([*lines.items()])
        for path, line in rank_lines.items()
        if callers[line] == 1 or writers[path] > 1
    }


def _align_buffers(stepper: StrategyStepper) -> None:
    """Give the buffers one dtype and device on all ranks, of which some have cast or moved them."""
    weight = stepper.r.trained[0]
    for buffer in stepper.model.buffers():
        dtype = weight.dtype if buffer.is_floating_point() else buffer.dtype
        buffer.data = buffer.to(weight.device, dtype)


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


def _read_save(path: str) -> tuple[_Save, bytes] | None:
    """Return the save whose result a file has, and that result."""
    with suppress(OSError):
        if os.path.getsize(path) in {save.size for save in _saves.values()}:
            content = Path(path).read_bytes()
            if (save := _saves.get(hashlib.sha256(content).digest())) is not None:
                return save, content
    return None


def _load_files(
    files: Mapping[str, _File], steppers: Sequence[StrategyStepper]
) -> dict[str, tuple[_Save, object, Contents]]:
    """Return the files that can get the mean, each with its save, its value and its contents."""
    loaded = {}
    for path in files:
        # Only the very bytes that this process has written are unpickled.
        if (parsed := _read_save(path)) is not None:
            save, content = parsed
            with _attempt(save):
                value = save.format.load(content)
                if (contents := inspect_value(value, steppers)).is_recognized:
                    loaded[path] = save, value, contents
    # The parts of a model that one line has saved get the mean together, or not at all.
    incomplete = {file.line for path, file in files.items() if file.is_part and path not in loaded}
    parts = {path for path, file in files.items() if file.is_part and file.line in incomplete}
    return {path: file for path, file in loaded.items() if path not in parts}


def _write_mean(path: str, save: _Save, value: object, contents: Contents) -> bool:
    """Replace a file atomically, while the models are averaged; return whether that has worked."""
    is_written = False
    with _attempt(save):
        for saved, weight in contents.pairs:
            saved.copy_(weight)
        with written_whole(path) as draft:
            save.format.write(value, draft)
        is_written = True
    return is_written


def _write_beside(paths: Sequence[str], steppers: Sequence[StrategyStepper]) -> list[str]:
    """Write the averaged models beside files, as a ``state_dict`` or a list of them.

    Returns the paths for which that has worked.
    """
    modules = dict.fromkeys(s.model.module for s in steppers if paths)
    states = [module.state_dict() for module in modules if module is not None]
    states = states or [{str(i): p.data for s in steppers for i, p in enumerate(s.r.trained)}]
    done: list[str] = []
    for path in paths:
        with suppress(OSError, RuntimeError):
            # An export may have a file for each tensor, so the further ones get links.
            if not (done and _link(done[0] + _SUFFIX, path + _SUFFIX)):
                with written_whole(path + _SUFFIX) as draft:
                    torch.serialization.save(states if len(states) > 1 else states[0], draft)
            done.append(path)
    return done


def _link(source: str, target: str) -> bool:
    """Replace a file by a hard link; return whether the file system allows that."""
    with suppress(OSError):
        Path(target).unlink(missing_ok=True)
        os.link(source, target)
        return True
    return False


def _report(
    rank: _state.RankContext, written: Sequence[str], beside: Sequence[str], all_written: set[str]
) -> None:
    """Say in one message where the mean is, and which of this rank's files lack it."""
    texts = []
    if written:
        texts.append(f"saved {', '.join(written)} again, with the mean of the ranks' models")
    if beside:
        means = ", ".join(path + _SUFFIX for path in beside)
        texts.append(f"left {', '.join(beside)} unchanged, and saved the mean model as {means}")
    if not texts:
        return
    text = "; it ".join(texts)
    if others := _exports.find_exports(rank, all_written):
        text += (
            ". Its other files of tensors or arrays since its last step hold one replica, not the "
            f"mean: {', '.join(others)}. To export the mean, load it from the saved file, or write "
            "them within `with model.averaged():` on all ranks"
        )
    _tell(rank, text)


def _tell(rank: _state.RankContext, text: str) -> None:
    if rank.options.isolation is None:  # a study would repeat it for every run
        logging.getLogger("dectool").warning("rank %d %s", rank.comm.rank, text)
