"""Recognizes a checkpoint whose writer was killed.

A file is torn only if its own format proves that; one of an unknown format is taken as whole.
Nothing is unpickled.
"""

from __future__ import annotations

import json
import os
import pickle
import zipfile
from typing import BinaryIO

SUFFIXES = (".bin", ".ckpt", ".npz", ".pickle", ".pkl", ".pt", ".pth", ".safetensors", ".tar")
"""The endings of checkpoints."""


def is_torn(path: str) -> bool:
    """Return whether a file is named as a checkpoint, and is empty or cut short."""
    if not path.endswith(SUFFIXES) or not os.path.isfile(path):
        return False
    try:
        with open(path, "rb") as file:
            return _is_short(file, path, os.fstat(file.fileno()).st_size)
    except OSError:
        return False


def _is_short(file: BinaryIO, path: str, size: int) -> bool:
    """Return whether a safetensors, zip or pickle file ends before its format says it should."""
    start = file.read(16)
    if not start:
        return True
    if path.endswith(".safetensors"):
        if (header := 8 + int.from_bytes(start[:8], "little")) > size:
            return True
        file.seek(8)
        try:
            tensors = [*json.loads(file.read(header - 8)).values()]
        except ValueError, AttributeError:
            return False
        ends = [tensor["data_offsets"][1] for tensor in tensors if "data_offsets" in tensor]
        return bool(header + max(ends, default=0) > size)
    if start.startswith(b"PK\x03\x04"):  # a zip file, whose directory comes last
        return not zipfile.is_zipfile(file)
    # Only these protocols have frames; PyTorch's old format, which ends in raw data, has none.
    if start[:3] in (b"\x80\x04\x95", b"\x80\x05\x95"):
        file.seek(-1, os.SEEK_END)
        return file.read(1) != pickle.STOP
    return False
