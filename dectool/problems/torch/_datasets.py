"""Conversion of any dataset to a PyTorch dataset, and extraction of its labels."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from numpy.typing import DTypeLike, NDArray
from scipy import sparse
from torch.utils.data import (
    ConcatDataset,
    Dataset,
    IterableDataset,
    Subset,
    TensorDataset,
    default_collate,
)

from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.problems._arrays import check_finite
from dectool.problems.data._dataset import Dataset as Table
from dectool.problems.data._labels import flatten_column
from dectool.problems.partition import Contiguous, Partitioner, Shuffled


def opened(dataset: Any, dtype: DTypeLike = np.float32) -> tuple[Dataset[Any], bool]:
    """Return a PyTorch dataset, and whether it accepts the indices of a whole batch at once.

    Args:
        dataset: As for :func:`dectool.optim.loader`.
        dtype: The dtype of the features of a :class:`dectool.problems.Dataset`.
    """
    if isinstance(dataset, Table) and sparse.issparse(dataset.X):
        return _SparseRows(dataset, dtype), True
    if isinstance(dataset, Table):
        dataset = (dataset.X.astype(dtype), dataset.y)
    if isinstance(dataset, tuple):
        arrays = [_tensor(array, place) for place, array in enumerate(dataset)]
        if not arrays or any(array.dim() == 0 for array in arrays):
            raise ArgumentError("dataset must contain arrays with one row for each sample: (X, y)")
        if len({len(array) for array in arrays}) > 1:
            sizes = " and ".join(str(len(array)) for array in arrays)
            raise ArgumentError(
                f"dataset has arrays of {sizes} rows; each needs one row per sample"
            )
        return TensorDataset(*arrays), True
    if isinstance(dataset, IterableDataset) or not (
        hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")
    ):
        raise ArgumentTypeError(
            f"dataset is a {type(dataset).__name__}, whose samples cannot be indexed for "
            "sharding; pass a map-style dataset (with __len__ and __getitem__), or a tuple of "
            "arrays; its __getitem__ may read each sample from disk"
        )
    return dataset, type(dataset) is TensorDataset


class _SparseRows(Dataset[Any]):
    """Samples with sparse features, converted to dense tensors when they are loaded."""

    def __init__(self, table: Table, dtype: DTypeLike) -> None:
        self._rows = table.X.astype(dtype)
        self.labels = _tensor(table.y, 1)

    def __len__(self) -> int:
        return len(self.labels)

    def __getitem__(self, index: int | list[int]) -> tuple[torch.Tensor, torch.Tensor]:
        features = torch.from_numpy(self._rows[np.atleast_1d(index)].toarray())
        return features[0] if isinstance(index, int) else features, self.labels[index]


def _tensor(array: Any, place: int) -> torch.Tensor:
    if isinstance(array, torch.Tensor):
        return array
    values = np.asarray(array)
    try:
        # PyTorch supports neither read-only memory nor non-native byte order.
        return torch.from_numpy(np.require(values, values.dtype.newbyteorder("="), "W"))
    except TypeError as error:
        raise ArgumentTypeError(
            f"dataset[{place}] has dtype {values.dtype}, which PyTorch does not support; convert "
            "it to a numeric dtype first"
        ) from error


def load_tensors(dataset: Any, name: str, dtype: DTypeLike) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the inputs and the targets of all samples, in ``dtype`` or as int64.

    Args:
        dataset: As for :func:`dectool.optim.loader`.
        name: Name of the argument, for messages.
        dtype: Floating-point type of the inputs and targets that are not integers.

    Raises:
        ArgumentError: A sample is not a pair of input and target, or contains a value that is not
            finite.
        ArgumentTypeError: ``dataset`` has an unsupported type.
    """
    samples, whole = opened(dataset, dtype)
    count = len(samples)  # type: ignore[arg-type]
    if count == 0:
        raise ArgumentError(f"{name} has no samples")
    if isinstance(samples, TensorDataset):
        parts: Any = samples.tensors
    elif whole:
        parts = samples[list(range(count))]
    else:
        parts = stack_samples([samples[index] for index in range(count)], name)
    pair = isinstance(parts, (tuple, list)) and len(parts) == 2
    if not pair or not all(isinstance(part, torch.Tensor) for part in parts):
        raise ArgumentError(
            f"a sample of {name} must be a pair of input and target, each a tensor or a number; "
            "pass such a dataset, or the arrays (X, y)"
        )
    precision = torch.from_numpy(np.empty(0, dtype)).dtype
    inputs, targets = (
        part.detach().cpu().to(precision if part.is_floating_point() else torch.int64)
        for part in parts
    )
    for place, part in enumerate((inputs, targets)):
        if part.is_floating_point():
            check_finite(part.numpy(), f"{name}[{place}]")
    return inputs, targets


def stack_samples(samples: list[Any], name: str) -> Any:
    """Return the batch that PyTorch's ``default_collate`` makes of some samples.

    Raises:
        ArgumentError: It cannot stack them.
    """
    try:
        return default_collate(samples)
    except (RuntimeError, TypeError, KeyError) as error:
        raise ArgumentError(
            f"the samples of {name} cannot be stacked into a batch: {error}. Pass collate_fn=, as "
            "to a DataLoader, to pad or convert them"
        ) from error


def by_label(partition: Any) -> bool:
    """Return whether a partition depends on the labels."""
    if isinstance(partition, str):
        return partition in ("by_class", "dirichlet")
    return isinstance(partition, Partitioner) and not isinstance(partition, (Shuffled, Contiguous))


def labels_of(dataset: Any, given: Any, count: int) -> NDArray[Any]:
    """Return one label per sample."""
    labels = flatten_column(extract_labels(dataset) if given is None else given)
    if labels.shape != (count,):
        raise ArgumentError(
            f"labels has shape {labels.shape}, but the dataset has {count} samples; pass labels= "
            "with one label per sample, or partition='shuffled', which needs none"
        )
    return labels


def extract_labels(dataset: Any) -> Any:
    """Return the labels that a dataset lists, or else those of its samples."""
    if isinstance(dataset, TensorDataset):
        return dataset.tensors[-1]
    if isinstance(dataset, Subset):
        return np.asarray(extract_labels(dataset.dataset))[np.asarray(dataset.indices)]
    if isinstance(dataset, ConcatDataset):
        return np.concatenate([np.asarray(extract_labels(one)) for one in dataset.datasets])
    for name in ("targets", "labels"):
        if hasattr(dataset, name):
            return getattr(dataset, name)
    try:
        return [dataset[index][-1] for index in range(len(dataset))]
    except (KeyError, TypeError) as error:
        raise ArgumentError(
            f"a sample of the dataset is a {type(dataset[0]).__name__} whose last element is not "
            "a label; pass labels= with one label for each sample"
        ) from error
