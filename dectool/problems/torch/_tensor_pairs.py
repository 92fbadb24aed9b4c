"""The fast form of a network's local functions: two tensors, and a loss that is a mean."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Any, final

import numpy as np
from numpy.typing import NDArray
from torch.nn.functional import cross_entropy

from dectool._device_arrays._placement import is_device_array
from dectool.errors import ArgumentError
from dectool.problems._arrays import FloatArray, IndexArray
from dectool.problems.torch._accuracy import count_labeled, mask_ignored
from dectool.problems.torch._batches import upload
from dectool.problems.torch._checks import (
    NO_CLASSIFIER,
    check_casts,
    check_labels,
    is_sample_mean,
    is_traced_alike,
)
from dectool.problems.torch._evaluation import evaluate
from dectool.problems.torch._model_copies import Copies
from dectool.problems.torch._reader import KEPT_SAMPLES, Reader, open_fixed_samples
from dectool.problems.torch._replica import (
    FEWEST_TYPICAL,
    TYPICAL,
    Pass,
    choose_statistics,
    split_inputs,
)
from dectool.problems.torch._resident import (
    Columns,
    Located,
    gather_batches,
    gather_samples,
    locate_samples,
    place_samples,
)
from dectool.problems.torch._source import PROBED, Source, find_pair_dtypes

_Samples = Sequence[Any]
"""Tensors of inputs and of targets."""

_BLOCK = 256
"""Maximum number of samples per rank in one chunk of a full-shard gradient."""
_KEPT_BYTES = 1 << 26
"""Limit of the fixed draw of a dataset that is read for each batch."""
_STORED = ("_counts", "_first", "_inputs", "_order", "_read_shards", "_reader", "_targets", "_test")


def create_pairs(copies: Copies, source: Source, parts: list[Any], batch: Any) -> Pairs | None:
    """Return the fast form of some shards, if it gives the ordinary numbers on a batch."""
    loss, compute_loss = copies.losses
    is_partition = np.array_equal(np.sort(np.concatenate(parts)), np.arange(len(source)))
    if not source.given_dtypes or compute_loss is not None or not is_partition:
        return None
    findings = copies.findings
    copies = Copies(copies.template, loss or cross_entropy)
    copies.findings = findings
    pairs = Pairs(copies, source.samples, parts)
    if loss is None and source.reader is not None:
        check_labels(copies.create_trial(), batch, pairs._targets)
    if not copies.is_plain:
        copies.choose_pass(pairs._inputs[:2], pairs._targets[:2])
    trial = copies.create_trial()
    if not is_sample_mean(trial, (pairs._inputs, pairs._targets), max(map(len, parts))):
        return None
    return pairs if copies.is_plain or is_traced_alike(trial, batch) else None


@final
class Pairs:
    """Reads and evaluates shards whose inputs and targets are the rows of two tensors.

    The names and values of its attributes are part of the keys of stored runs.

    Args:
        copies: The model and its loss.
        samples: The tensors, or the reader of a dataset.
        parts: The samples of each rank; together, each sample once.
    """

    _collate_fn = None
    _reader: Reader | None = None
    """Reads the training set for each batch. The samples in memory are then its fixed draw."""
    _read_shards: list[NDArray[np.intp]]
    """The indices of each shard in that dataset."""

    def __init__(self, copies: Copies, samples: Any, parts: list[NDArray[np.intp]]) -> None:
        self._copies = copies
        self._counts = np.array([part.size for part in parts])
        self._order = np.concatenate(parts).astype(np.intp)
        if isinstance(samples, Reader):
            self._reader = samples
            self._read_shards = parts
            kept = _select_kept(parts, samples.sample_bytes)
            samples = samples.read(np.concatenate(kept), 0)
            self._counts = np.array([part.size for part in kept])
            self._order = np.arange(self._counts.sum())
            copies.is_plain = True
        self._inputs, self._targets = samples
        self._first = np.cumsum(self._counts) - self._counts
        self._test: Columns | Reader | None = None

    @staticmethod
    def extract(state: dict[str, Any]) -> Pairs:
        """Remove the attributes of this class from a pickled network, and return their object."""
        pairs = Pairs.__new__(Pairs)
        vars(pairs).update({name: state.pop(name) for name in _STORED if name in state})
        pairs._copies = state["_copies"]
        return pairs

    @property
    def _size(self) -> int:
        return len(self._counts)

    @property
    def _ranks(self) -> IndexArray:
        return np.arange(self._size)

    def open_data(self, dataset: Any, name: str) -> Any:
        """Return samples to classify."""
        dtypes = find_pair_dtypes(dataset, name)
        samples = open_fixed_samples(dataset, name, self._copies.dtype)
        if isinstance(samples, Reader):
            batch = samples.read(np.arange(len(samples))[:PROBED], 0)
        else:
            batch = [part[:PROBED] for part in samples]
        check_casts(self._copies, batch, dtypes, name)
        return samples

    def add_test(self, dataset: Any) -> None:
        """Open and check the test set."""
        self._test = test = self.open_data(dataset, "test")
        if (
            self._copies.losses[0] is cross_entropy
            and isinstance(test, tuple)
            and not test[1].is_floating_point()
        ):
            batch = self._inputs[:PROBED], self._targets[:PROBED]
            check_labels(self._copies.create_trial(), batch, test[1], "test")
        if math.isnan(self._classify(self._copies.start, test, slice(2))):
            raise ArgumentError(NO_CLASSIFIER)

    def list_shards(self) -> list[NDArray[np.intp]]:
        """Return the indices of each rank's samples in the dataset."""
        return self._read_shards if self._reader else np.split(self._order, self._first[1:])

    def list_readers(self) -> list[Reader]:
        """Return the readers of the datasets that are read during a run."""
        return [data for data in (self._reader, self._test) if isinstance(data, Reader)]

    def describe_reading(self) -> str:
        """Return how the training samples are read."""
        return "read once" if self._reader is None else self._reader.describe()

    def sketch_shard(self, rank: int) -> FloatArray:
        """Return a few numbers that change with a rank's samples, without a pass of the model."""
        indices = np.linspace(0, self._counts[rank] - 1, 8, dtype=np.intp)
        chosen = self._order[self._first[rank] + indices]
        rows = (part[chosen].reshape(len(chosen), -1) for part in (self._inputs, self._targets))
        means = [row.double().mean(1).numpy() for row in rows]
        return np.concatenate(means).astype(np.float32)

    def read_batch(
        self, like: Any, ranks: IndexArray, rank: int, indices: IndexArray, seed: int
    ) -> Any:
        """Return the batch at some positions in a shard; a device keeps the shards of ``ranks``."""
        if self._reader is not None:
            return self._reader.read(self._read_shards[rank][indices], seed)
        return gather_samples(*self._locate(like, ranks, self._first[rank] + indices))

    def read_batches(
        self,
        like: Any,
        kept: IndexArray,
        ranks: IndexArray,
        indices: Sequence[IndexArray],
        seeds: Sequence[int],
    ) -> Iterator[Any]:
        """Yield the result of :meth:`read_batch` for each of ``ranks``; a device keeps ``kept``."""
        if self._reader is not None:
            return map(partial(self.read_batch, like, kept), ranks, indices, seeds, strict=True)
        positions = map(np.add, self._first[ranks], indices, strict=True)
        return gather_batches(
            [self._locate(like, kept, rank_positions) for rank_positions in positions]
        )

    def has_columns(self, rank: int) -> bool:
        """Return whether a shard's batches are rows of tensors, so that they need no seed."""
        return self._reader is None

    def is_read_anew(self, rank: int) -> bool:
        """Return whether the samples of a shard come from the dataset for each batch."""
        return self._reader is not None

    def list_samples(self, rank: int, indices: IndexArray, seed: int) -> list[Any]:
        """Return copies of the samples at some positions in a shard."""
        return [*zip(*self.read_batch(None, np.array([rank]), rank, indices, seed), strict=True)]

    def compute_gradients(
        self,
        X: FloatArray,
        rows: IndexArray,
        indices: IndexArray,
        weights: FloatArray | None = None,
        V: Any = None,
        kept: IndexArray | None = None,
    ) -> FloatArray:
        """Return the gradients (k, batch, dim) on the samples at the given positions in the shards.

        Args:
            X: Points (k, batch, dim).
            rows: The ranks, (k,).
            indices: Positions in each rank's shard, (k, b).
            weights: Weight of each sample's loss, (k, b); default: 1 / b.
            V: Vectors in the shape of X, to return the Hessians times them instead.
            kept: The ranks whose shards a device keeps, as in :meth:`_locate`; default: ``rows``.
        """
        k, batch, dim = X.shape
        kept = rows if kept is None else kept
        samples, chosen = self._locate(X, kept, self._first[rows, None] + indices)
        if batch > 1:
            chosen = np.repeat(chosen, batch, axis=0)
            weights = None if weights is None else np.repeat(weights, batch, axis=0)
        flat, *vectors = (Y.reshape(k * batch, dim) for Y in (X, V) if Y is not None)
        slopes = self._copies.on_device_of(X).gradients(flat, samples, chosen, weights, *vectors)
        return slopes.reshape(X.shape)

    def compute_full_gradients(self, X: FloatArray, ranks: IndexArray, V: Any = None) -> FloatArray:
        """Return the results of :meth:`compute_gradients` on the whole shards of k ranks."""
        counts = self._counts[ranks, None]
        most = int(self._counts.max())
        block = -(-most // -(-most // _BLOCK))
        total: FloatArray | None = None
        # All ranks use the same chunk size, so that a rank's gradient is bitwise identical whether
        # it is computed alone or with others.
        for start in range(0, most, block):
            indices = np.arange(start, start + block)[None]
            weights = np.where(indices < counts, 1.0 / counts, 0.0)
            part = self.compute_gradients(X, ranks, np.minimum(indices, counts - 1), weights, V)
            total = part if total is None else np.add(total, part, out=total)
        assert total is not None
        return total

    def compute_values(
        self,
        X: FloatArray,
        ranks: IndexArray,
        indices: Iterable[IndexArray] | None = None,
        kept: IndexArray | None = None,
    ) -> FloatArray:
        """Return the values (k, batch) on whole shards, or as in :meth:`compute_gradients`."""
        kept = ranks if kept is None else kept
        if indices is None:
            indices = map(np.arange, self._counts[ranks])
        values = []
        for points, rank, rank_indices in zip(X, ranks, indices, strict=True):
            samples = gather_samples(*self._locate(X, kept, self._first[rank] + rank_indices))
            values.append([self._evaluate(x, samples)[0] for x in points])
        return np.array(values)

    def compute_objective(self, x: FloatArray) -> float:
        """Return the mean of the local values."""
        return self._evaluate_global(x)[0]

    def measure(self, x: FloatArray) -> tuple[float, float]:
        """Return the objective and the accuracy."""
        objective, accuracy = self._evaluate_global(x)
        if self._test is not None or choose_statistics():
            accuracy = self.measure_accuracy(x, None, None)
        return objective, accuracy

    def count_evaluated(self) -> int:
        """Return the number of samples that the objective reads."""
        return self._order.size

    def measure_accuracy(self, x: FloatArray, data: Any, rank: Any) -> float:
        """Return the accuracy on a result of :meth:`open_data`, or on the default samples."""
        if data is None and self._test is not None:
            return self._evaluate_test(x, slice(None), rank)
        if data is None:
            data = place_samples((self._inputs, self._targets), x)
        return self._classify(x, data, slice(None), rank)

    def _evaluate_global(self, x: Any) -> tuple[float, float]:
        """Return the mean of the local values, and the accuracy on the samples of all ranks."""
        is_kept = is_device_array(x)

        def weigh_samples() -> Any:
            weights = np.empty(self._order.size)
            weights[self._order] = np.repeat(1.0 / (self._size * self._counts), self._counts)
            return x.owner.upload(weights) if is_kept else weights

        weights = (
            x.owner.cached(self._order, "weights", weigh_samples) if is_kept else weigh_samples()
        )
        return self._evaluate(x, place_samples((self._inputs, self._targets), x), weights)

    def _evaluate(
        self, x: Any, samples: _Samples, weights: FloatArray | None = None
    ) -> tuple[float, float]:
        """Return the loss and the accuracy of a common model."""
        typical = partial(self.list_typical, x, None)
        copies = self._copies.on_device_of(x)
        return evaluate(copies, x, [samples], len(samples[0]), typical, weights)

    def _classify(self, x: Any, samples: _Samples | Reader, part: slice, rank: Any = None) -> float:
        """Return the accuracy on a part of some samples, given a rank, its model, or ``None``."""
        chunks: Iterable[_Samples]
        if not isinstance(samples, Reader):
            chunks, count = [(samples[0][part], samples[1][part])], len(samples[1][part])
        else:
            indices = np.arange(len(samples))[part]
            chunks, count = samples.read_chunks(indices), len(indices)
        typical = rank if callable(rank) else partial(self.list_typical, x, rank)
        typical = choose_statistics() or typical
        return evaluate(self._copies.on_device_of(x), x, chunks, count, typical)[1]

    def list_typical(self, like: Any, rank: int | None, size: int) -> Iterator[Pass]:
        """Yield the passes that give the running statistics of a rank's shard, or of all."""
        inputs = self._select_typical(like, rank)
        return split_inputs(upload(inputs, like.device) if is_device_array(like) else inputs, size)

    def _select_typical(self, like: Any, rank: int | None) -> Any:
        """Return training inputs of a rank or of all, to compute running statistics from."""
        pool = self._order if rank is None else self._list_shard(rank)
        if rank is not None and self._reader is not None and len(pool) < FEWEST_TYPICAL:
            shard = self._read_shards[rank]
            if len(shard) > len(pool):
                drawn = np.random.default_rng(0).permutation(shard)[: 4 * FEWEST_TYPICAL]
                return self._reader.read(drawn, 0)[0]
        chosen = np.random.default_rng(0).permutation(pool)[:TYPICAL]
        chosen = np.resize(chosen, max(2, len(chosen)))  # a variance needs two samples
        return place_samples((self._inputs,), like, chosen, ("typical", rank))[0]

    def _evaluate_test(self, x: Any, part: slice, rank: Any = None) -> float:
        """Return the accuracy on a part of the test set."""
        assert self._test is not None
        if not isinstance(self._test, tuple):
            return self._classify(x, self._test, part, rank)
        placed = place_samples(self._test, x, part, ("test", part.start))
        return self._classify(x, placed, slice(None), rank)

    def measure_locally(self, x: FloatArray, rank: int) -> dict[str, Any]:
        """Return one rank's terms of the metrics."""
        shard = self._list_shard(rank)
        positions = self._first[rank] + np.arange(len(shard))
        samples = gather_samples(*self._locate(x, self._ranks[[rank]], positions))
        objective, accuracy = self._evaluate(x, samples)
        fraction = self._find_fraction(self._targets, shard)
        if self._test is not None:
            local_slice = slice(rank, None, self._size)
            if isinstance(self._test, tuple):
                fraction = self._find_fraction(self._test[1], local_slice)
            else:
                fraction = len(range(len(self._test))[local_slice]) / len(self._test)
            accuracy = self._evaluate_test(x, local_slice) if fraction else 0.0
        elif choose_statistics():
            accuracy = self._classify(x, samples, slice(None))
        if math.isnan(accuracy):
            return {"objective": objective}
        return {"objective": objective, "accuracy": self._size * fraction * accuracy}

    def _find_fraction(self, targets: Any, part: Any) -> float:
        """Return the fraction of the labeled samples that lies in a part of some samples."""
        labels = mask_ignored(targets, self._copies.findings.padding)
        return int(count_labeled(labels[part])) / max(1, int(count_labeled(labels)))

    def _locate(self, like: Any, ranks: IndexArray, positions: IndexArray) -> Located:
        """Return the samples that a point like this reads, and the rows of some among them.

        Args:
            like: A point.
            ranks: The ranks whose shards are needed; if that is one, a device gets only its shard.
            positions: Positions of samples in the concatenation of all shards.
        """
        shard = None
        if len(ranks) == 1 < self._size:
            shard = int(ranks[0]), self._list_shard(ranks[0])
        return locate_samples((self._inputs, self._targets), like, self._order[positions], shard)

    def _list_shard(self, rank: int) -> IndexArray:
        return self._order[self._first[rank] : self._first[rank] + self._counts[rank]]


def _select_kept(shards: list[NDArray[np.intp]], sample_bytes: int) -> list[IndexArray]:
    """Return the part of each shard that stays in memory; at least two samples, if it has them."""
    each = max(2, min(KEPT_SAMPLES, _KEPT_BYTES // sample_bytes) // len(shards))
    rng = np.random.default_rng(0)
    return [np.sort(rng.permutation(shard)[:each]) for shard in shards]
