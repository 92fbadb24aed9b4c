"""Versioned ``.npz`` files: arrays and a JSON header, without pickle."""

from __future__ import annotations

import errno
import json
import os
import zipfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
from numpy.lib import format as npy

from dectool._io._atomic import written_whole
from dectool._io._lookup import wrap_read_error
from dectool._io._paths import expand_home
from dectool.errors import DataError


def write_archive(
    path: str | os.PathLike[str], version: int, head: Mapping[str, Any], arrays: Mapping[str, Any]
) -> Path:
    """Write a header and arrays atomically; return the path."""
    path = expand_home(path)
    encoded = np.frombuffer(json.dumps({"format": version, **head}).encode(), np.uint8)
    with written_whole(path) as temporary, temporary.open("wb") as stream:
        np.savez(stream, allow_pickle=False, **arrays, head=encoded)
    return Path(path)


@contextmanager
def read_archive(
    path: str | os.PathLike[str],
    version: int,
    owner: str,
    prefix: str | tuple[str, ...] | None = None,
) -> Iterator[tuple[dict[str, Any], dict[str, Any]]]:
    """Yield the header and arrays of a file; an error in the block means that it is invalid.

    Args:
        path: The file.
        version: The newest format that the caller reads.
        owner: Name of the class that writes such files, for error messages.
        prefix: If given, only the arrays whose names begin so are read. The others have their
            shape and dtype, but take no memory.

    Raises:
        DataError: The file is unreadable, corrupt, of another kind, or has a newer format.
    """
    path = expand_home(path)
    try:
        # Given a file name, np.load leaves a broken file open.
        with open(path, "rb") as stream, np.load(stream, allow_pickle=False) as archive:
            arrays = {
                name: archive[name]
                if name == "head" or name.startswith(prefix or "")
                else _read_placeholder(archive.zip, name)
                for name in archive.files
            }
        head = json.loads(arrays.pop("head").tobytes())
        if head["format"] > version:
            raise DataError(
                f"{os.fspath(path)} has format {head['format']}, but this version reads up to "
                f"{version}; upgrade dectool"
            )
        yield head, arrays
    except FileNotFoundError, IsADirectoryError, PermissionError, DataError:
        raise
    # NumPy and zipfile raise many types of errors for other files.
    except Exception as error:
        # zipfile reports a failed read as a bad file. EINVAL is from a seek to a corrupt offset.
        cause = error.__context__ if isinstance(error, zipfile.BadZipFile) else error
        if isinstance(cause, OSError) and cause.errno not in (None, errno.EINVAL):
            raise wrap_read_error(cause, path) from None
        raise DataError(
            f"{os.fspath(path)} is corrupt or was not written by {owner}.save; pass the path of a "
            f"saved {owner}"
        ) from error


def _read_placeholder(archive: zipfile.ZipFile, name: str) -> Any:
    """Return read-only zeros with the shape and dtype of a stored array."""
    with archive.open(f"{name}.npy") as member:
        is_first = npy.read_magic(member) == (1, 0)
        read_header = npy.read_array_header_1_0 if is_first else npy.read_array_header_2_0
        shape, _, dtype = read_header(member)
    return np.broadcast_to(np.zeros((), dtype), shape)
