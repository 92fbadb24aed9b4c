"""Finds the files of tensors or arrays that this rank has written since its last step.

What a script computes from its model, such as embeddings, cannot be replaced by the mean. A file's
kind follows from its content, so its name and the library that has written it do not matter.
"""

from __future__ import annotations

import bz2
import codecs
import gzip
import io
import lzma
import os
import re
import zipfile
import zlib
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import IO, Any

import numpy as np

from dectool._training.replay._dry_files import _find_caches, _is_internal_call
from dectool._user_code._files import to_absolute
from dectool.integrations.script import _state

_HEAD = 4096
"""The part of a file that tells its format [byte]."""
_SEARCHED = 16 << 20
"""The part of a pickle in which an array is looked for [byte]."""

_ARRAY_FORMATS = re.compile(
    rb"""
    \x93NUMPY
    | \x89HDF
    | GGUF
    | MATLAB\x20[57]
    | .{4}\x00{4}\{"  # safetensors: the length of a header in JSON
    | \x08[\x03-\x1f][\x12\x1a\x22\x28\x32\x3a\x42]  # ONNX: its version, and the next field
    """,
    re.VERBOSE | re.DOTALL,
)
_PICKLED_ARRAY = re.compile(rb"ndarray|_frombuffer|_rebuild_\w*(tensor|parameter)")
_DECOMPRESSORS: dict[bytes, Callable[[IO[bytes]], Any]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ": lzma.open,
}

_written: dict[str, bool] = {}
"""By absolute path, whether the file is known to have arrays."""
_steps: list[int] = []
"""The steps that each optimizer had taken when these files were written."""


def _forget_earlier_steps(rank: _state.RankContext) -> None:
    if (steps := [optimizer._replica.timing.steps for optimizer in rank.optimizers]) != _steps:
        _steps[:] = steps
        _written.clear()


def note_write(file: object, *, has_arrays: bool = False) -> None:
    """Note that the script writes a path or an open file."""
    rank = _state.rank
    if rank is None or not rank.optimizers or _is_internal_call():
        return
    if path := to_absolute(file) or to_absolute(getattr(file, "name", None)):
        _forget_earlier_steps(rank)
        _written[path] = has_arrays
        if any(optimizer._is_averaged for optimizer in rank.optimizers):  # it comes from the mean
            del _written[path]


def note_move(old: str, new: str) -> None:
    """Note that a file or a directory gets another absolute path."""
    _written.pop(new, None)
    for path, has_arrays in [*_written.items()]:
        if f"{path}/".startswith(f"{old}/"):
            _written[new + path.removeprefix(old)] = has_arrays


def find_exports(rank: _state.RankContext, excluded: Collection[str]) -> list[str]:
    """Return the paths of the files, without the excluded ones and the caches of libraries."""
    _forget_earlier_steps(rank)
    caches = _find_caches(only_libraries=True)
    real = {os.path.realpath(path) for path in excluded}
    return [
        path
        for path, has_arrays in sorted(_written.items())
        if os.path.isfile(path) and not path.startswith(caches)
        if os.path.realpath(path) not in real and (has_arrays or is_array_file(path))
    ]


def is_array_file(path: str) -> bool:
    """Return whether a file has tensors or arrays; nothing in it is unpickled."""
    # A file that cannot be read must not end a finished run.
    of_archives = zipfile.BadZipFile, zlib.error, lzma.LZMAError, EOFError, RuntimeError
    with suppress(OSError, ValueError, *of_archives), open(path, "rb") as file:
        return _has_arrays(file)
    return False


def _has_arrays(file: IO[bytes]) -> bool:
    head = file.read(_HEAD)
    file.seek(0)
    if _ARRAY_FORMATS.match(head):
        return True
    if re.match(rb"\x80[\x02-\x05]", head) and _PICKLED_ARRAY.search(file.read(_SEARCHED)):
        return True
    if head.startswith(b"PK\x03\x04"):  # as PyTorch and np.savez write
        with zipfile.ZipFile(file) as archive:
            return any(_has_arrays(archive.open(name)) for name in archive.namelist())
    if re.match(rb"x[\x01^\x9c\xda]", head):  # zlib, as joblib writes; a raw array may begin so too
        with suppress(zlib.error):
            return _has_arrays(io.BytesIO(zlib.decompressobj().decompress(head, _SEARCHED)))
    for signature, decompress in _DECOMPRESSORS.items():
        if head.startswith(signature):
            with decompress(file) as content:
                return _has_arrays(content)
    return _is_raw_array(head)


def _is_raw_array(head: bytes) -> bool:
    """Return whether bytes are no text, and read as floating-point numbers of a usual size."""
    with suppress(UnicodeDecodeError):
        codecs.getincrementaldecoder("utf-8")().decode(head)  # which may end within a character
        if b"\0" not in head:
            return False
    for size in (2, 4, 8):
        if len(head) >= 8 and len(head) % size == 0:
            with np.errstate(all="ignore"):
                values = np.abs(np.frombuffer(head, f"f{size}"))
                if values.max() < 1e3 and np.mean(values > 1e-4) > 0.25:
                    return True
    return False
