"""LIBSVM (svmlight) files: scikit-learn parses them, and a slower pass finds a malformed line."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
from scipy import sparse as sparse_matrices

from dectool._io._input_files import FilePath, Source
from dectool._utils._checks import check_int
from dectool._utils._optional import require
from dectool.errors import ArgumentError, DataError
from dectool.problems._memory import check_memory
from dectool.problems.data._dataset import Dataset
from dectool.problems.data._matrix import freeze
from dectool.problems.data._names import align_to
from dectool.problems.data._reading import Reading, at_line, number_fault, tidy_labels
from dectool.problems.data._unsupported import ONE_LABEL, check_not_json, check_one_label

_SMALL = 2**26
_HIGHEST = 2**31 - 1
"""The highest index that scikit-learn can read."""
_CONTENT = re.compile(r"\s*(?:[^\W\d]\S*)?[^#]*")
"""A line up to its comment; a "#" in a class name, such as C#, is text."""


def load_libsvm(
    path: FilePath,
    *,
    features: int | None = None,
    sparse: bool | None = None,
    zero_based: bool | None = None,
    encoding: str | None = None,
    like: Dataset | None = None,
) -> Dataset:
    r"""Load a dataset from a LIBSVM (svmlight) file.

    Each line is ``label index:value index:value ...`` with ascending indices; features that are not
    listed are 0; ``qid:`` and comments after ``#`` are ignored. Labels are numbers or class names,
    which are encoded as 0, 1, ... in sorted order. Files may be compressed with gzip, bzip2, xz or
    zip.

    Args:
        path: The file, a pipe, or "-" for standard input.
        features: Number of features; None for the largest index in the file.
        sparse: Whether to return the features as a SciPy ``csr_array`` instead of a NumPy array.
            ``None`` selects a dense array if it needs at most 64 MiB, or at most twice the memory
            of the sparse matrix.
        zero_based: Whether feature indices start at 0, as scikit-learn writes them, instead of 1.
            ``None`` assumes so if the file contains an index 0.
        encoding: Text encoding, such as "cp1252" or "utf-16"; ``None`` for UTF-8.
        like: A dataset whose classes and columns the result gets, such as the training set; see
            :doc:`/reference/file_formats`.

    Raises:
        DataError: The file is empty, or a line is malformed. The message gives the file, the line
            number, the offending value and the fix.
        ArgumentError: The file does not match ``like``.
        MissingDependencyError: scikit-learn is not installed.
        FileNotFoundError: There is no such file.

    Example:
        >>> import pathlib, tempfile
        >>> path = pathlib.Path(tempfile.mkdtemp()) / "tiny.svm"
        >>> _ = path.write_text("+1 1:0.5 3:2\n-1 2:1\n")
        >>> load_libsvm(path).X.tolist()
        [[0.5, 0.0, 2.0], [0.0, 1.0, 0.0]]
    """
    require("sklearn.datasets", extra="data", purpose="problems.load_libsvm()")
    data = read_libsvm(
        Source(path, encoding), features=features, sparse=sparse, zero_based=zero_based
    )
    return align_to(data, like)


def read_libsvm(
    source: Source,
    *,
    features: int | None = None,
    sparse: bool | None = None,
    zero_based: bool | None = None,
) -> Dataset:
    """Read a dataset from an open source; see :func:`load_libsvm`."""
    if features is not None:
        features = check_int("features", features, 1)
    for name, choice in (("sparse", sparse), ("zero_based", zero_based)):
        if choice not in (None, True, False):
            raise ArgumentError(f"{name}={choice!r} must be True, False or None (auto-detect)")
    check_not_json(source)
    sets = require("sklearn.datasets", extra="data", purpose="problems.load_libsvm()")
    names: dict[str, int] | None = {} if _has_names(source) else None
    with source.text() as stream:
        lines = _Lines(stream if names is None else _encode_labels(stream, names))
        try:
            # Keep the file's indices as they are; the base is detected and subtracted below.
            X, y = sets.load_svmlight_file(lines, zero_based=True)
        except (ValueError, OverflowError) as error:
            check_one_label(source)
            raise (
                _find_line_error(source, names, zero_based) or _unreadable_error(source, error)
            ) from None
    if X.shape[0] == 0:
        raise DataError(f"{source.name} is empty; it must contain one sample per line")
    if features is None and X.nnz == 0:
        raise DataError(f"{source.name} contains labels only; it must list index:value pairs")
    first = int(X.indices.min(initial=1))
    sound = np.isfinite(X.data).all() and np.isfinite(y).all() and all(map(_is_name, names or ()))
    if not sound or (zero_based is False and first == 0):
        raise _find_line_error(source, names, zero_based) or _unreadable_error(
            source, "a value is not finite"
        )
    base = int(first > 0) if zero_based is None else int(not zero_based)
    last = X.shape[1] - 1
    width = X.shape[1] - base
    if features is not None and width > features:
        raise _index_error(source, X, features, base)
    shape = (X.shape[0], width if features is None else features)
    X.indices -= base
    rows = freeze(sparse_matrices.csr_array((X.data, X.indices, X.indptr), shape=shape))
    del X  # whose indices take twice the memory
    notes = ["an index is 0, so indices are zero-based"] if zero_based is None and not base else []
    if rows.nnz < rows.shape[1] / 100:
        notes.append(
            f"the largest index implies {rows.shape[1]:,} features, but there are only "
            f"{rows.nnz:,} values"
        )
    reading = Reading(
        source.name, "libsvm", source.compression, source.encoding, notes=tuple(notes)
    ).with_indices(None if zero_based is None and base else base, last)
    labels = tidy_labels(y)
    if names:
        # Names were numbered in order of appearance; renumber them in sorted order.
        labels = np.argsort(np.argsort(list(names)))[labels]
    return Dataset(
        rows if _stays_sparse(rows, sparse) else rows.toarray(),
        labels,
        source.title,
        tuple(sorted(names or ())),
        reading=reading,
    )


@dataclass(eq=False)
class _Lines:
    """Adapter from lines of text to the binary file object that scikit-learn expects."""

    _lines: Iterable[str]

    def __iter__(self) -> Iterator[bytes]:
        return (line.encode() for line in self._lines)

    def read(self) -> bytes:
        """Return the rest of the lines."""
        return b"".join(self)


def _has_names(source: Source) -> bool:
    """Return whether the first label is a name."""
    with source.text() as stream:
        words = next(filter(None, map(_words, stream)), None)
    return words is not None and _is_name(words[0])


def _encode_labels(lines: Iterable[str], names: dict[str, int]) -> Iterator[str]:
    """Yield lines with numbers in place of label names, which are added to ``names``."""
    for line in lines:
        label, *pairs = _words(line) or [""]
        yield f"{names.setdefault(label, len(names))} {' '.join(pairs)}\n" if label else "\n"


def _words(line: str) -> list[str]:
    return _CONTENT.findall(line)[0].split() if "#" in line else line.split()


def _stays_sparse(rows: Any, wanted: bool | None) -> bool:
    array = 8 * rows.shape[0] * rows.shape[1]
    if wanted is False:  # Dataset copies the array.
        check_memory(
            2 * array, f"an array of {rows.shape[0]:,} x {rows.shape[1]:,}", "use sparse=True"
        )
    if wanted is not None:
        return wanted
    return bool(array > _SMALL and array > 2 * (12 * rows.nnz + 4 * rows.shape[0]))


def _index_error(source: Source, X: Any, features: int, base: int) -> DataError:
    """Return the error for the first index above the number of features."""
    entry = int(np.argmax(X.indices >= features + base))
    sample = int(np.searchsorted(X.indptr, entry, side="right")) - 1
    with source.text() as stream:
        lines = [number for number, line in enumerate(stream, start=1) if _words(line)]
    what = f"index {X.indices[entry]} is above features={features}"
    if base == 0:
        what += ", counted from 0"
    return at_line(source.name, lines[sample], what, "increase features, or omit it")


def _find_line_error(
    source: Source, names: dict[str, int] | None, zero_based: bool | None
) -> DataError | None:
    with source.text() as stream:
        for number, line in enumerate(stream, start=1):
            words = _words(line)
            if words:
                fault = _label_fault(words[0], names is not None, is_alone=":" not in line)
                fault = fault or _pairs_fault(words[1:], int(zero_based is False))
                if fault:
                    return at_line(source.name, number, *fault)
    return None


def _label_fault(word: str, named: bool, *, is_alone: bool) -> tuple[str, str] | None:
    if ":" in word:
        return f"it starts with {word!r}", "a line must start with its label"
    if "," in word and not is_alone:
        return f"the label is {word!r}", ONE_LABEL
    if "," in word or ";" in word:
        return (
            f"the label is {word!r}, which is not a number",
            "a sample has one label; tables are read by load_csv",
        )
    if named:
        what = f"the label is {word!r}, a number, but the first label is a string"
        return None if _is_name(word) else (what, "use either numbers or strings for all labels")
    fault = number_fault(word)
    return (f"the label is {fault}", "labels must be finite numbers") if fault else None


def _is_name(word: str) -> bool:
    try:
        float(word)
    except ValueError:
        return not set(":,;") & set(word)
    return False


def _pairs_fault(words: list[str], least: int) -> tuple[str, str] | None:
    before = -1
    for word in words:
        index, colon, value = word.partition(":")
        if not colon:
            return f"{word!r} has no colon", "write index:value"
        if index == "qid":
            continue
        if not index.isdecimal():
            return f"the index of {word!r} is not an integer", "indices are 1, 2, ..."
        if int(index) < least:
            return f"{word!r} has index {int(index)}", "omit zero_based, or pass True"
        if int(index) > _HIGHEST:
            return f"{word!r} has index {int(index)}", f"indices must be {_HIGHEST} or below"
        if int(index) <= before:
            return (
                f"index {int(index)} comes after index {before}",
                "indices must be ascending: sort the pairs and drop duplicates",
            )
        fault = number_fault(value)
        if fault:
            return f"the value of {word!r} is {fault}", "values must be finite numbers"
        before = int(index)
    return None


def _unreadable_error(source: Source, error: object) -> DataError:
    return DataError(f"{source.name} cannot be read as libsvm data: {error}")
