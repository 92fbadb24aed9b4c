"""What a table takes from the dataset in ``like=`` while it is read."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dectool._tables import TRUTHS, Shape
from dectool.errors import ArgumentTypeError
from dectool.problems.data._dataset import Dataset
from dectool.problems.data._names import get_title, locate
from dectool.problems.data._reading import Reading


def find_reading(like: Dataset | None) -> Reading:
    """Return the format of the file of ``like``; without one, a format that settles nothing."""
    if not isinstance(like, Dataset | None):
        raise ArgumentTypeError(f"like is a {type(like).__name__}; expected a loaded Dataset")
    return getattr(like, "reading", None) or Reading("like", "")


def follow_kinds(shape: Shape, known: Reading) -> Shape:
    """Return a shape with another file's kinds, for categories and for columns without a value."""
    indices = [*range(shape.width)] if shape.width == len(known.columns) else []
    is_named = bool(shape.names and known.header)
    if is_named:
        indices = locate(shape.names, [column.name for column in known.columns])
    kinds = [*shape.kinds]
    for index, other in enumerate(indices):
        if other < 0 or known.columns[other].role not in ("feature", "label"):
            continue
        kind = known.columns[other].kind
        if kinds[index] in ("empty", "missing") or (is_named and kind == "text"):
            kinds[index] = kind
    return replace(shape, kinds=tuple(kinds))


def list_categories(like: Dataset | None, title: str) -> list[str]:
    """Return the categories that a feature has in ``like``; if it has none, the truth values."""
    features = () if like is None else like.features
    if title in features:
        return [*TRUTHS]
    return [name.removeprefix(f"{title}=") for name in features if name.startswith(f"{title}=")]


def find_means(like: Dataset, titles: list[str]) -> tuple[NDArray[Any], list[int]] | None:
    """Return the means of the columns of ``like``, and the index of each among some titles.

    The means are those of its file, which still hold after :meth:`Dataset.standardized`.
    """
    width = like.X.shape[1]
    indices = locate(map(get_title, like.features), [*map(get_title, titles)])
    if not indices or -1 in indices:  # one of the files has no header
        if len(titles) != width:
            return None
        indices = [*range(width)]
    means = find_reading(like)._means
    return np.ravel(means if len(means) == width else like.X.mean(axis=0)), indices
