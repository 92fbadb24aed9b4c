"""The loss and the accuracy of a shard as one batch, computed in parts where that is the same."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple, final

import numpy as np
import torch
from torch.utils.data import default_collate

from dectool._device_arrays._placement import is_device_array
from dectool.problems._arrays import IndexArray
from dectool.problems.torch._accuracy import score_outputs
from dectool.problems.torch._batches import are_equal, find_labels, is_pair
from dectool.problems.torch._checks import ROUNDING
from dectool.problems.torch._forward import Forward
from dectool.problems.torch._resident import Located, gather_samples, locate_samples
from dectool.problems.torch._source import Source, split_evenly

_Weigh = Callable[[int, Any], Any]

_WEIGHTS: tuple[_Weigh, ...] = (
    lambda count, _: count,
    lambda _, labels: (labels >= 0).sum(),
    lambda _, labels: (labels[..., 1:] >= 0).sum(),  # a causal language model
    lambda _, labels: (labels > 0).sum(),  # padding with 0
)
"""What the loss of a batch may be the mean over, from its number of samples and its labels."""


class Score(NamedTuple):
    """The loss of some samples, and how many are classified correctly (or NaN) and have labels."""

    loss: float
    correct: float
    labeled: float


@final
class Shard:
    """Some samples of a dataset.

    Args:
        source: The dataset.
        indices: The samples.
        most: How many of them an evaluation reads if they are not in memory; default: all.

    Attributes:
        evaluated: The samples that stand for the shard in evaluations.
    """

    def __init__(self, source: Source, indices: IndexArray, most: int | None = None) -> None:
        self.source = source
        self.indices = indices
        self.evaluated = indices
        if source.reader is not None and most is not None and most < len(indices):
            self.evaluated = np.sort(self.select_random(most))

    def select_random(self, count: int) -> IndexArray:
        """Return up to ``count`` samples, the same at every call."""
        return np.random.default_rng(0).permutation(self.indices)[:count]

    def read_batch(self, like: Any, indices: IndexArray, seed: int) -> Any:
        """Return the batch of some of its samples; on the device of ``like`` if they are there."""
        if self.source.columns is None or not is_device_array(like):
            return self.source.read(indices, seed)
        return self.pack(gather_samples(*self.locate(like, indices)))

    def locate(self, like: Any, indices: IndexArray) -> Located:
        """Return the columns that a point like this reads, and the rows of some samples there."""
        assert self.source.columns is not None
        return locate_samples(self.source.columns, like, indices, (self, self.indices))

    def pack(self, columns: list[torch.Tensor]) -> Any:
        """Return rows of the columns in the container that the source would."""
        return tuple(columns) if self.source.given_dtypes else columns

    def split(self, like: Any, size: int | None = None) -> list[IndexArray]:
        """Return the batches of an evaluation at a point like this.

        ``size`` is the number of samples that fit its device; by default, a modest one. Batches
        that the host makes are no larger than on the CPU, since their random draws depend on that.
        """
        most = 128 if self.source.given_dtypes else 32
        if size is not None:
            most = size if self.source.columns else min(most, size)
        elif is_device_array(like) and like.owner.batch_size:
            # Without gradients, twice the samples of a step fit where it does.
            most = min(most, max(4, 2 * like.owner.batch_size))
        return split_evenly(self.evaluated, most)

    def _list_trials(self, like: Any) -> Iterator[tuple[IndexArray, list[int]]]:
        """Yield the samples of each trial of :meth:`find_weight`, and where to cut them."""
        most = max(4, len(self.split(like)[0]))
        for group in split_evenly(self.source.select_varied(self.evaluated), most):
            # Parts of two and three samples, since a model may fail on a single one.
            yield group, [cut for cut in range(2, len(group) - 1) if cut % 5 in (0, 2)] or [1]
        # A contrastive loss needs repeated classes, and the mining of hard examples many samples.
        has_room = self.source.given_dtypes and not is_device_array(like)
        group = self.select_random(2 * most if has_room else most)
        size = max(3, len(group) // 16)
        if len(group) >= 2 * size:
            yield group, [*range(size, len(group) - 1, size)]

    def find_weight(self, forward: Forward, model: torch.nn.Module, like: Any) -> _Weigh | None:
        """Return the weight with which the losses of parts average to that of a batch, if any."""
        errors = dict.fromkeys(_WEIGHTS, 0.0)
        for group, cuts in self._list_trials(like):
            batches = self._read_together(group, np.split(np.arange(len(group)), cuts))
            try:
                losses = [float(forward.evaluate(batch, model)[0]) for _, batch in batches]
            except torch.OutOfMemoryError:
                raise
            except Exception:  # the loss needs more samples; a mistake raises again
                return None
            parts = [(count, find_labels(batch)) for count, batch in batches[1:]]
            has_labels = all(labels is not None for _, labels in parts)
            for weigh in [*errors]:
                error = math.inf
                if has_labels or weigh is _WEIGHTS[0]:
                    error = abs(_average(losses[1:], [weigh(*part) for part in parts]) - losses[0])
                errors[weigh] += error
                if not error <= ROUNDING * abs(losses[0]):
                    del errors[weigh]
        # The losses of an untrained model are nearly equal, so several weights may come close.
        return min(errors, key=errors.__getitem__, default=None)

    def _read_together(self, group: IndexArray, parts: list[IndexArray]) -> list[tuple[int, Any]]:
        """Return the size and the batch of some samples, and then those of their parts."""
        samples = self.source.list_samples(group)
        whole = self.source.collate(samples, 0)
        if are_equal(whole, self.source.collate(samples, 1)):
            batches = [self.source.collate([samples[j] for j in part], 0) for part in parts]
        else:  # a collator that masks tokens would draw other masks for the parts
            batches = [_select_rows(whole, part, len(group)) for part in parts]
        return [(len(group), whole), *zip(map(len, parts), batches, strict=True)]

    def evaluate(
        self,
        forward: Forward,
        model: torch.nn.Module,
        parts: list[IndexArray],
        like: Any = None,
        weigh: _Weigh | None = _WEIGHTS[0],
    ) -> Score:
        """Return the score of some batches; without a weight, the loss gets them all at once."""
        if weigh is None:
            return self._evaluate_whole(forward, model, parts, like)
        scores = []
        weights = []
        for part in parts:
            batch = self.read_batch(like, part, int(part[0]))
            scores.append(_score(forward, *forward.evaluate(batch, model), batch))
            weights.append(weigh(len(part), find_labels(batch)))
        loss = _average([score.loss for score in scores], weights)
        return Score(loss, sum(s.correct for s in scores), sum(s.labeled for s in scores))

    def _evaluate_whole(
        self, forward: Forward, model: torch.nn.Module, parts: list[IndexArray], like: Any
    ) -> Score:
        batch = self.read_batch(like, self.evaluated, 0)
        is_stacked = self.source.collate_fn in (None, default_collate) and is_pair(batch)
        if is_stacked and forward.compute_loss is None:
            outputs = _predict_in_parts(forward, model, batch[0], len(parts))
            if outputs is not None:
                loss = forward.compare(outputs, batch[1])
                return _score(forward, loss, outputs, batch)
        return _score(forward, *forward.evaluate(batch, model), batch)


def compute_accuracy(scores: list[Score]) -> float:
    """Return the fraction of all labeled samples that is classified correctly."""
    labeled = sum(score.labeled for score in scores)
    return sum(score.correct for score in scores) / labeled if labeled else math.nan


def _score(forward: Forward, loss: torch.Tensor, outputs: Any, batch: Any) -> Score:
    return Score(float(loss), *score_outputs(forward, loss, outputs, batch))


def _predict_in_parts(forward: Forward, model: torch.nn.Module, inputs: Any, count: int) -> Any:
    """Return the outputs from several passes; ``None`` if they depend on the other samples."""
    if not isinstance(inputs, torch.Tensor):
        return None
    few = forward.predict([inputs[:2]], model)
    if not isinstance(few, torch.Tensor) or few.shape[:1] != (2,):
        return None
    outputs = torch.cat([forward.predict([part], model) for part in inputs.tensor_split(count)])
    is_alike = outputs[:2].shape == few.shape
    return outputs if is_alike and (outputs[:2] - few).norm() <= 1e-3 * few.norm() else None


def _select_rows(batch: Any, rows: IndexArray, count: int) -> Any:
    if isinstance(batch, Mapping):
        return {key: _select_rows(item, rows, count) for key, item in batch.items()}
    if isinstance(batch, list | tuple):
        return [_select_rows(item, rows, count) for item in batch]
    has_rows = isinstance(batch, torch.Tensor) and batch.shape[:1] == (count,)
    return batch[rows] if has_rows else batch


def _average(losses: list[float], weights: Iterable[Any]) -> float:
    """Return a weighted mean, without the NaN of a batch that has no labels."""
    terms = [(loss, int(weight)) for loss, weight in zip(losses, weights, strict=True) if weight]
    total = sum(weight for _, weight in terms)
    return sum(loss * (weight / total) for loss, weight in terms) if total else math.nan
