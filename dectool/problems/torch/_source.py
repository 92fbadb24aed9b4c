"""A dataset with its collator: batches as a function of their indices and a seed."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import cached_property
from typing import Any, final

import numpy as np
import torch
from numpy.typing import DTypeLike, NDArray
from torch.utils.data import TensorDataset, default_collate

from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.problems._arrays import IndexArray
from dectool.problems.data._labels import flatten_column
from dectool.problems.torch._batches import copy_batch, find_labels, is_pair
from dectool.problems.torch._datasets import by_label, opened, stack_samples
from dectool.problems.torch._reader import Probe, Reader, open_samples
from dectool.problems.torch._resident import Columns
from dectool.problems.torch._seeding import Seeder

Collate = Callable[[list[Any]], Any]

PROBED = 8
"""Number of samples in the batch of a check."""
_SEARCHED = 256
"""Number of samples among which they are chosen, if each has to be collated for its label."""
_CHUNK = 32
"""Number of samples that are read at a time for their labels."""


@final
class Source:
    """The samples of a dataset, which is read once unless it is random or too large.

    Args:
        dataset: The dataset.
        name: Name of the argument, for messages.
        dtype: Floating-point type of the model.
        collate_fn: Makes a batch of a list of samples; default: PyTorch's.
        sharers: Number of such datasets in the memory of this node.
        is_empty: Whether it stands for no samples, and only collates those of others.

    Attributes:
        given_dtypes: Those of the inputs and targets, if the samples are pairs that are cast.
        samples: The two tensors of such pairs, a list of other samples, or the reader of either.
    """

    def __init__(
        self,
        dataset: Any,
        name: str,
        dtype: DTypeLike,
        collate_fn: Collate | None = None,
        sharers: int = 1,
        *,
        is_empty: bool = False,
    ) -> None:
        self.name = name
        self.collate_fn = collate_fn
        has_pairs = collate_fn is None and not is_empty
        self.given_dtypes = find_pair_dtypes(dataset, name) if has_pairs else None
        is_raw = self.given_dtypes is None
        self.samples: Any = []
        if not is_empty:
            self.samples = open_samples(
                dataset, name, dtype, is_raw=is_raw, sharers=sharers, probes=self.probes
            )

    def __len__(self) -> int:
        return len(self.samples[0] if isinstance(self.samples, tuple) else self.samples)

    def __getstate__(self) -> dict[str, Any]:
        return {
            name: value for name, value in vars(self).items() if name not in ("_seeder", "probes")
        }

    @cached_property
    def probes(self) -> list[Probe]:
        """That of the dataset, if this process has read it once."""
        return []

    @cached_property
    def _seeder(self) -> Seeder:
        return Seeder(self.collate_fn)

    @property
    def reader(self) -> Reader | None:
        """The reader, if the dataset is read for each batch."""
        return self.samples if isinstance(self.samples, Reader) else None

    @property
    def columns(self) -> Columns | None:
        """The tensors whose rows make up a batch, if no reader or collator is needed for that."""
        if isinstance(self.samples, tuple):
            return self.samples
        if type(self.samples) is TensorDataset and self.collate_fn is None:
            return self.samples.tensors
        return None

    def read(self, indices: IndexArray, seed: int) -> Any:
        """Return a batch."""
        samples = self._select(indices, seed)
        return samples if self.given_dtypes else self.collate(samples, seed)

    def list_samples(self, indices: IndexArray, seed: int = 0) -> list[Any]:
        """Return copies of one draw of some samples, for :meth:`collate`."""
        samples = self._select(indices, seed)
        return [*map(copy_batch, zip(*samples, strict=True) if self.given_dtypes else samples)]

    def collate(self, samples: list[Any], seed: int) -> Any:
        """Return the batch of some samples, which stay as they are."""
        if self.collate_fn is None:
            return stack_samples(samples, self.name)
        with self._seeder.seed(seed + 1):  # the transforms have drawn from the seed itself
            return self.collate_fn(copy_batch(samples))

    def _select(self, indices: IndexArray, seed: int) -> Any:
        if self.reader is not None:
            return self.reader.read(indices, seed)
        if self.given_dtypes:
            return tuple(part[torch.tensor(indices)] for part in self.samples)
        return [self.samples[index] for index in indices.tolist()]

    def read_labels(self, partition: Any) -> NDArray[Any]:
        """Return one label per sample, or zeros for a partition that ignores labels."""
        if not by_label(partition):
            return np.zeros(len(self))
        if self.given_dtypes and self.reader is not None:
            parts = [self.reader.read_targets()]
        else:
            parts = self._read_targets(np.arange(len(self)))
        parts = [*map(flatten_column, parts)]
        if not parts or parts[0].ndim != 1:
            description = "a batch has no integer 'labels'"
            if parts:
                description = f"targets have shape {(len(self), *parts[0].shape[1:])}"
            raise ArgumentError(
                f"partition={partition!r} needs one label for each sample, but {description}; use "
                '"shuffled", or pass one index array per rank'
            )
        return np.concatenate(parts)

    def select_varied(self, indices: IndexArray) -> IndexArray:
        """Return those of some samples that :func:`select_varied` chooses."""
        return indices[select_varied(self._read_targets(indices), len(indices))]

    def select_probe(self) -> IndexArray:
        """Return a few samples with several classes."""
        indices = np.random.default_rng(0).permutation(len(self))
        if not isinstance(self.samples, tuple):
            indices = indices[: _SEARCHED if self.reader is None else _CHUNK]
        return self.select_varied(indices)[:PROBED]

    def _read_targets(self, indices: IndexArray) -> list[NDArray[Any]]:
        """Return the targets of some samples in parts; nothing unless each sample has its own."""
        if isinstance(self.samples, tuple):
            return [self.samples[1].numpy()[indices]]
        parts = []
        for chunk in split_evenly(indices, _CHUNK):
            labels = find_labels(self.read(chunk, 0))
            if labels is None or len(labels) != len(chunk):
                return []
            parts.append(labels.cpu().numpy())
        return parts


def find_pair_dtypes(dataset: Any, name: str) -> tuple[torch.dtype, ...] | None:
    """Return the dtypes of the inputs and the targets, if a sample is a pair of such tensors."""
    if isinstance(dataset, Mapping) and 0 not in dataset:
        raise ArgumentTypeError(
            f"{name} is a mapping with the keys {[*dataset][:8]}; pass a list with a dict for "
            "each sample, or torch.utils.data.StackDataset(**columns)"
        )
    samples: Any = opened(dataset)[0]
    if not len(samples):
        raise ArgumentError(f"{name} has no samples")
    with Seeder(None if type(samples) is list else samples).seed(0):
        first = samples[0]
    with suppress(TypeError):  # the first batch reports it
        batch = default_collate([first])
        if is_pair(batch) and all(isinstance(part, torch.Tensor) for part in batch):
            return tuple(part.dtype for part in batch)
    return None


def select_varied(targets: Iterable[NDArray[Any]], count: int) -> IndexArray:
    """Return the positions of samples that a loss may weigh differently; at least two.

    They are one of each class, or those with the least and the most padding, and random ones if
    these are too few. ``targets`` are those of ``count`` samples, in parts.
    """
    chosen: list[int] = []
    if traits := [*map(_describe_targets, targets)]:
        table = np.concatenate(traits)
        if table.ndim == 1:
            chosen += np.unique(table, return_index=True)[1][:4096].tolist()
        else:
            chosen += [*table.argmin(axis=0), *table.argmax(axis=0)]
    size = max(PROBED, len(chosen))
    chosen += np.random.default_rng(0).permutation(count)[:PROBED].tolist()
    distinct = [*dict.fromkeys(chosen)][:size]
    return np.resize(distinct, max(2, len(distinct)))


def _describe_targets(targets: NDArray[Any]) -> NDArray[Any]:
    targets = flatten_column(targets)
    if targets.ndim == 1 and targets.dtype.kind == "i":
        return targets
    rows = targets.reshape(len(targets), -1)
    return np.stack([(rows >= 0).sum(1), (rows > 0).sum(1), rows.max(1, initial=0)], axis=1)


def split_evenly(indices: IndexArray, most: int) -> list[IndexArray]:
    """Split indices into the fewest parts of nearly equal size, up to ``most`` each."""
    return np.array_split(indices, -(-len(indices) // most))
