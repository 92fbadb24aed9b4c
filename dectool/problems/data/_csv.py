"""Loading of datasets from CSV and other delimited text files."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import replace
from numbers import Real
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dectool import _tables as tables
from dectool._io._input_files import FilePath, Source
from dectool._tables import Shape
from dectool.errors import ArgumentError, ArgumentTypeError, DataError
from dectool.problems._memory import check_memory
from dectool.problems.data._columns import (
    describe,
    describe_categorical,
    find_features,
    find_label,
    is_position,
    settle_kinds,
)
from dectool.problems.data._consistency import check_label
from dectool.problems.data._dataset import Dataset
from dectool.problems.data._like import find_means, find_reading, follow_kinds, list_categories
from dectool.problems.data._names import align_to
from dectool.problems.data._reading import Reading, simplify_name, tidy_labels
from dectool.problems.data._unsupported import check_not_json, check_one_label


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
    na_values: str | Sequence[str | float] | None = None,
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
            the column mean, which is that of ``like`` if given, or a number to impute. Lines
            without a label are dropped.
        na_values: The cells that are missing among class names and categories, besides empty ones;
            ``[]`` keeps every name. In other columns they are missing as well as the usual marks.
            By default, a cell that may be either, such as ``None`` among names, raises an error.
        categories: How to handle categorical features: "error", or "one-hot" for one indicator
            column per category.
        like: A dataset whose classes and columns the result gets, such as the training set. It
            also settles ``decimal`` and ``na_values``; see :doc:`/reference/file_formats`.

    Returns:
        The dataset, with class names if the labels are strings.

    Raises:
        DataError: The file is empty, or a line is malformed (missing, extra or non-numeric value,
            NaN or infinity). The message gives the file, the line number, the offending value and
            the fix. Also if the file has another encoding, its header, its label or a name is
            ambiguous, or ``missing="mean"`` finds no value in a column.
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
    source = Source(path, encoding)
    if delimiter is None:
        check_one_label(source)
    return read_table(
        source,
        label_column,
        header=header,
        delimiter=delimiter,
        decimal=decimal,
        features=features,
        missing=missing,
        na_values=na_values,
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
    na_values: str | Sequence[str | float] | None,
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
    known = find_reading(like)
    shape = tables.shape(
        source,
        delimiter=delimiter,
        decimal=decimal,
        header=header,
        na_values=known._na_values if na_values is None else _check_na_values(na_values),
        usual=(known.delimiter, known.decimal) if known._decimal_basis == "known" else None,
    )
    if shape.width < 2:
        raise DataError(
            f"{source.name}, line {shape.skip + 1}: one value, where features and a label are "
            f"expected (delimiter {shape.delimiter!r}); pass the delimiter of the file, or add "
            "the missing columns"
        )
    detected_kinds = shape.kinds
    shape = follow_kinds(shape, known)
    if label_column is None and known._label and known._label in shape.names:
        label_column = shape.names.index(known._label)
    notes = list(shape.notes)
    label = find_label(source, shape, label_column, notes)
    shape = settle_kinds(
        shape, label, fills_means=missing == "mean", has_categories=categories != "error"
    )
    chosen = find_features(source, shape, label, features)
    check_label(_describe_table(source, shape, label, chosen, notes), known, source.name)
    if detected_kinds[label] in ("empty", "missing"):
        _check_has_label(source, shape, label, like)
    X, y, titles, shape = _read_samples(
        source, shape, label, chosen, missing != "error", categories, like
    )
    reading = _describe_table(source, shape, label, chosen, notes)
    named = y.dtype.kind == "U"
    lacks = y == "" if named else np.isnan(y)
    gaps = np.isnan(X)
    if missing == "drop":
        _check_values(source, titles, gaps.all(axis=0), "")
        lacks |= gaps.any(axis=1)
    if lacks.all():
        raise DataError(f"{source.name}: a value is missing in every line; pass missing='mean'")
    with np.errstate(all="ignore"):  # a column without a value has the mean NaN
        counted = ~(gaps | lacks[:, None]) if missing == "drop" else ~gaps
        means = np.sum(X, axis=0, where=counted) / counted.sum(axis=0)
    if missing != "error":
        X = np.where(gaps, np.nan_to_num(means) if isinstance(missing, str) else missing, X)
        X, y, gaps = X[~lacks], y[~lacks], gaps[~lacks]
    if named:
        _warn_similar_classes(source, y)
    classes, labels = np.unique(y, return_inverse=True) if named else ((), tidy_labels(y))
    has_titles = shape.names or any(shape.kinds[j] != "number" for j in chosen)
    names = tuple(titles) if has_titles else ()
    data = Dataset(X, labels, source.title, tuple(map(str, classes)), names, reading)
    data = align_to(data, like)
    if like is not None and (aligned := find_means(like, titles)) is not None:
        means, indices = aligned
        gaps = gaps[:, indices]
        titles = [titles[index] for index in indices]
    if missing == "mean":
        fix = "pass like=, a dataset that has its mean, or "
        _check_values(source, titles, np.isnan(means) & gaps.any(axis=0), fix)
        data = replace(data, X=np.where(gaps, means, data.X))
    vars(reading).update(dropped=int(lacks.sum()), _means=tuple(means.tolist()))
    return data


def _describe_table(
    source: Source, shape: Shape, label: int, chosen: Sequence[int], notes: list[str]
) -> Reading:
    reading = Reading(
        source.name,
        "table",
        source.compression,
        source.encoding,
        tables.DELIMITERS.get(shape.delimiter, shape.delimiter),
        shape.decimal,
        shape.skip if shape.names else None,
        tuple(describe(shape, j, label, chosen) for j in range(shape.width)),
        notes=tuple(notes),
    )
    return reading._replace(
        _decimal_basis=shape.decimal_basis, _units=shape.unit_names, _na_values=shape.na_values
    )


def _read_samples(
    source: Source,
    shape: Shape,
    label: int,
    chosen: Sequence[int],
    gaps: bool,
    categories: str,
    like: Dataset | None,
) -> tuple[NDArray[np.float64], NDArray[Any], list[str], Shape]:
    """Return the features, the labels, the features' names, and the shape with the final kinds.

    A gap is NaN, or "" in a name.
    """
    _find_categorical(source, shape, label, chosen, categories)
    titles = {j: shape.names[j] if shape.names else f"x{j + 1}" for j in chosen}
    numbers = [j for j in [*chosen, label] if shape.kinds[j] == "number"]
    texts = {j: list_categories(like, titles[j]) for j in chosen if shape.kinds[j] != "number"}
    if shape.kinds[label] != "number":
        texts[label] = [] if like is None else [*like.classes]
    X, columns = tables.read(source, shape, numbers, texts, gaps=gaps)
    cells = dict(zip(texts, columns, strict=True))
    kinds = [*shape.kinds]
    for j, column in cells.items():  # the first lines of a column may have only truth values
        if any(cell and cell.lower() not in tables.TRUTHS for cell in set(column)):
            kinds[j] = "text"
    shape = replace(shape, kinds=tuple(kinds))
    X, y = (X, np.array(cells.pop(label))) if label in cells else (X[:, :-1], X[:, -1])
    if not cells:
        return X, y, [*titles.values()], shape
    if words := _find_categorical(source, shape, label, chosen, categories):
        _check_encoding_fits(source, shape, {j: cells[j] for j in words})
    X, names = _encode_categorical(X, cells, shape, chosen, [*titles.values()])
    return X, y, names, shape


def _find_categorical(
    source: Source, shape: Shape, label: int, chosen: Sequence[int], categories: str
) -> list[int]:
    """Return the categorical features, or raise if ``categories`` allows none."""
    words = [j for j in chosen if shape.kinds[j] == "text"]
    if words and categories == "error":
        raise DataError(describe_categorical(source, shape, words[0], label))
    return words


def _check_has_label(source: Source, shape: Shape, label: int, like: Dataset | None) -> None:
    """Raise unless one of the marks that fill a label column is a class name, such as "-"."""
    texts = {label: () if like is None else like.classes}
    is_text = shape.kinds[label] == "text"
    if not (is_text and any(tables.read(source, shape, [], texts, gaps=True).texts[0])):
        raise DataError(
            f"{source.name} lacks the label: {shape.column(label)} contains no values; fill it, "
            "or select another column with label_column= (--label)"
        )


def _check_values(source: Source, titles: Sequence[str], is_empty: Any, fix: str) -> None:
    for index in np.flatnonzero(is_empty).tolist():
        raise DataError(
            f"{source.name}: a value is missing in every line of the column "
            f"{titles[index].removesuffix('=')!r}; {fix}select the other columns with features= "
            "(--features)"
        )


def _check_na_values(given: Any) -> tuple[str, ...]:
    values = [given] if isinstance(given, str) or not np.iterable(given) else [*given]
    if isinstance(given, Mapping) or not all(isinstance(value, str | Real) for value in values):
        raise ArgumentTypeError(
            f"na_values={given!r} must be a list of strings or numbers, such as ['None', -999]"
        )
    return tuple(str(value).strip() for value in values)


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
    for index, title in zip(chosen, titles, strict=True):
        if index not in cells:
            blocks.append(next(numbers)[:, None])
            names.append(title)
            continue
        block, words = _encode_column(cells[index], shape.kinds[index])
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
    kept = (words != "") | (len(words) == 1)  # without any value, it remains as a column of gaps
    return columns[:, kept], words[kept].tolist()
