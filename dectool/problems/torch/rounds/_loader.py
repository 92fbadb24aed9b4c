"""The batches and the samples that a round reads, of its rank's shard or of a client's."""

from __future__ import annotations

import operator
from collections.abc import Iterator, Sequence
from typing import Any, Self, cast, final

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, Sampler

from dectool.algorithms._states import map_leaves
from dectool.errors import ArgumentError
from dectool.problems._arrays import IndexArray
from dectool.problems._oracle import Oracle
from dectool.problems.torch._batches import copy_batch
from dectool.problems.torch._datasets import stack_samples

_FIXED = ("batch_sampler", "collate_fn", "dataset", "sampler")


@final
class BatchReader:
    """Reads the batches of a rank, and counts each as a gradient.

    Args:
        grad: The rank's oracle.
        like: An array on the model's device.
        device: That device.
    """

    __slots__ = ("_device", "_like", "grad", "network")

    def __init__(self, grad: Oracle, like: Any, device: torch.device) -> None:
        self.grad = grad
        self.network: Any = grad._problem._source
        self._like = like
        self._device = device

    def __deepcopy__(self, memo: object) -> Self:
        """Return itself, so that a copy of a loader still counts for the rank."""
        return self

    def draw(self) -> Any:
        """Return the next minibatch of the run's sampler."""
        grad = self.grad
        (shard,) = self.network._find_shards(grad._rows).tolist()
        indices = grad.sample().indices
        return self.read(
            shard, grad.samples, np.arange(grad.samples) if indices is None else indices
        )

    def read(self, shard: int, samples: int, indices: IndexArray) -> Any:
        """Return the batch at some positions in a shard, which has a number of samples."""
        seed = self._count(samples, indices)
        batch = self.network._data.read_batch(self._like, self._keep(shard), shard, indices, seed)
        return copy_batch(batch, self._device)

    def read_epoch(self, shard: int, samples: int, parts: list[IndexArray]) -> Iterator[Any]:
        """Yield the result of :meth:`read` for each part; their indices go to a GPU in one copy."""
        data = self.network._data
        if self._like is None or not parts or not data.has_columns(shard):
            yield from (self.read(shard, samples, indices) for indices in parts)
            return
        shards = np.full(len(parts), shard)
        batches = data.read_batches(self._like, self._keep(shard), shards, parts, seeds=())
        for indices, batch in zip(parts, batches, strict=True):
            self._count(samples, indices)
            yield copy_batch(batch, self._device)

    def _count(self, samples: int, indices: IndexArray) -> int:
        """Count a batch as a gradient, and return its seed."""
        grad = self.grad
        is_whole = grad.batch_size is None and len(indices) == samples
        grad._charge_points(1, None if is_whole else len(indices), samples=samples)
        return self.draw_seed()

    def _keep(self, shard: int) -> IndexArray:
        """Return the shards that a device keeps for a rank that reads one."""
        kept: IndexArray = self.network._all_shards
        return np.array([shard]) if self.network._clients is None else kept

    def draw_seed(self) -> int:
        """Return a new seed, which a GPU gets too: simulated ranks share its generator."""
        seed = int(self.grad._comm.rng("local.seed").integers(1 << 32))
        if self._device.type == "cuda":
            torch.cuda.default_generators[self._device.index].manual_seed(seed)
        return seed


@final
class Samples(Dataset[Any]):
    """The samples of a shard, on the CPU; reading them is not counted.

    Args:
        data: The data of the network.
        shard: The shard.
        count: Its number of samples.
    """

    def __init__(self, data: Any, shard: int, count: int) -> None:
        self._data = data
        self._shard = shard
        self._count = count

    def __len__(self) -> int:
        return self._count

    def __deepcopy__(self, memo: object) -> Self:
        """Return itself, since the samples are read-only."""
        return self

    def __getitem__(self, index: Any) -> Any:
        """Return a sample or, as ``TensorDataset`` does, the stacked samples of several indices."""
        if not isinstance(index, slice) and np.ndim(index) == 0:
            return self.__getitems__([index])[0]
        places = torch.arange(self._count, device="cpu")[index].tolist()
        batch = stack_samples(self.__getitems__(places or [0]), "local.epoch().dataset")
        batch = map_leaves(lambda column: column[: len(places)], batch)  # there may be none
        return tuple(batch) if isinstance(batch, list) else batch

    def __getitems__(self, indices: Sequence[int]) -> list[Any]:
        positions = np.array([range(self._count)[operator.index(index)] for index in indices])
        # As a random transform would, it draws from the generator of its rank or worker.
        is_random = self._data.is_read_anew(self._shard)
        seed = int(torch.randint(1 << 32, (), device="cpu")) if is_random else 0
        samples: list[Any] = self._data.list_samples(self._shard, positions, seed)
        return samples


@final
class _Order(Sampler[int]):
    """The positions of a shard's samples, in a new order for each pass."""

    def __init__(self, reader: BatchReader, count: int) -> None:
        self._reader = reader
        self._count = count

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[int]:
        return cast(
            "Iterator[int]",
            iter(self._reader.grad._comm.rng("local.epoch").permutation(self._count).tolist()),
        )


@final
class Batches(DataLoader[Any]):
    """A loader of a shard, whose batches count as gradients.

    A library may create another one from its attributes, which is then a plain ``DataLoader``.
    """

    _reader: BatchReader | None = None
    dataset: Samples

    @classmethod
    def of_shard(cls, reader: BatchReader, shard: int, count: int) -> Self:
        """Return the loader of a shard with a number of samples."""
        data = reader.network._data
        size = reader.grad.batch_size or count or 1
        samples = Samples(data, shard, count)
        loader = cls(samples, size, sampler=_Order(reader, count), collate_fn=data._collate_fn)
        loader._reader = reader
        return loader

    def __setattr__(self, name: str, value: Any) -> None:
        """Set an attribute; unlike in a ``DataLoader``, the size of the batches may change."""
        if name in _FIXED and self._reader is not None:
            raise ArgumentError(
                f"the {name} of local.epoch() is fixed; create a DataLoader of its dataset"
            )
        object.__setattr__(self, name, value)
        if name in ("batch_size", "drop_last") and "batch_sampler" in vars(self):
            setattr(self.batch_sampler, name, value)

    def __iter__(self) -> Any:
        if (reader := self._reader) is None:
            return super().__iter__()
        parts = [*map(np.array, self.batch_sampler or ())]
        return _Pass(reader.read_epoch(self.dataset._shard, len(self.dataset), parts), len(parts))


@final
class _Pass(Iterator[Any]):
    """An iterator that has a length, as that of a ``DataLoader``."""

    def __init__(self, batches: Iterator[Any], count: int) -> None:
        self._batches = batches
        self._count = count

    def __len__(self) -> int:
        return self._count

    def __next__(self) -> Any:
        return next(self._batches)
