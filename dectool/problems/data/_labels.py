"""Conversion of class labels to the numbers that losses use."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dectool._utils._text import listing
from dectool.errors import ArgumentError, ArgumentTypeError, DataError
from dectool.problems._arrays import check_finite


def label_array(y: ArrayLike, samples: int, rows_of: str = "A") -> NDArray[Any]:
    """Return y as a one-dimensional array, one label per sample.

    Raises:
        ArgumentError: y has the wrong shape, or a sample has no label: NaN, None or pandas' NA.
        ArgumentTypeError: The labels cannot be sorted together, such as strings and numbers.

    Example:
        >>> label_array([1, 0], 2)
        array([1, 0])
    """
    labels = np.asarray(y)
    # A column of real targets stays an error: a loss that expects that shape would broadcast.
    if labels.dtype.kind != "f" or (labels == labels.round()).all():
        labels = flatten_column(labels)
    if labels.shape != (samples,):
        raise ArgumentError(
            f"y has shape {labels.shape}; {rows_of} has {samples} rows, so it must be ({samples},)"
        )
    if labels.dtype.kind == "f":
        check_finite(labels, "y")
    if labels.dtype.kind == "O":
        _check_objects(labels)
    return labels


def flatten_column(labels: ArrayLike) -> NDArray[Any]:
    """Return labels of shape (m, 1) as (m,), and any others as they are."""
    array = np.asarray(labels)
    return array[:, 0] if array.shape[1:] == (1,) else array


def _check_objects(labels: NDArray[Any]) -> None:
    """Check that objects are labels that can be sorted."""
    for row, label in enumerate(labels):
        if _is_missing(label):
            raise ArgumentError(
                f"y[{row}] is {label}, so row {row} has no label; drop the unlabeled rows, or "
                "assign them a separate class"
            )
    try:
        np.unique(labels)
    except TypeError:
        kinds = sorted({type(label).__name__ for label in labels})
        raise ArgumentTypeError(
            f"y contains labels of the types {listing(kinds)}, which cannot be sorted together; "
            "pass labels of one type, such as [str(label) for label in y]"
        ) from None


def _is_missing(label: Any) -> bool:
    if label is None:
        return True
    try:
        return bool(label != label)
    except TypeError:  # pandas' NA has no truth value when compared.
        return True


def find_classes(labels: NDArray[Any]) -> NDArray[Any]:
    """Return the sorted classes in the labels.

    Raises:
        DataError: There are fewer than two classes.

    Example:
        >>> find_classes(np.array([3, 1, 3]))
        array([1, 3])
    """
    known = np.unique(labels)
    if known.size < 2:
        raise DataError(
            f"y contains {known.size} class ({listing(known.tolist())}) in {labels.size} samples; "
            "classification needs at least 2: include samples of other classes"
        )
    return known
