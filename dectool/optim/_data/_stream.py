"""Sharding of an ``IterableDataset`` across ranks and DataLoader workers."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any, final

import torch
from torch.utils.data import IterableDataset, get_worker_info

from dectool.optim._data import _rng


@final
class ShardedStream(IterableDataset[list[Any]]):
    """Yields one rank's batches of a stream, as lists of samples.

    All ranks and workers read the same stream, so all find its end without communication.

    Args:
        dataset: The stream.
        shard: The rank and the world size; ``None`` if the dataset shards itself.
        batch_size: Samples per batch.
        drop_last: Whether to drop the last samples if they do not fill a batch on every rank.

    Attributes:
        seeds: The epoch's seed that all ranks share, and this rank's own. It is a tensor, so that
            persistent workers can see it change in shared memory.
    """

    def __init__(
        self, dataset: Any, shard: tuple[int, int] | None, batch_size: int, drop_last: bool
    ) -> None:
        """Wrap a stream; ``shard`` is rank and world size, or ``None`` if it shards itself."""
        self.dataset = dataset
        # The epoch's common seed and this rank's own, which the loader sets for each epoch.
        self.seeds = torch.zeros(2, dtype=torch.int64, device="cpu")
        self._presharded = shard is None
        self._rank, self._size = shard or (0, 1)
        self._batch_size = batch_size
        self._drop_last = drop_last
        self._worker = 0  # id of this DataLoader worker, set by enter_worker
        self._workers = 1  # the number of such workers

    def __len__(self) -> int:
        full, rest = divmod(len(self.dataset), self._size * self._batch_size)
        return full + bool(rest and not self._drop_last)

    def enter_worker(self, info: Any) -> None:
        """Adapt a new worker's ``get_worker_info()`` for the dataset.

        Some datasets split themselves among workers and others do not. Both kinds yield the whole
        stream if every worker appears to be the only one. The loader then divides that stream
        itself, so all copies must be equal and get the common seed. A presharded one is left alone.
        """
        self._worker = info.id
        self._workers = info.num_workers
        shown = {"dataset": self.dataset}
        if not self._presharded:
            shown |= {"id": 0, "num_workers": 1, "seed": int(self.seeds[0])}
        for name, value in shown.items():
            # PyTorch's WorkerInfo refuses ordinary assignments.
            object.__setattr__(info, name, value)

    def __iter__(self) -> Iterator[list[Any]]:
        """Yield this worker's part of the rank's batches: every ``num_workers``-th, or all.

        Unless the dataset shards itself, all ranks and workers read it with the same seed, so that
        they see the samples in the same order.
        """
        common_seed, own_seed = self.seeds.tolist()
        seed = own_seed + self._worker if self._presharded else common_seed
        if (info := get_worker_info()) is not None:
            # A dataset may shuffle by this seed. WorkerInfo refuses ordinary assignments.
            object.__setattr__(info, "seed", seed)
            # Seed the global RNGs for collate_fn. The 1 keeps them apart from the dataset's.
            _rng.seed(own_seed, self._worker, 1)
        batches = _with_own_rng(self._batches(), seed)
        if self._presharded:
            return batches
        return itertools.islice(batches, self._worker, None, self._workers)

    def _batches(self) -> Iterator[list[Any]]:
        """Yield this rank's batches, equally many on every rank and none of them empty.

        The last global batch may have no sample for this rank. So each batch is held back until the
        next is known, and can still be split in two.
        """
        previous: list[Any] = []
        for batch, last_sample in self._rounds():
            if not batch:
                # Other ranks have one more batch: halve the previous one, or repeat a sample.
                half = (len(previous) + 1) // 2
                batch = previous[half:] or [last_sample]
                previous = previous[:half]
            if previous:
                yield previous
            previous = batch
        if previous:
            yield previous

    def _rounds(self) -> Iterator[tuple[list[Any], Any]]:
        """Yield this rank's samples of each global batch, and that batch's last sample."""
        batch = []
        count = 0
        for sample in self.dataset:
            if count % self._size == self._rank:
                batch.append(sample)
            count += 1
            if count == self._size * self._batch_size:
                yield batch, sample
                batch = []
                count = 0
        if count and not self._drop_last:
            yield batch, sample


def _with_own_rng(batches: Iterator[list[Any]], seed: int) -> Iterator[list[Any]]:
    """Advance an iterator with global RNG states of its own.

    A stream that shuffles then has the same order on all ranks, and again after a resume.
    """
    with _rng.preserve():
        _rng.seed(seed)
        state = _rng.get_state()
    while True:
        with _rng.preserve():
            _rng.set_state(state)
            batch = next(batches, None)
            state = _rng.get_state()
        if batch is None:
            return
        yield batch
