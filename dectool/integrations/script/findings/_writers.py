"""Watches the functions with which scripts save models.

Each of them still writes exactly what it was given. Before it does, ``_saving`` notes whose weights
are saved, ``_last_save`` how to repeat the save, and ``_exports`` which file is written.
"""

from __future__ import annotations

import os
import pkgutil
from collections.abc import Callable
from types import ModuleType
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from dectool._training._script_patches import MODEL_WRITERS, NATIVE_WRITERS
from dectool._training.replay._file_routes import locate
from dectool._utils._patches import PLANNERS
from dectool._utils._unpickling import unpickle_tensors
from dectool.communicator import _ambient, when_imported
from dectool.errors import UnsupportedOperation
from dectool.integrations.script import _state
from dectool.integrations.script.findings import _exports, _last_save, _saving

if TYPE_CHECKING:
    from torch.distributed.checkpoint.default_planner import DefaultSavePlanner


_LEADING = "obj", "tensors", "f", "filename"
"""The names of the value and of the file, in PyTorch and in safetensors."""
_NUMPY_SUFFIXES = {"save": ".npy", "savez": ".npz", "savez_compressed": ".npz", "savetxt": ""}


def _watch_planner(planners: ModuleType) -> None:
    """Patch the planner of ``torch.distributed.checkpoint``, to notice saves of one worker's model.

    A checkpoint with "dectool." entries holds all workers' models. Without them it has only worker
    0's, which is noted for a warning in case the workers' models differ.
    """
    create = planners.DefaultSavePlanner.create_local_plan

    @MODEL_WRITERS.replace(planners.DefaultSavePlanner, "create_local_plan")
    def create_local_plan(planner: DefaultSavePlanner) -> object:
        workers = _state.rank.workers if _state.rank else None
        is_whole = any(str(key).startswith("dectool.") for key in planner.state_dict)
        if is_whole:
            _saving.note_full_checkpoint()
        # A rank's number among the holders of its shard is that of its worker.
        elif workers and not workers.peers.rank:
            _saving.note_save(planner.state_dict)
        return create(planner)


def _watch(module: ModuleType, name: str, load: Callable[[bytes], Any]) -> None:
    """Wrap a function like ``torch.save``, whose arguments are a value and then a file.

    The wrapper notes whose weights are saved. ``load`` returns the value from a file's content.
    """
    save = getattr(module, name)

    @MODEL_WRITERS.replace(module, name)
    def watched(*args: object, **named: object) -> object:
        # A study's overlay is that of the whole run, so it does not hide what one rank replays.
        if (rank := _state.rank) and rank.options.isolation and rank.comm.rejoining:
            raise UnsupportedOperation(
                "a restarted rank saves a model while it replays its steps, which a study does not "
                "support; turn the script's saves off, or try this fault with dectool run"
            )
        _saving.note_save([args, named])
        _saving.note_other_weights([args, named])
        value, file, *rest = *args, *(named.pop(key) for key in _LEADING if key in named)
        format = _last_save.Format(load, lambda x, to: save(x, locate(to), *rest, **named))
        with _last_save.watch_save(value, file, format):
            return save(value, file, *rest, **named)


def _watch_numpy(name: str, suffix: str) -> None:
    """Wrap a function like ``np.save``, which appends ``suffix`` to a path that lacks it."""
    save = getattr(np, name)

    @MODEL_WRITERS.replace(np, name)
    def watched(*args: object, **named: object) -> object:
        file = args[0] if args else named.get("file", named.get("fname"))
        if isinstance(file, (str, os.PathLike)):
            file = os.fsdecode(file).removesuffix(suffix) + suffix
        with _last_save.watch_save([*args[1:], *named.values()], file, None):
            result = save(*args, **named)
        if isinstance(file, str):  # the content of a text file would not tell
            _exports.note_write(file, has_arrays=True)
        return result


def _watch_export(module: ModuleType) -> None:
    """Wrap ``torch.export.save``, whose native code writes the file."""
    save = module.save

    @MODEL_WRITERS.replace(module, "save")
    def watched(ep: Any, f: object, **named: object) -> object:
        with _last_save.watch_save(ep.state_dict, f, None):
            return save(ep, f, **named)


def _watch_native(owner: object, name: str) -> None:
    """Wrap a writer whose second argument is a path, which it opens without an audit event."""
    write = getattr(owner, name)

    @MODEL_WRITERS.replace(owner, name)
    def watched(*args: object, **named: object) -> object:
        _exports.note_write(args[1] if len(args) > 1 else named.get("filename"))
        return write(*args, **named)


def _watch_state_dict() -> None:
    """Watch the reads of models; a hook on the module would be pickled with it."""
    read = torch.nn.Module.state_dict

    @MODEL_WRITERS.replace(torch.nn.Module, "state_dict")
    def state_dict(module: torch.nn.Module, *args: Any, **named: Any) -> Any:
        _saving.note_state_dict(module)
        return read(module, *args, **named)


def install() -> None:
    """Watch the functions that write models."""
    # `_last_save` passes only bytes that have the SHA-256 of this process's own save.
    _watch(torch, "save", lambda content: unpickle_tensors(content, "this process", device=None))
    for name, suffix in _NUMPY_SUFFIXES.items():
        _watch_numpy(name, suffix)
    _watch_export(torch.export)
    for path in NATIVE_WRITERS:
        owner, _, name = path.rpartition(".")
        _watch_native(pkgutil.resolve_name(owner), name)
    _watch_state_dict()
    _ambient.after_update.append(_last_save.note_update)
    when_imported(PLANNERS, _watch_planner)
    when_imported("safetensors.torch", lambda module: _watch(module, "save_file", module.load))
    when_imported("safetensors.numpy", lambda module: _watch_native(module, "save_file"))
