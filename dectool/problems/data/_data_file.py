"""Datasets from files whose format is detected from their content."""

from __future__ import annotations

import itertools
import re
from collections.abc import Sequence

from dectool._io._input_files import FilePath, Source
from dectool.errors import ArgumentError
from dectool.problems.data._csv import read_table
from dectool.problems.data._dataset import Dataset
from dectool.problems.data._libsvm import read_libsvm
from dectool.problems.data._names import align_to
from dectool.problems.data._unsupported import check_one_label

_PAIRS = re.compile(r"[^\s:,;]+((\s+(qid:\S+|\d+:\S+))*)\s*(#.*)?")
_LINES = 50


def load_data(
    path: FilePath,
    label_column: int | str | None = None,
    *,
    header: bool | None = None,
    delimiter: str | None = None,
    decimal: str | None = None,
    encoding: str | None = None,
    features: int | Sequence[int | str] | None = None,
    missing: str | float = "error",
    na_values: str | Sequence[str | float] | None = None,
    categories: str = "error",
    like: Dataset | None = None,
) -> Dataset:
    r"""Load a dataset from a delimited text file or a sparse LIBSVM file.

    The format is detected from the content, not from the file name.

    Args:
        path: The file, a pipe, or "-" for standard input.
        label_column: Label column of a table; see :func:`load_csv` for this and the following
            arguments.
        header: Whether the first line of a table contains column names.
        delimiter: Character between the cells of a table.
        decimal: Decimal mark of a table, "." or ",".
        encoding: Text encoding, such as "cp1252" or "utf-16"; ``None`` for UTF-8.
        features: For a table, the feature columns; for sparse data, the number of features.
        missing: How to handle missing values in a table.
        na_values: The cells of a table that are missing values.
        categories: How to handle categorical features in a table.
        like: A dataset whose classes and columns the result gets, such as the training set; see
            :doc:`/reference/file_formats`.

    Raises:
        DataError: The file is malformed; the message gives the line and the fix.
        ArgumentError: An argument belongs to the other format, or the file does not match ``like``.
        FileNotFoundError: There is no such file.

    Example:
        >>> import pathlib, tempfile
        >>> path = pathlib.Path(tempfile.mkdtemp()) / "heart_scale"
        >>> _ = path.write_text("+1 1:0.7 2:1\n-1 1:0.5 3:-1\n")
        >>> load_data(path)
        Dataset(heart_scale, 2 samples, 3 features, no class names)
    """
    source = Source(path, encoding)
    if delimiter is None:
        check_one_label(source)
    if not _is_libsvm(source):
        if isinstance(features, int):
            raise ArgumentError(
                f"features={features} is a number of features, which applies only to sparse data; "
                f"{source.name} is a table: pass a list of columns"
            )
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
    for name, given in (
        ("label_column", label_column),
        ("header", header),
        ("delimiter", delimiter),
        ("decimal", decimal),
        ("missing", None if missing == "error" else missing),
        ("na_values", na_values),
        ("categories", None if categories == "error" else categories),
    ):
        if given is not None:
            raise ArgumentError(
                f"{name}={given!r} applies only to tables; {source.name} contains sparse data"
            )
    if isinstance(features, Sequence):
        if len(features) != 1 or not str(features[0]).isdigit():
            raise ArgumentError(
                f"features={features!r} must be the number of features: {source.name} contains "
                "sparse data"
            )
        features = int(features[0])
    return align_to(read_libsvm(source, features=features), like)


def _is_libsvm(source: Source) -> bool:
    with source.text() as stream:
        lines = [line for line in itertools.islice(stream, _LINES) if line.strip()]
    matches = [_PAIRS.fullmatch(line.strip()) for line in lines if not line.startswith("#")]
    return all(matches) and any(match and match[1] for match in matches)
