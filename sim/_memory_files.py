"""Files in memory and their copy-on-write mappings, on each operating system."""

from __future__ import annotations

import mmap
import os
import tempfile
from typing import IO, Any

import numpy as np

from dectool._utils._system import IS_WINDOWS


def open_memory_file(size: int) -> IO[bytes]:
    """Return a file of ``size`` zero bytes that is deleted with its last mapping."""
    file: IO[bytes]
    if hasattr(os, "memfd_create"):
        file = os.fdopen(os.memfd_create("dectool"), "r+b")
    else:
        file = tempfile.TemporaryFile()  # noqa: SIM115
    file.truncate(size)
    return file


def map_privately(descriptor: int, offset: int, size: int) -> np.ndarray[Any, Any]:
    """Return some bytes of a file as an array whose changes nobody else sees.

    ``offset`` is a multiple of ``mmap.ALLOCATIONGRANULARITY``.
    """
    # By default, each mapping keeps a file descriptor open; Windows has no such option, or limit.
    options: dict[str, Any] = {} if IS_WINDOWS else {"trackfd": False}
    memory = mmap.mmap(descriptor, size, access=mmap.ACCESS_COPY, offset=offset, **options)
    return np.frombuffer(memory, np.uint8)
