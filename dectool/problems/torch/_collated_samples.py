"""The general form of a network's local functions: samples, a collator and ordinary passes."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, partial
from typing import Any, final
from weakref import WeakKeyDictionary

import numpy as np
import torch

from dectool._device_arrays._placement import is_device_array
from dectool._utils._types import T
from dectool.errors import ArgumentError
from dectool.problems._arrays import FloatArray, IndexArray
from dectool.problems.data._names import align, find_names
from dectool.problems.objectives._on_demand import NO_SAMPLES, Loader, is_empty
from dectool.problems.torch._batches import sketch_batch
from dectool.problems.torch._checks import (
    NO_CLASSIFIER,
    check_casts,
    check_gradient,
    check_samples,
    note_padding,
    repeat_batch,
    translate_errors,
)
from dectool.problems.torch._evaluation import run_evaluation
from dectool.problems.torch._model import find_original
from dectool.problems.torch._model_copies import Copies
from dectool.problems.torch._reader import KEPT_SAMPLES, Reader
from dectool.problems.torch._replica import FEWEST_TYPICAL, TYPICAL, Pass, choose_statistics
from dectool.problems.torch._resident import gather_batches, place_samples
from dectool.problems.torch._shard import Score, Shard, compute_accuracy
from dectool.problems.torch._source import Collate, Source, split_evenly


@final
class Loop:
    """Reads and evaluates the shards of one dataset, or those that a function of the rank loads.

    Args:
        copies: The model and its loss.
        size: Number of ranks.
        shards: A dataset and the samples of each rank, or their loader.
        collate_fn: The user's collator.
        original: The user's model, if the first shard that is loaded has to be checked against it.
    """

    def __init__(
        self,
        copies: Copies,
        size: int,
        shards: tuple[Source, list[IndexArray]] | Loader,
        collate_fn: Collate | None,
        original: torch.nn.Module | None = None,
    ) -> None:
        copies.is_plain = True
        copies.counts_frozen = True
        self._copies = copies
        self._size = size
        self._collate_fn = collate_fn
        self._original = original
        self._test: Shard | None = None
        self._loader: Loader | None = None
        self._shards: list[Shard] = []
        if isinstance(shards, Loader):
            self._loader = shards
        else:
            self._shards = [self._create_shard(shards[0], part) for part in shards[1]]

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != "_weights"}

    @cached_property
    def _weights(self) -> WeakKeyDictionary[Shard, Any]:
        """The results of :meth:`Shard.find_weight`."""
        return WeakKeyDictionary()

    @cached_property  # fingerprints leave out cached properties
    def _test_table(self) -> Any:
        """The test set, if it has names that must match those of the loaded shards."""
        return None

    def _create_shard(self, source: Source, indices: IndexArray) -> Shard:
        return Shard(source, indices, max(FEWEST_TYPICAL, KEPT_SAMPLES // self._size))

    def open_shard(self, rank: int) -> Shard:
        """Return the shard of a rank; one from a function is loaded and checked at first use."""
        loader = self._loader
        if loader is None:
            return self._shards[rank]
        if rank not in loader.single:
            dataset = loader.open([rank], self._size)[rank]
            options = self._copies.dtype, self._collate_fn, loader.sharers or self._size
            with loader.files[rank].watch():
                source = Source(dataset, f"dataset({rank})", *options, is_empty=is_empty(dataset))
            if source.reader is not None:
                source.reader.files = loader.files[rank]
            if len(source):
                self._check_loaded(source)
            loader.single[rank] = self._create_shard(source, np.arange(len(source)))
        shard: Shard = loader.single[rank]
        return shard

    def _check_loaded(self, source: Source) -> None:
        """Check the samples of a loaded shard, and the gradient on the first."""
        original = self._original
        if original is not None:
            original = find_original(
                original, self._copies.template, self._copies.losses, is_sent=True
            )
        batch = check_samples(self._copies, source, original)
        if not self._has_checked():
            check_gradient(self._copies, batch, original)

    def _has_checked(self) -> bool:
        """Return whether this process has opened a shard with samples."""
        return self._loader is None or any(len(one.source) for one in self._loader.single.values())

    def _list_owners(self) -> list[int]:
        """Return the ranks that have samples."""
        ranks = [rank for rank in range(self._size) if len(self.open_shard(rank).indices)]
        if not ranks:
            raise ArgumentError(NO_SAMPLES)
        return ranks

    def _open_local_shard(self, rank: int, purpose: str, fix: str) -> Shard:
        """Return a shard, unless it belongs to another real process."""
        loader = self._loader
        if loader is not None and loader.common is not None and rank not in loader.shards:
            raise ArgumentError(
                f"{purpose} the shard of rank {rank}, but a real process opens only its own; {fix}"
            )
        return self.open_shard(rank)

    def open_data(self, dataset: Any, name: str) -> Shard:
        """Return samples to classify, with the classes and columns of the loaded shards."""
        if self._loader is not None and find_names(dataset):
            dataset = align(dataset, self._loader.find_names(self._size), name)
        source = Source(dataset, name, self._copies.dtype, self._collate_fn)
        if not self._has_checked():
            note_padding(self._copies.create_trial(), source.read(source.select_probe(), 0))
        return Shard(source, np.arange(len(source)))

    def add_test(self, dataset: Any) -> None:
        """Open and check the test set; if it needs the names of the shards, at its first use."""
        if self._loader is not None and find_names(dataset):
            self._test_table = dataset
            source = Source(dataset, "test", self._copies.dtype, self._collate_fn)
            self._test = Shard(source, np.arange(len(source)))  # it stands for the table in keys
        else:
            self._test = self._check_test(dataset)

    def _open_test(self) -> Shard | None:
        loader = self._loader
        if loader is None or self._test is None or self._test_table is None:
            return self._test
        test: Shard = loader.test or self._check_test(self._test_table)
        loader.test = test
        return test

    def _check_test(self, dataset: Any) -> Shard:
        test = self.open_data(dataset, "test")
        trial = self._copies.create_trial()
        probe = test.source.select_probe()
        batch = test.source.read(probe, 0)
        check_casts(trial, batch, test.source.given_dtypes, "test")
        evaluation = trial.open_replica(trial.start, repeat_batch(trial, batch))
        with translate_errors(trial, batch), evaluation as model:
            if math.isnan(test.evaluate(trial.forward, model, [probe]).correct):
                raise ArgumentError(NO_CLASSIFIER)
        return test

    def list_shards(self) -> list[IndexArray]:
        """Return the indices of each rank's samples in its dataset."""
        return [self.open_shard(rank).indices for rank in range(self._size)]

    def list_readers(self) -> list[Reader]:
        """Return the readers of the datasets that the constructor has opened."""
        shards = filter(None, [*self._shards[:1], self._test])
        return [shard.source.reader for shard in shards if shard.source.reader]

    def describe_reading(self) -> str:
        """Return how the training samples are read, as far as this process knows."""
        for shard in self._shards if self._loader is None else self._loader.single.values():
            if (reader := shard.source.reader) is not None:
                return reader.describe()
        return "read once" if self._loader is None else "loaded by each rank"

    def sketch_shard(self, rank: int) -> FloatArray:
        """Return a few numbers that change with a rank's samples, without a pass of the model."""
        shard = self.open_shard(rank)
        if not len(shard.indices):
            return np.zeros(1)
        return sketch_batch(shard.source.read(shard.select_random(8), 0))

    def read_batch(
        self, like: Any, ranks: IndexArray, rank: int, indices: IndexArray, seed: int
    ) -> Any:
        """Return the batch at some positions in a shard; a device keeps the shards of ``ranks``."""
        self._upload_shards(like, len(ranks))
        shard = self.open_shard(rank)
        return shard.read_batch(like, shard.indices[indices], seed)

    def read_batches(
        self,
        like: Any,
        kept: IndexArray,
        ranks: IndexArray,
        indices: Sequence[IndexArray],
        seeds: Sequence[int],
    ) -> Iterator[Any]:
        """Yield the result of :meth:`read_batch` for each of ``ranks``; a device keeps ``kept``."""
        shards = [*map(self.open_shard, ranks.tolist())]
        if not (is_device_array(like) and all(shard.source.columns for shard in shards)):
            read = partial(self.read_batch, like, kept)
            return map(read, ranks.tolist(), indices, seeds, strict=True)
        self._upload_shards(like, len(kept))
        pairs = zip(shards, indices, strict=True)
        batches = gather_batches(
            [shard.locate(like, shard.indices[rank_indices]) for shard, rank_indices in pairs]
        )
        return map(Shard.pack, shards, batches, strict=True)

    def _upload_shards(self, like: Any, count: int) -> None:
        """Give a device that serves several shards their whole dataset."""
        columns = self._shards[0].source.columns if self._shards else None
        if columns and count > 1 and is_device_array(like):
            place_samples(columns, like)

    def has_columns(self, rank: int) -> bool:
        """Return whether a shard's batches are rows of tensors, so that they need no seed."""
        return bool(self.open_shard(rank).source.columns)

    def is_read_anew(self, rank: int) -> bool:
        """Return whether the samples of a shard come from the dataset for each batch."""
        return self.open_shard(rank).source.reader is not None

    def list_samples(self, rank: int, indices: IndexArray, seed: int) -> list[Any]:
        """Return copies of the samples at some positions in a shard."""
        shard = self.open_shard(rank)
        return shard.source.list_samples(shard.indices[indices], seed)

    def select_common(self, rank: int) -> list[Any]:
        """Return a rank's part of the samples for the running statistics of the averaged model."""
        shard = self.open_shard(rank)
        if not (self._copies.replica.norms and len(shard.indices)):
            return []
        return shard.source.list_samples(shard.select_random(-(-TYPICAL // self._size)))

    def list_typical(self, like: Any, rank: int | None, size: int) -> Iterator[Pass]:
        """Yield the passes that give the running statistics of a rank's shard, or of all."""
        loader = self._loader
        if rank is not None:
            fix = "call accuracy(x, rank=...) in that rank's process, or in one with all shards"
            shard = self._open_local_shard(rank, "the running statistics need", fix)
            if not len(shard.indices):
                yield from self.list_typical(like, None, size)
                return
            samples = shard.source.list_samples(shard.select_random(TYPICAL))
        elif loader is not None and loader.common is not None:
            shard = next(iter(loader.single.values()))
            samples = loader.common
        else:
            shard = self.open_shard(0)
            samples = [one for owner in range(self._size) for one in self.select_common(owner)]
        order = np.arange(len(samples))
        if rank is None:
            order = np.random.default_rng(0).permutation(order)
        order = np.resize(order, max(2, len(order)))  # a variance needs two samples
        forward = self._copies.on_device_of(like).forward
        for part in split_evenly(order, size):
            batch = shard.source.collate([samples[j] for j in part], int(part[0]))
            yield len(part), partial(forward.evaluate, batch)

    def _open_model(self, x: Any, rank: Any = None) -> Any:
        """Return a context with the model x in evaluation mode, given a rank or its model."""
        typical = rank if callable(rank) else partial(self.list_typical, x, rank)
        return self._copies.on_device_of(x).open_replica(x, typical)

    def _find_weight(self, shard: Shard, like: Any) -> Any:
        """Return the weight of a shard's batches; it depends neither on x nor on other shards."""
        if shard not in self._weights:
            copies = self._copies.on_device_of(like)
            x = copies.create_probe()
            x = like.owner.upload(x) if is_device_array(like) else x
            first = shard.split(like)[0]
            typical = repeat_batch(copies, shard.source.read(first, 0))
            with copies.open_replica(x, typical) as model:
                self._weights[shard] = shard.find_weight(copies.forward, model, like)
        return self._weights[shard]

    def _score(self, x: Any, ranks: Any, tested: slice | None) -> tuple[list[float], list[Score]]:
        """Return the values of some ranks, and the scores of test batches or else of the shards."""
        shards = [*map(self.open_shard, ranks)]
        test = None if tested is None else self._open_test()
        self._upload_shards(x, len(shards))
        read = [*shards, *filter(None, [test])]
        return self._run_passes(x, read, partial(self._score_passes, x, shards, tested))

    def _run_passes(self, x: Any, shards: list[Shard], work: Callable[[int | None], T]) -> T:
        """Return ``work(size)``, with the largest passes over some shards that fit a device."""
        if not (shards and is_device_array(x)):
            return work(None)
        count = max(len(shard.evaluated) for shard in shards)
        return run_evaluation(self._copies, x, lambda size: work(max(4, size)), count)

    def _score_passes(
        self, x: Any, shards: list[Shard], tested: slice | None, size: int | None
    ) -> tuple[list[float], list[Score]]:
        forward = self._copies.on_device_of(x).forward
        jobs: list[Callable[..., Score]] = []
        for shard in shards:
            parts = shard.split(x, size)
            weight = {"weigh": self._find_weight(shard, x)} if len(parts) > 1 else {}
            jobs.append(partial(shard.evaluate, forward, parts=parts, like=x, **weight))
        count = len(jobs)
        if tested is not None and (test := self._open_test()) is not None:
            # Real processes share the test batches, and may not agree on a size.
            parts = test.split(x, size if tested == slice(None) else None)[tested]
            jobs.append(partial(test.evaluate, forward, parts=parts, like=x))
        if tested is not None and (statistics := choose_statistics()):
            values = self._run_jobs(x, jobs[:count], None)
            return [score.loss for score in values], self._run_jobs(
                x, jobs[count:] or jobs, statistics
            )
        scores = self._run_jobs(x, jobs, None)
        return [score.loss for score in scores[:count]], scores[count:] or scores

    def _run_jobs(self, x: Any, jobs: list[Callable[..., Score]], typical: Any) -> list[Score]:
        scores = []
        with self._open_model(x, typical) as model:
            for job in jobs:
                with self._copies.on_device_of(x).replica.seed(0):  # as in the shard's own process
                    scores.append(job(model))
        return scores

    def compute_values(self, X: FloatArray, ranks: IndexArray) -> FloatArray:
        """Return the values (k, batch) of some ranks at X (k, batch, dim), in evaluation mode."""
        rows = zip(X, ranks.tolist(), strict=True)
        return np.array(
            [[self._score(x, [rank], None)[0][0] for x in points] for points, rank in rows]
        )

    def compute_objective(self, x: FloatArray) -> float:
        """Return the mean of the local values."""
        return float(np.mean(self._score(x, self._list_owners(), None)[0]))

    def measure(self, x: FloatArray) -> tuple[float, float]:
        """Return the objective and the accuracy."""
        values, scores = self._score(x, self._list_owners(), slice(None))
        return float(np.mean(values)), compute_accuracy(scores)

    def measure_locally(self, x: FloatArray, rank: int) -> dict[str, Any]:
        """Return one rank's terms of the metrics; a server has only its part of the test set."""
        ranks = [rank] if len(self.open_shard(rank).indices) else []
        values, scores = self._score(x, ranks, slice(rank, None, self._size))
        terms = {"objective": values[0]} if values else {}
        if not scores or math.isnan(scores[0].correct):
            return terms
        return terms | {"correct": scores[0].correct, "labeled": scores[0].labeled}

    def count_evaluated(self) -> int:
        """Return the number of samples that the objective reads, of the shards that are open."""
        shards = self._shards if self._loader is None else self._loader.single.values()
        return sum(len(shard.evaluated) for shard in shards)

    def measure_accuracy(self, x: FloatArray, data: Any, rank: Any) -> float:
        """Return the accuracy on a result of :meth:`open_data`, or on the default samples."""
        given = data or self._open_test()
        shards: list[Shard] = [] if given is None else [given]
        if not shards:
            reason = "the accuracy on the training samples needs", "pass test= or data="
            shards = [self._open_local_shard(owner, *reason) for owner in range(self._size)]
            shards = [shard for shard in shards if len(shard.indices)]
        forward = self._copies.on_device_of(x).forward

        def classify(size: int | None) -> float:
            with self._open_model(x, choose_statistics() or rank) as model:
                scores = [one.evaluate(forward, model, one.split(x, size), x) for one in shards]
            return compute_accuracy(scores)

        self._upload_shards(x, len(shards))
        return self._run_passes(x, shards, classify)
