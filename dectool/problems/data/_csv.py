"""Loading of datasets from CSV and other delimited text files."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dectool import _tables as tables
from dectool._io._source import FilePath, Source
from dectool._tables import Shape
from dectool.errors import ArgumentError, DataError
from dectool.problems._memory import check_memory
from dectool.problems.data._columns import (
    describe,
    describe_categorical,
    find_features,
    find_label,
    follow_categories,
    is_position,
)
from dectool.problems.data._dataset import Dataset
from dectool.problems.data._names import align_to, simplify_name
from dectool.problems.data._reading import Reading, tidy_labels
from dectool.problems.data._unsupported import check_not_json


def load_csv(
    path: FilePath,
    label_column: int | str | None = None,
    *,
    header: bool | None = None,
    delimiter: str | None = None,
    decimal: str | None = None,
    encoding: str | None = None,
    features: Sequence[int | str] | None = None,
    missing: str | float = "error",
    categories: str = "error",
    like: Dataset | None = None,
) -> Dataset:
    r"""Load a dataset from a delimited text file with feature columns and one label column.

    Cells are separated by commas, semicolons, tabs, vertical bars or spaces. The format is
    auto-detected unless specified; the result's ``reading`` attribute records what was detected.
    Labels are numbers or class names; names are encoded as 0, 1, ... in sorted order. Titles above
    the table, blank lines, empty columns and a row index column are skipped. Files may be
    compressed with gzip, bzip2, xz or zip.

    Args:
        path: The file, a pipe, or "-" for standard input.
        label_column: Index of the label column, negative from the end; or its name in the header,
            "first", "last", or its 1-based number as a string. ``None`` selects a column with a
            common label name ("label", "target", "class", "y" and the like), and otherwise the last
            column. A file without a header needs it if its only column of text is not the last.
        header: Whether the first line contains column names; ``None`` to detect it. A line that
            may be either, such as ``kind,1,2,3``, raises an error.
        delimiter: The character between values; " " for any number of spaces and tabs.
        decimal: The decimal mark, "." or ",".
        encoding: Text encoding, such as "cp1252" or "utf-16"; ``None`` for UTF-8.
        features: The feature columns, specified like ``label_column`` or as ranges such as "2-5";
            ``None`` for all others.
        missing: How to handle missing values: "error", "drop" to skip the line, "mean" to impute
            the column mean, or a number to impute. Lines without a label are dropped.
        categories: How to handle categorical features: "error", or "one-hot" for one indicator
            column per category.
        like: A dataset whose classes and columns the result gets, such as the training set; see
            :doc:`/reference/file_formats`.

    Returns:
        The dataset, with class names if the labels are strings.

    Raises:
        DataError: The file is empty, or a line is malformed (missing, extra or non-numeric value,
            NaN or infinity). The message gives the file, the line number, the offending value and
            the fix. Also if the file has another encoding, or its header or label is ambiguous.
        ArgumentError: There is no such label column, the one-hot encoding exceeds the memory, or
            the file does not match ``like``.
        FileNotFoundError: There is no such file.

    Example:
        >>> import pathlib, tempfile
        >>> path = pathlib.Path(tempfile.mkdtemp()) / "tiny.csv"
        >>> _ = path.write_text("size;kind\n1,5;cat\n2,5;dog\n")
        >>> data = load_csv(path)
        >>> data, data.X.tolist(), data.reading.delimiter
        (Dataset(tiny, 2 samples, 1 features, classes: cat, dog), [[1.5], [2.5]], 'semicolon')
    """
    return read_table(
        Source(path, encoding),
        label_column,
        header=header,
        delimiter=delimiter,
        decimal=decimal,
        features=features,
        missing=missing,
        categories=categories,
        like=like,
    )


def read_table(
    source: Source,
    label_column: int | str | None,
    *,
    header: bool | None,
    delimiter: str | None,
    decimal: str | None,
    features: Sequence[int | str] | None,
    missing: str | float,
    categories: str,
    like: Dataset | None = None,
) -> Dataset:
    """Read a dataset from an open source; see :func:`load_csv`."""
    _check_choices(missing, categories)
    if isinstance(label_column, str) and not is_position(label_column):
        if header is False:
            raise ArgumentError(f"label_column={label_column!r} needs header=True")
        header = True
    check_not_json(source)
    shape = tables.shape(source, delimiter=delimiter, decimal=decimal, header=header)
    if shape.width < 2:
        raise DataError(
            f"{source.name}, line {shape.skip + 1}: one value, where features and a label are "
            f"expected (delimiter {shape.delimiter!r}); pass the delimiter of the file, or add "
            "the missing columns"
        )
    if (known := getattr(like, "reading", None)) is not None:
        shape = follow_categories(shape, known)
        if label_column is None and known._label and known._label in shape.names:
            label_column = shape.names.index(known._label)
    notes = list(shape.notes)
    label = find_label(source, shape, label_column, notes)
    chosen = find_features(source, shape, label, features)
    words = [j for j in chosen if shape.kinds[j] == "text"]
    if words and categories == "error":
        raise DataError(describe_categorical(source, shape, words[0], label))
    numbers = [j for j in chosen if shape.kinds[j] == "number"]
    named = shape.kinds[label] in ("text", "truth")
    texts = [j for j in chosen if shape.kinds[j] != "number"]
    columns = tables.read(
        source,
        shape,
        numbers if named else [*numbers, label],
        [*texts, label] if named else texts,
        gaps=missing != "error",
    )
    table, cells = columns
    if named:
        X, names = table, np.array(cells.pop())
        y, lacks = names, names == ""
    else:
        X, y = table[:, :-1], table[:, -1]
        lacks = np.isnan(y)
    titles = [shape.names[j] if shape.names else f"x{j + 1}" for j in chosen]
    if texts:
        by_place = dict(zip(texts, cells, strict=True))
        if words:
            _check_encoding_fits(source, shape, {j: by_place[j] for j in words})
        X, titles = _encode_categorical(X, by_place, shape, chosen, titles)
    if missing != "error":
        X, lacks = _handle_missing(X, lacks, missing)
        X, y = X[~lacks], y[~lacks]
        if not len(X):
            raise DataError(f"{source.name}: a value is missing in every line; pass missing='mean'")
    if named:
        _warn_similar_classes(source, y)
    reading = Reading(
        source.name,
        "table",
        source.compression,
        source.encoding,
        tables.DELIMITERS.get(shape.delimiter, shape.delimiter),
        shape.decimal,
        shape.skip if shape.names else None,
        tuple(describe(shape, j, label, chosen) for j in range(shape.width)),
        int(lacks.sum()),
        tuple(notes),
    )
    classes, labels = np.unique(y, return_inverse=True) if named else ((), tidy_labels(y))
    data = Dataset(
        X,
        labels,
        source.title,
        tuple(map(str, classes)),
        tuple(titles) if shape.names or texts else (),
        reading,
    )
    return align_to(data, like)


def _warn_similar_classes(source: Source, names: NDArray[Any]) -> None:
    """Warn about class names that differ only in case, Unicode form or trailing periods."""
    known: dict[str, str] = {}
    for name in np.unique(names).tolist():
        other = known.setdefault(simplify_name(name), name)
        if other != name:
            warnings.warn(
                f"{source.name}: {other!r} and {name!r} are read as two classes; spell them "
                "identically if they are the same class",
                RuntimeWarning,
                stacklevel=4,
            )


def _check_choices(missing: str | float, categories: str) -> None:
    if isinstance(missing, str) and missing not in ("error", "drop", "mean"):
        raise ArgumentError(f"missing={missing!r} must be 'error', 'drop', 'mean' or a number")
    if categories not in ("error", "one-hot"):
        raise ArgumentError(f"categories={categories!r} must be 'error' or 'one-hot'")


def _check_encoding_fits(source: Source, shape: Shape, cells: dict[int, list[str]]) -> None:
    """Check that memory can hold the one-hot encoding of some columns, and name the widest."""
    counts = {place: len(set(column) - {""}) for place, column in cells.items()}
    widest = max(counts, key=lambda place: counts[place])
    samples = len(cells[widest])
    # At the peak, there are two float64 copies and a boolean mask.
    check_memory(
        (2 * 8 + 1) * samples * sum(counts.values()),
        f"{source.name}: {shape.column(widest)} has {counts[widest]:,} distinct values, so the "
        f"one-hot encoding of {samples:,} samples",
        "if it holds identifiers, select the other columns with features= (--features); "
        "otherwise encode it as a SciPy sparse matrix, or in a LIBSVM file",
    )


def _encode_categorical(
    X: NDArray[np.float64],
    cells: dict[int, list[str]],
    shape: Shape,
    chosen: Sequence[int],
    titles: Sequence[str],
) -> tuple[NDArray[np.float64], list[str]]:
    """Return the features in file order, with categories one-hot encoded, and their names."""
    numbers = iter(X.T)
    blocks, names = [], []
    for place, title in zip(chosen, titles, strict=True):
        if place not in cells:
            blocks.append(next(numbers)[:, None])
            names.append(title)
            continue
        block, words = _encode_column(cells[place], shape.kinds[place])
        blocks.append(block)
        names += [title] if words is None else [f"{title}={word}" for word in words]
    return np.concatenate(blocks, axis=1), names


def _encode_column(cells: list[str], kind: str) -> tuple[NDArray[np.float64], list[str] | None]:
    """Return one-hot columns (NaN if missing) and the categories; None for a boolean column."""
    if kind == "truth":
        values = [tables.TRUTHS.get(cell.lower(), np.nan) for cell in cells]
        return np.array(values)[:, None], None
    words, codes = np.unique(cells, return_inverse=True)
    columns = np.equal.outer(codes, np.arange(len(words))).astype(np.float64)
    columns[np.array(cells) == ""] = np.nan
    kept = words != ""
    return columns[:, kept], words[kept].tolist()


def _handle_missing(
    X: NDArray[np.float64], lacks: NDArray[np.bool_], missing: str | float
) -> tuple[NDArray[np.float64], NDArray[np.bool_]]:
    """Return features with missing values filled in, and the mask of lines to drop."""
    gaps = np.isnan(X)
    if missing == "drop":
        return X, lacks | gaps.any(axis=1)
    counts = np.maximum((~gaps).sum(axis=0), 1)
    values = np.where(gaps, 0.0, X).sum(axis=0) / counts if missing == "mean" else float(missing)
    return np.where(gaps, values, X), lacks
