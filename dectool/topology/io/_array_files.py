"""Readers for NumPy, SciPy, MATLAB and Matrix Market matrix files."""

from __future__ import annotations

import io
import re
import zipfile
from collections.abc import Iterator, Mapping
from typing import Any, cast

import numpy as np
from scipy import sparse

from dectool._io._input_files import Source
from dectool._utils._text import listing
from dectool.errors import DataError

_SPARSE = "shape.npy"
"""An archive member that scipy.sparse.save_npz writes."""
_BANNER = re.compile(r"\s*%+ *MatrixMarket\b(.*)", re.IGNORECASE)
"""The first line of Matrix Market, which some collections write with a single percent sign."""


def read_archive(path: str, key: str | None) -> Any | None:
    """Return the matrix of a ``.npz`` file; ``None`` if it has another format."""
    if not zipfile.is_zipfile(path):
        return None
    with zipfile.ZipFile(path) as archive:
        names = archive.namelist()
    if not names or not all(name.endswith(".npy") for name in names):
        return None
    if _SPARSE in names and "data.npy" in names:
        return sparse.load_npz(path)
    try:
        with np.load(path, allow_pickle=False) as arrays:
            return _select_array(path, dict(arrays), key)
    except ValueError as error:
        raise _pickle_error(path) if "pickle" in str(error) else error from None


def read_binary(source: Source, first: bytes, key: str | None) -> Any | None:
    """Return the matrix of a ``.npy`` or ``.mat`` file; ``None`` if it has another format."""
    if first.startswith(b"\x93NUMPY"):
        with source.binary() as stream:
            try:
                return np.load(io.BytesIO(stream.read()), allow_pickle=False)
            except ValueError:
                raise _pickle_error(source.name) from None
    if first.startswith(b"MATLAB"):
        from scipy.io import loadmat

        with source.binary() as stream:
            try:
                content = loadmat(cast(Any, io.BytesIO(stream.read())), spmatrix=False)
            except NotImplementedError:
                raise DataError(
                    f"{source.name} is a MATLAB 7.3 file; write it with save(..., '-v7')"
                ) from None
        return _select_array(source.name, dict(_iter_variables("", content)), key)
    return None


def read_market(name: str, text: str) -> Any | None:
    """Return the matrix of a Matrix Market file; ``None`` if it has another format."""
    if not (banner := _BANNER.match(text)):
        return None
    from scipy.io import mmread

    kind = banner[1].lower().split()
    if other := {"vector", "complex", "skew-symmetric"}.intersection(kind):
        raise DataError(
            f"{name} is a Matrix Market file of the kind {min(other)!r}, which is not supported; "
            "write a real, integer or pattern matrix that is general or symmetric"
        )
    lines = [line.strip() for line in text[banner.end() :].split("\n")]
    lines = [line for line in lines if line and line[0] != "%"]
    # SciPy ignores the rest of a line, so it would read 0,5 as 0, and an integer 0.5 as 0.
    value = {"pattern": "", "integer": r"[+-]?\d+(?:\.0*)?"}.get(
        "".join(kind[2:3]), r"[+-]?[\d.]+(?:[eE][+-]?\d+)?"
    )
    indices = [r"\d+", r"\d+"] if "coordinate" in kind else []
    entry = re.compile(r"\s+".join([*indices, value] if value else indices))
    try:
        if wrong := next((line for line in lines[1:] if not entry.fullmatch(line)), None):
            raise ValueError(f"{wrong!r} is not an entry of a {' '.join(kind)}")
        content = "\n".join([" ".join(["%%MatrixMarket", *kind]), *lines, ""])
        matrix = mmread(io.BytesIO(content.encode()), spmatrix=False)
    except (ValueError, OverflowError) as error:
        raise DataError(
            f"{name} is not a valid Matrix Market file: {error}; write it with scipy.io.mmwrite"
        ) from None
    if matrix.shape[0] != matrix.shape[1]:
        raise DataError(
            f"{name} is a Matrix Market file of shape {matrix.shape}, as of a bipartite graph or "
            "an incidence matrix; write the square adjacency matrix"
        )
    return matrix


def _iter_variables(prefix: str, content: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield variables, and fields of structures as "Problem.A"."""
    for name, value in content.items():
        if name.startswith("__"):
            continue
        if isinstance(value, np.ndarray) and value.dtype.names and value.size == 1:
            fields = {field: value[field].item() for field in value.dtype.names}
            yield from _iter_variables(f"{prefix}{name}.", fields)
        else:
            yield prefix + name, value


def _select_array(name: str, arrays: dict[str, Any], key: str | None) -> Any:
    """Return the array named ``key``, or the only square one if that is None."""
    if key is not None:
        if key not in arrays:
            raise DataError(f"{name} has no {key!r}; it contains {listing(list(arrays))}")
        return arrays[key]
    square = [
        title
        for title, value in arrays.items()
        if getattr(value, "ndim", 0) == 2
        and value.shape[0] == value.shape[1]
        and value.dtype.kind in "biufc"
        and (value.shape[0] > 1 or len(arrays) == 1)
    ]
    if len(square) != 1:
        what = f"{len(square)} square matrices" if square else "no square matrix"
        fix = f"choose one with key={square[0]!r}" if square else "save the matrix in it"
        raise DataError(f"{name} contains {what} ({listing(square or list(arrays))}); {fix}")
    return arrays[square[0]]


def _pickle_error(name: str) -> DataError:
    return DataError(
        f"{name} contains pickled objects, which could run code when they are read; save a matrix "
        "with numpy.save(file, W), or a sparse one with scipy.sparse.save_npz(file, W)"
    )
