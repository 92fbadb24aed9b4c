"""Datasets that are read anew for each batch, because they are random or do not fit into memory."""

from __future__ import annotations

import copy
import os
import re
from collections.abc import Iterator, Sized
from functools import partial
from typing import Any, final

import numpy as np
import torch
from numpy.typing import DTypeLike, NDArray
from torch.utils.data import Subset, TensorDataset

from dectool._user_code._files import ReadFiles
from dectool._user_code._inputs import ABSENT, Inputs, read_attributes
from dectool._utils._memory import ALWAYS_FITS, memory_limit
from dectool._utils._warnings import warn
from dectool.errors import ArgumentError
from dectool.problems._arrays import IndexArray
from dectool.problems.torch._batches import are_equal, count_bytes
from dectool.problems.torch._datasets import extract_labels, load_tensors, opened
from dectool.problems.torch._seeding import Seeder

Samples = tuple[torch.Tensor, torch.Tensor]
"""Inputs and targets."""

KEPT_SAMPLES = 2048
"""Number of samples that stand for such a training set in evaluations."""

_LOCAL_SIZES = (
    "MPI_LOCALNRANKS",
    "OMPI_COMM_WORLD_LOCAL_SIZE",
    "LOCAL_WORLD_SIZE",
    "SLURM_STEP_TASKS_PER_NODE",
)
"""The variables in which launchers give the number of processes on a node."""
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
        is_raw: Whether it returns lists of samples as they are, instead of inputs and targets.
        sharers: Number of such datasets in the memory of this node; at least one per process.

    Attributes:
        is_random: Whether a sample may differ between two reads.
        sample_bytes: Size of a sample [byte].
        files: The files that it has read; ``None`` in a pickle that does not list them.
    """

    files: ReadFiles | None = None
    _is_raw = False
    _sharers = 1

    def __init__(
        self, dataset: Any, name: str, dtype: DTypeLike, *, is_raw: bool = False, sharers: int = 1
    ) -> None:
        self._is_raw = is_raw
        self._sharers = sharers
        self._dataset = dataset
        self._name = name
        self._dtype = dtype
        self._seeder = Seeder(dataset)
        self.is_random = False
        self.sample_bytes = count_bytes(self._watch([0]))

    def __len__(self) -> int:
        return len(self._dataset)

    @property
    def fits(self) -> bool:
        """Whether its share of memory holds all samples, which exist twice while collated."""
        needed = 2 * len(self) * self.sample_bytes
        sharers = max(self._sharers, _count_local_processes())
        return needed * sharers <= ALWAYS_FITS or needed * sharers <= memory_limit()

    def describe(self) -> str:
        """Return what a history says about the dataset."""
        reason = "is random" if self.is_random else "does not fit into memory"
        return f"read for each batch, since it {reason}"

    def read(self, indices: IndexArray, seed: int) -> Any:
        """Return some samples."""
        with self._seeder.seed(seed):
            return self._load(indices.tolist())

    def read_chunks(self, indices: IndexArray) -> Iterator[Samples]:
        """Yield one fixed draw of some samples, a few at a time."""
        for first in range(0, len(indices), _CHUNK):
            yield self.read(indices[first : first + _CHUNK], first)

    def read_if_constant(self, whole: Any) -> Any:
        """Return all samples of ``whole``, the given dataset, unless it is random or too large."""
        probed = self._select_probed()
        first = None if self.is_random else self._watch(probed)
        if first is not None and not self.is_random:
            is_equal = are_equal(first, self._watch(probed))
            self.is_random |= not is_equal
            self.sample_bytes = count_bytes(first) // len(probed)
        if self.is_random or not self.fits:
            return None
        load = partial(load_tensors, whole, self._name, self._dtype)
        if self._is_raw:
            load = partial(self._load, [*range(len(self))])
        samples, self.is_random = self._seeder.watch(load)
        return None if self.is_random else samples

    def warn_if_unseeded(self) -> None:
        """Warn if the same seed gives other samples."""
        probed = np.array(self._select_probed()[:8])
        if not are_equal(self.read(probed, 0), self.read(probed, 0)):
            warn(
                f"{self._name} returns other samples after all its generators were seeded, so runs "
                "are not reproducible, and a minibatch differs between two gradients. Draw from "
                "torch, np.random or random, or from a generator that the dataset keeps"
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

    def _watch(self, indices: list[int]) -> Any:
        samples, has_drawn = self._seeder.watch(partial(self._load, indices))
        self.is_random |= has_drawn
        return samples

    def _load(self, indices: list[int]) -> Any:
        self.files = self.files or ReadFiles()
        with self.files.watch():
            if self._is_raw:
                return [self._dataset[index] for index in indices]
            return load_tensors(Subset(self._dataset, indices), self._name, self._dtype)


_FEW = 64
"""Most objects, and most items in one, that are compared in place of samples."""


@final
class Probe:
    """A few samples of a dataset that was read once; its slots keep searches for code out."""

    __slots__ = ("_indices", "_kept", "_reader", "_variables")

    def __init__(self, reader: Reader, samples: Any) -> None:
        self._reader = reader
        self._variables = self._list_variables()
        self._indices = indices = reader._select_probed()
        if isinstance(samples, tuple):
            self._kept = [part[indices] for part in samples]
        else:
            self._kept = [samples[index] for index in indices]

    @property
    def dataset(self) -> Any:
        """The dataset."""
        return self._reader._dataset

    def _list_variables(self) -> Inputs:
        return Inputs(self, {"": self.dataset}, _read_variables, most=_FEW)

    def has_changed(self) -> bool:
        """Return whether it has other samples now; an edited file has a warning of its own."""
        if self._reader.files is not None and self._reader.files.find_changed():
            return False
        now = self._list_variables()
        if now.is_complete and all(one.new is ABSENT for one in self._variables.list_changes(now)):
            return False  # nothing was written, and a read may have side effects
        try:
            return not are_equal(self._kept, self._reader.read(np.array(self._indices), 0))
        except Exception:  # its source has been freed, which the run does not need
            return False


def _read_variables(value: Any) -> dict[Any, Any] | None:
    """Return a dataset's attributes; long data count as changed, since samples cost less."""
    if isinstance(value, torch.utils.data.Dataset):
        return read_attributes(value)
    return {"": object()} if isinstance(value, Sized) and len(value) > _FEW else None


def open_samples(
    dataset: Any,
    name: str,
    dtype: DTypeLike,
    *,
    is_raw: bool = False,
    sharers: int = 1,
    probes: list[Probe] | None = None,
) -> Any:
    """Return all samples of a dataset, or its reader if it is random or too large.

    See `Reader` for the arguments, and :func:`load_tensors` for the errors. The probe of a dataset
    that is read once is added to ``probes``.
    """
    source: Any = opened(dataset, dtype)[0]
    if not len(source):
        raise ArgumentError(f"{name} has no samples")
    if type(source) in (TensorDataset, list):
        return copy.copy(source) if is_raw else load_tensors(dataset, name, dtype)
    reader = Reader(source, name, dtype, is_raw=is_raw, sharers=sharers)
    samples = reader.read_if_constant(dataset)
    if samples and probes is not None:
        probes.append(Probe(reader, samples))
    return samples or reader


def open_fixed_samples(dataset: Any, name: str, dtype: DTypeLike) -> Any:
    """Return one fixed draw of all samples of a dataset, or its reader if that is too large."""
    samples = open_samples(dataset, name, dtype)
    if isinstance(samples, Reader) and samples.fits:
        return samples.read(np.arange(len(samples)), 0)
    return samples


def _count_local_processes() -> int:
    """Return the number of processes that a launcher has started on this node."""
    # Slurm writes "8(x2),7".
    counts = (re.match(r"\d+", os.environ.get(name, "")) for name in _LOCAL_SIZES)
    return next((int(count[0]) for count in counts if count), 1)
