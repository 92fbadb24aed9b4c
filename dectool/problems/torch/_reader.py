"""Datasets that are read anew for each batch, because they are random or do not fit into memory."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from functools import partial
from typing import Any, final

import numpy as np
import torch
from numpy.typing import DTypeLike, NDArray
from torch.utils.data import Subset, TensorDataset

from dectool._user_code._files import ReadFiles
from dectool._utils._memory import ALWAYS_FITS, memory_limit
from dectool.problems._arrays import IndexArray
from dectool.problems.torch._datasets import extract_labels, load_tensors, opened
from dectool.problems.torch._seeding import Seeder

Samples = tuple[torch.Tensor, torch.Tensor]
"""Inputs and targets."""

_PROBED = 64
"""Number of samples that are read twice, to see whether they stay the same."""
_CHUNK = 256
"""Number of samples that are read at a time in a pass over all."""


@final
class Reader:
    """Reads samples of a map-style dataset, as a function of their indices and a seed.

    Args:
        dataset: The dataset.
        name: Name of the argument, for messages.
        dtype: Floating-point type of the samples.

    Attributes:
        is_random: Whether a sample may differ between two reads.
        sample_bytes: Size of a sample [byte].
        files: The files that it has read; ``None`` in a pickle that does not list them.
    """

    files: ReadFiles | None = None

    def __init__(self, dataset: Any, name: str, dtype: DTypeLike) -> None:
        self._dataset = dataset
        self._name = name
        self._dtype = dtype
        self._seeder = Seeder(dataset)
        self.is_random = False
        self.sample_bytes = sum(part.nbytes for part in self._watch([0]))

    def __len__(self) -> int:
        return len(self._dataset)

    @property
    def fits(self) -> bool:
        """Whether memory can hold all samples; they exist twice while they are collated."""
        needed = 2 * len(self) * self.sample_bytes
        return needed <= ALWAYS_FITS or needed <= memory_limit()

    def read(self, indices: IndexArray, seed: int) -> Samples:
        """Return some samples."""
        with self._seeder.seed(seed):
            return self._load(indices.tolist())

    def read_chunks(self, indices: IndexArray) -> Iterator[Samples]:
        """Yield one fixed draw of some samples, a few at a time."""
        for first in range(0, len(indices), _CHUNK):
            yield self.read(indices[first : first + _CHUNK], first)

    def read_if_constant(self, whole: Any) -> Samples | None:
        """Return all samples of ``whole``, the given dataset, unless it is random or too large."""
        probed = self._select_probed()
        first = None if self.is_random else self._watch(probed)
        if first is not None and not self.is_random:
            is_equal = _are_equal(first, self._watch(probed))
            self.is_random |= not is_equal
        if self.is_random or not self.fits:
            return None
        load = partial(load_tensors, whole, self._name, self._dtype)
        samples, self.is_random = self._seeder.watch(load)
        return None if self.is_random else samples

    def warn_if_unseeded(self) -> None:
        """Warn if the same seed gives other samples."""
        probed = np.array(self._select_probed()[:8])
        if not _are_equal(self.read(probed, 0), self.read(probed, 0)):
            warnings.warn(
                f"{self._name} returns other samples after all its generators were seeded, so runs "
                "are not reproducible, and a minibatch differs between two gradients. Draw from "
                "torch, np.random or random, or from a generator that the dataset keeps",
                RuntimeWarning,
                stacklevel=3,
            )

    def read_targets(self) -> NDArray[Any]:
        """Return the targets of all samples; from an attribute such as ``targets``, if it fits."""
        with self._seeder.seed(0):
            labels = np.asarray(extract_labels(self._dataset))
        probed = np.array(self._select_probed())
        if labels.shape[:1] == (len(self),):
            expected = self.read(probed, 0)[1].numpy()
            if np.array_equal(labels[probed], expected):
                return labels
        return torch.cat([part[1] for part in self.read_chunks(np.arange(len(self)))]).numpy()

    def _select_probed(self) -> list[int]:
        count = min(_PROBED, len(self))
        return [index * (len(self) - 1) // max(1, count - 1) for index in range(count)]

    def _watch(self, indices: list[int]) -> Samples:
        samples, has_drawn = self._seeder.watch(partial(self._load, indices))
        self.is_random |= has_drawn
        return samples

    def _load(self, indices: list[int]) -> Samples:
        self.files = self.files or ReadFiles()
        with self.files.watch():
            return load_tensors(Subset(self._dataset, indices), self._name, self._dtype)


def open_samples(dataset: Any, name: str, dtype: DTypeLike) -> Samples | Reader:
    """Return all samples of a dataset, or its reader if it is random or too large.

    See :func:`load_tensors` for the arguments and errors.
    """
    source: Any = opened(dataset, dtype)[0]
    if type(source) in (TensorDataset, list) or not len(source):
        return load_tensors(dataset, name, dtype)
    reader = Reader(source, name, dtype)
    return reader.read_if_constant(dataset) or reader


def open_fixed_samples(dataset: Any, name: str, dtype: DTypeLike) -> Samples | Reader:
    """Return one fixed draw of all samples of a dataset, or its reader if that is too large."""
    samples = open_samples(dataset, name, dtype)
    if isinstance(samples, Reader) and samples.fits:
        return samples.read(np.arange(len(samples)), 0)
    return samples


def _are_equal(first: Samples, second: Samples) -> bool:
    return all(map(torch.equal, first, second))
