"""Matching of separately loaded datasets by the names of their classes and columns."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import combinations
from typing import Any, NamedTuple, cast

import numpy as np
from numpy.typing import NDArray
from scipy import sparse

from dectool._utils._text import listing
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.problems.data._consistency import check_label, check_numbers
from dectool.problems.data._dataset import Dataset
from dectool.problems.data._reading import simplify_name

_CATEGORY = re.compile(r"(?<![<>!=])=.*", re.DOTALL)
"""The end of the name of a one-hot column, as in "color=red"."""


class Names(NamedTuple):
    """What the labels and the columns of a dataset stand for.

    Attributes:
        classes: The label of each class name.
        features: The names of the columns, or empty.
        width: The number of columns.
        reading: The format of the file, or ``None``.
    """

    classes: dict[str, Any]
    features: tuple[str, ...]
    width: int
    reading: Any


def find_names(data: Any) -> Names | None:
    """Return the names of a `Dataset` that has some, or that comes from a file."""
    if not (isinstance(data, Dataset) and (data.classes or data.features or data.reading)):
        return None
    labels = np.unique(data.y).tolist() if data.classes else []
    if len(labels) != len(data.classes):  # a subset that lacks classes
        labels = [*range(len(data.classes))]
    classes = dict(zip(data.classes, labels, strict=True))
    # Processes exchange the result, and the means are a rank's data.
    reading = data.reading and data.reading._replace(_means=())
    return Names(classes, data.features, data.X.shape[1], reading)


def unite(shards: Iterable[Names | None]) -> Names | None:
    """Return the names that one file with the samples of all shards would have."""
    known = [names for names in shards if names is not None]
    if not known:
        return None
    readings = [names.reading for names in known if names.reading is not None]
    formats = {(r.columns, r.delimiter, r.decimal, r._decimal_basis, r._units): r for r in readings}
    for pair in combinations(formats.values(), 2):
        check_numbers(*pair)
    # One index 0 shows that all LIBSVM files are zero-based.
    first = max(known, key=lambda names: _get_base(names) == 0)
    width = max(
        one.reading.last_index + 1 if _is_shifted(one, first) else one.width for one in known
    )
    classes = _merge([tuple(names.classes) for names in known])
    labels = first.classes
    if classes != [*labels]:
        labels = {name: label for label, name in enumerate(sorted(classes))}
    features = _merge([names.features for names in known])
    if tuple(features) != first.features:
        titles = [*dict.fromkeys(map(get_title, features))]
        features.sort(key=lambda name: (titles.index(get_title(name)), name))
    return Names(labels, tuple(features), len(features) or width, first.reading)


def align(data: Any, names: Names | None, argument: str) -> Any:
    """Return a `Dataset` with the labels and the columns of some names; other data as it is.

    A category or a LIBSVM index that only one of the two has is left out, or is a column of zeros.

    Raises:
        ArgumentError: ``data`` has an unknown class, lacks a column, or has other units or another
            index base.
    """
    if names is None or (given := find_names(data)) is None:
        return data
    if given.reading is not None and names.reading is not None:
        check_label(given.reading, names.reading, argument)
        check_numbers(given.reading, names.reading)
    changes: dict[str, Any] = {}
    # A file whose class names happen to be numbers has no classes.
    has_classes = given.classes or (given.reading and names.reading)
    if names.classes and has_classes and [*given.classes] != [*names.classes]:
        changes |= {"y": _relabel(data, given, names, argument), "classes": tuple(names.classes)}
    if _is_libsvm(given) and _is_libsvm(names):
        changes |= _move_indices(data.X, given, names, argument)
    elif names.features and given.features not in ((), names.features):
        changes |= {
            "X": _select_columns(data.X, given, names, argument),
            "features": names.features,
        }
    return replace(data, **changes) if changes else data


def align_to(data: Dataset, like: Dataset | None) -> Dataset:
    """Return the result of a loader, given its argument ``like``."""
    if not isinstance(like, Dataset | None):
        raise ArgumentTypeError(f"like is a {type(like).__name__}; expected a loaded Dataset")
    aligned: Dataset = align(data, find_names(like), data.reading.file)
    return aligned


def locate(wanted: Iterable[str], known: Sequence[str]) -> list[int]:
    """Return the position of each name, or -1; another spelling counts if it is not taken."""
    wanted = [*wanted]
    exact = {name: j for j, name in enumerate(known)}
    taken = set(wanted)
    similar = {simplify_name(name): j for name, j in exact.items() if name not in taken}
    return [exact.get(name, similar.get(simplify_name(name), -1)) for name in wanted]


def _merge(lists: list[tuple[str, ...]]) -> list[str]:
    merged: list[str] = []
    for names in dict.fromkeys(lists):
        merged += [name for name, j in zip(names, locate(names, merged), strict=True) if j < 0]
    return merged


def _relabel(data: Dataset, given: Names, names: Names, argument: str) -> NDArray[Any]:
    present, inverse = np.unique(data.y, return_inverse=True)
    by_label = {label: name for name, label in given.classes.items()}
    wanted = [by_label.get(label, str(label)) for label in present.tolist()]
    indices = locate(wanted, [*names.classes])
    if unknown := [name for name, j in zip(wanted, indices, strict=True) if j < 0]:
        raise ArgumentError(
            f"{argument} has the classes {listing(unknown)}, which are not among the known ones, "
            f"{listing([*names.classes])}; correct or remove those samples, or load all files with "
            "like=, a Dataset that has every class"
        )
    return cast("NDArray[Any]", np.array([*names.classes.values()])[indices][inverse])


def get_title(name: str) -> str:
    """Return the name of a column, or "color=" for that of a category such as "color=red"."""
    return _CATEGORY.sub("=", name)


def _select_columns(X: Any, given: Names, names: Names, argument: str) -> Any:
    has_header = {one.reading is None or one.reading.header is not None for one in (given, names)}
    endings = [[_CATEGORY.findall(name) for name in one.features] for one in (given, names)]
    if len(has_header) == 2 and endings[0] == endings[1]:  # one has the titles x1, x2, ...
        return X
    indices = np.array(locate(names.features, given.features))
    titles = {*map(get_title, given.features)}
    wanted = dict.fromkeys(get_title(names.features[j]) for j in np.flatnonzero(indices < 0))
    missing = [title.removesuffix("=") for title in wanted if title not in titles]
    if missing or len({*given.features}) < given.width:
        fault = f"lacks the columns {listing(missing)}" if missing else "has a column name twice"
        raise ArgumentError(
            f"{argument} {fault}; it has {listing(given.features)}. Files are matched by the names "
            "in their headers, so give each column the same name and kind of values in all files, "
            "or load the file with like="
        )
    return X[:, indices] * (indices >= 0)


def _is_libsvm(names: Names) -> bool:
    return getattr(names.reading, "last_index", None) is not None


def _get_base(names: Names) -> int | None:
    """Return the first index of a LIBSVM file; ``None`` if 1 was only assumed."""
    return getattr(names.reading, "first_index", None)


def _is_shifted(given: Names, names: Names) -> bool:
    """Return whether a file was read as one-based, but belongs to zero-based files."""
    return _is_libsvm(given) and _get_base(given) is None and _get_base(names) == 0


def _move_indices(X: Any, given: Names, names: Names, argument: str) -> dict[str, Any]:
    """Return the fields of a LIBSVM dataset that change with the index base or the width."""
    shift = int(_is_shifted(given, names))
    if _is_shifted(names, given) or (shift and given.reading.last_index >= names.width):
        raise ArgumentError(
            f"{argument} and the training data may count their features from different indices, "
            "since only one of the LIBSVM files has an index 0; load both with zero_based="
        )
    if not shift and given.width == names.width:
        return {}
    rows = sparse.csr_array(X)
    shape = X.shape[0], max(given.width + shift, names.width)
    rows = sparse.csr_array((rows.data, rows.indices + shift, rows.indptr), shape=shape)
    rows = rows[:, : names.width]
    reading = given.reading.with_indices(0, given.reading.last_index) if shift else given.reading
    return {"X": rows if sparse.issparse(X) else rows.toarray(), "reading": reading}
