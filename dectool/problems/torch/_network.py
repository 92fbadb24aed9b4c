"""Neural networks as problems: the mean loss of a PyTorch model over each rank's samples."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, NoReturn, final

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dectool._device_arrays._placement import find_span, is_device_array
from dectool._utils._optional import require
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.problems._arrays import FloatArray, IndexArray, Rows
from dectool.problems._calling import enter_point
from dectool.problems._finite_sum import FiniteSum
from dectool.problems._overrides import overrides
from dectool.problems._problem import Curvature
from dectool.problems.data._dataset import Dataset
from dectool.problems.data._split import split
from dectool.problems.objectives._data_problem import Partition
from dectool.problems.partition import Partitioner

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    import torch

_Samples = tuple[Any, Any]
"""Tensors of inputs and of targets."""

_BLOCK = 256
"""Maximum number of samples per rank in one chunk of a full-shard gradient."""


@final
class Network(FiniteSum):
    r"""Train a PyTorch model: the parameters are x, and every rank has its own data shard.

    .. math:: f_i(x) = \frac1{m_i} \sum_{s \in S_i} \ell(\mathrm{model}_x(a_s), y_s)

    where :math:`S_i` are the :math:`m_i` samples of rank i. The variable is the flat vector of the
    model's trainable parameters, in their dtype, and all ranks start from the model's current
    parameters. On the stacked backend the gradients of all ranks come from one ``vmap``.

    The optimum, L and mu are unknown. A history therefore has the columns "objective", "accuracy",
    "consensus_error" and "change", and NaN in the columns that need the optimum. Evaluating the
    objective takes a pass over all samples, so `dectool.solve` records about 50 steps unless
    ``record_every`` is set.

    Runs are deterministic. They are bitwise identical on all backends if the batch size and the
    number of weights in each layer are multiples of four, and large models use one thread each
    (``torch.set_num_threads(1)``). Otherwise backends agree up to rounding, because PyTorch's
    matrix products depend on memory alignment.

    Args:
        model: The model, which is copied. Layers that are stochastic or keep batch statistics, such
            as dropout and BatchNorm, must be in evaluation mode.
        dataset: A `Dataset`, a tuple of arrays or tensors ``(X, y)``, or a map-style PyTorch
            dataset, whose samples are read once.
        loss: Function of outputs and targets that returns the mean loss of the samples; default:
            ``torch.nn.functional.cross_entropy``, for class indices starting at 0.
        n: Number of ranks; not needed if ``partition`` is a list.
        partition: ``"shuffled"``, ``"contiguous"``, ``"by_class"``, ``"dirichlet"``, a partitioner
            from `dectool.problems.partition`, or one index array per rank.
        test: Test set for the metric "accuracy", in any format accepted for ``dataset``; default:
            the training samples.
        seed: Seed for a random partition given by name.
        name: Name for tables and messages; default: derived from the model's class name and the
            dataset's name.

    Raises:
        ArgumentError: An argument is invalid, or the model's loss is not a deterministic function
            of its parameters; the message names the layer and the fix.
        ArgumentTypeError: ``model`` or ``dataset`` has an unsupported type.
        MissingDependencyError: PyTorch is not installed.

    Example:
        >>> import torch, dectool
        >>> from dectool import algorithms, problems, topology
        >>> model = torch.nn.Sequential(torch.nn.Linear(64, 16), torch.nn.Tanh(),
        ...                             torch.nn.Linear(16, 10))
        >>> problem = problems.Network(model, problems.digits(), n=4, partition="by_class")
        >>> history = dectool.solve(algorithms.ATC(lr=0.2), problem, topology=topology.ring(4),
        ...                         steps=200, batch_size=32)
        >>> history.last["accuracy"] > 0.8
        True
    """

    _is_costly = True

    def __init__(
        self,
        model: torch.nn.Module,
        dataset: Any,
        loss: Callable[[Any, Any], Any] | None = None,
        *,
        n: int | None = None,
        partition: Partition = "shuffled",
        test: Any = None,
        seed: int = 0,
        name: str | None = None,
    ) -> None:
        torch = require("torch", extra="torch", purpose="problems.Network")
        from dectool.problems.torch._copies import Copies
        from dectool.problems.torch._datasets import load_tensors
        from dectool.problems.torch._model import check_and_copy_model, check_classes

        if loss is not None and not callable(loss):
            raise ArgumentTypeError(
                f"loss is {loss!r}; expected a function of outputs and targets, such as "
                "torch.nn.functional.mse_loss"
            )
        self._copies = Copies(
            check_and_copy_model(model), loss or torch.nn.functional.cross_entropy
        )
        self._inputs, self._targets = load_tensors(dataset, "dataset", self._copies.start.dtype)
        if loss is None:
            check_classes(self._copies.outputs(self._inputs[:2]), self._targets)
        self._copies.check(self._inputs[:2], self._targets[:2])
        parts = split(partition, self._labels(partition), n, seed=seed)
        self._counts = self._shard_sizes = np.array([part.size for part in parts])
        if not self._counts.all():
            rank = int(np.argmin(self._counts))
            raise ArgumentError(
                f"partition leaves rank {rank} without samples; each rank needs at least one"
            )
        self._first = np.cumsum(self._counts) - self._counts
        self._order = np.concatenate(parts).astype(np.intp)
        self._test = None
        if test is not None:
            self._test = load_tensors(test, "test", self._copies.start.dtype)
            if math.isnan(self._copies.evaluate(self._copies.start, *self._test)[1]):
                raise ArgumentError(
                    "test= measures the accuracy of a classifier, with a score for each class and "
                    "integer labels; omit it"
                )
        self._partition = partition if isinstance(partition, str | Partitioner) else "given"
        data = dataset.name if isinstance(dataset, Dataset) else "data"
        own = f"{type(model).__name__} on {data}" if name is None else name
        super().__init__(len(parts), self._copies.start.shape, own)

    def __repr__(self) -> str:
        return (
            f"Network({self.name}, n={self.size}, shape={self.shape}, "
            f"partition={self._partition!r})"
        )

    @property
    def has_optimum(self) -> bool:
        """Whether the optimum is known; always false for a neural network."""
        return False

    @property
    def shards(self) -> list[NDArray[np.intp]]:
        """Sample indices of each rank's shard, one array per rank."""
        return [part.copy() for part in np.split(self._order, self._first[1:])]

    def model(self, x: ArrayLike) -> torch.nn.Module:
        """Return a new model with given parameters, such as the mean over the ranks of a history.

        Args:
            x: Parameters, of shape `shape`.

        Raises:
            ArgumentError: x has the wrong shape.

        Example:
            >>> import torch
            >>> from dectool import problems
            >>> p = problems.Network(torch.nn.Linear(1, 2), ([[0.0], [1.0]], [0, 1]), n=2)
            >>> p.model([1.0, 2.0, 3.0, 4.0]).bias.tolist()
            [3.0, 4.0]
        """
        call = enter_point(x, self._shape)
        if call.lead:
            raise ArgumentError(
                f"x has shape {np.shape(x)}; expected the parameters of one rank, {self._shape}, "
                "such as history.x.mean(axis=0)"
            )
        return self._copies.model(call.X[0, 0])

    def accuracy(self, x: ArrayLike, data: Any = None) -> Any:
        r"""Return the top-1 accuracy: the fraction of samples that the model classifies correctly.

        Args:
            x: Point of shape (\*batch, \*shape).
            data: Samples to classify, in any format accepted for ``dataset``; default: ``test`` if
                it was given, otherwise the training samples.

        Returns:
            Float64 array of shape (\*batch), from 0 to 1; a scalar if that shape is empty. NaN if
            the model is not a classifier.

        Raises:
            ArgumentError: x has the wrong shape.

        Example:
            >>> import torch
            >>> from dectool import problems
            >>> p = problems.Network(torch.nn.Linear(1, 2), ([[-1.0], [1.0]], [0, 1]), n=2)
            >>> p.accuracy([-1.0, 1.0, 0.0, 0.0])
            np.float64(1.0)
        """
        from dectool.problems.torch._datasets import load_tensors

        call = enter_point(x, self._shape)
        if data is None:
            samples = self._test or (self._inputs, self._targets)
        else:
            samples = load_tensors(data, "data", self._copies.start.dtype)
        shares = [self._copies.evaluate(x, *samples)[1] for x in call.X[0]]
        return call._replace(dtype=np.dtype(np.float64)).answer(np.array([shares]), ())

    def _batch_values(self, X: FloatArray, rows: Rows, chosen: IndexArray) -> FloatArray:
        return self._shard_values(X, rows, chosen)

    def _batch_grads(self, X: FloatArray, rows: Rows, chosen: IndexArray) -> FloatArray:
        return self._shard_gradients(X, self._ranks[rows], chosen)

    def _shard_gradients(
        self,
        X: FloatArray,
        rows: IndexArray,
        places: IndexArray,
        weights: FloatArray | None = None,
    ) -> FloatArray:
        """Return the gradients (k, batch, dim) on the samples at the given positions in the shards.

        Args:
            X: Points (k, batch, dim).
            rows: The ranks, (k,).
            places: Positions in each rank's shard, (k, b).
            weights: Weight of each sample's loss, (k, b); default: 1 / b.
        """
        k, batch, dim = X.shape
        samples, chosen = self._locate(X, rows, self._first[rows, None] + places)
        if batch > 1:
            chosen = np.repeat(chosen, batch, axis=0)
            weights = None if weights is None else np.repeat(weights, batch, axis=0)
        flat = X.reshape(k * batch, dim)
        slopes = self._copies.on_device_of(X).gradients(flat, *samples, chosen, weights)
        return slopes.reshape(X.shape)

    def _grads(self, X: FloatArray, rows: Rows) -> FloatArray:
        ranks = self._ranks[rows]
        counts = self._counts[ranks, None]
        most = int(self._counts.max())
        block = -(-most // -(-most // _BLOCK))
        total: FloatArray | None = None
        # All ranks use the same chunk size, so that a rank's gradient is bitwise identical whether
        # it is computed alone or with others.
        for start in range(0, most, block):
            places = np.arange(start, start + block)[None]
            weights = np.where(places < counts, 1.0 / counts, 0.0)
            part = self._shard_gradients(X, ranks, np.minimum(places, counts - 1), weights)
            total = part if total is None else np.add(total, part, out=total)
        assert total is not None
        return total

    def _values(self, X: FloatArray, rows: Rows) -> FloatArray:
        return self._shard_values(X, rows, map(np.arange, self._counts[rows]))

    def _shard_values(self, X: FloatArray, rows: Rows, places: Iterable[IndexArray]) -> FloatArray:
        """Return the values (k, batch) on the samples at the given positions in the shards."""
        from dectool.problems.torch._copies import gather_samples

        copies = self._copies.on_device_of(X)
        ranks = self._ranks[rows]
        values = []
        for points, rank, own in zip(X, ranks, places, strict=True):
            samples = gather_samples(*self._locate(X, ranks, self._first[rank] + own), X)
            values.append([copies.evaluate(x, *samples)[0] for x in points])
        return np.array(values)

    def _objective(self, X: FloatArray) -> FloatArray:
        return np.array([[self._evaluate_global(x)[0] for x in X[0]]])

    def _metrics(self, X: FloatArray) -> dict[str, float]:
        objective, accuracy = self._evaluate_global(X[0, 0])
        if overrides(self, "value") or overrides(self, "objective"):
            objective = float(self.objective(X.reshape(self._shape)))
        if self._test is not None:
            accuracy = self._evaluate_test(X[0, 0], slice(None))
        if math.isnan(accuracy):
            return {"objective": objective}
        return {"objective": objective, "accuracy": accuracy}

    def _evaluate_global(self, x: FloatArray) -> tuple[float, float]:
        """Return the mean of the local values, and the accuracy on the samples of all ranks."""
        samples, order = self._locate(x, self._ranks, np.arange(self._order.size))
        weights = np.empty(order.size)
        weights[order] = np.repeat(1.0 / (self.size * self._counts), self._counts)
        return self._copies.on_device_of(x).evaluate(x, *samples, weights)

    def _evaluate_test(self, x: Any, part: slice) -> float:
        """Return the accuracy on a part of the test set."""
        assert self._test is not None
        inputs, targets = _place_samples(self._test, part, ("test", part.start), x)
        return self._copies.on_device_of(x).evaluate(x, inputs, targets)[1]

    def _local_metrics(self, X: FloatArray, rank: int) -> dict[str, Any]:
        x = X[0, 0]
        samples, _ = self._locate(X, self._ranks[[rank]], self._first[[rank]])
        objective, accuracy = self._copies.on_device_of(X).evaluate(x, *samples)
        fraction = self._counts[rank] / self._order.size
        if self._test is not None:
            total = len(self._test[0])
            fraction = len(range(rank, total, self.size)) / total
            accuracy = self._evaluate_test(x, slice(rank, None, self.size)) if fraction else 0.0
        if math.isnan(accuracy):
            return {"objective": objective}
        return {"objective": objective, "accuracy": self.size * fraction * accuracy}

    def _locate(
        self, like: Any, ranks: IndexArray, positions: IndexArray
    ) -> tuple[_Samples, IndexArray]:
        """Return samples on the device of ``like``, and the indices of some among them.

        Args:
            like: A point.
            ranks: The ranks whose shards are needed; a device gets only these.
            positions: Positions of samples in the concatenation of all shards.
        """
        samples = self._inputs, self._targets
        if not is_device_array(like):
            return samples, self._order[positions]
        span, _ = find_span(ranks, self.size)
        first = self._first[span.start]
        shards = self._order[first : first + self._counts[span].sum()]
        return _place_samples(samples, shards, (span.start, span.stop), like), positions - first

    def _starts(self, rows: Rows) -> FloatArray:
        return np.tile(self._copies.start, (self._ranks[rows].size, 1))

    def _get_layer_shapes(self) -> dict[str, tuple[int, ...]]:
        return self._copies._shapes

    def _hessians(self, X: FloatArray, rows: Rows) -> NoReturn:
        self._raise_unsupported("Hessians")

    def _inverses(self, *arguments: object) -> NoReturn:
        self._raise_unsupported("proximal points")

    def _curvature(self) -> Curvature:
        self._raise_unsupported("L and mu")

    def _solve(self) -> NoReturn:
        self._raise_unsupported("an optimum")

    def _raise_unsupported(self, what: str) -> NoReturn:
        raise ArgumentError(
            f'{self!r} cannot provide {what} for a neural network; use the metrics "objective" '
            'and "accuracy", and a gradient-based algorithm with explicit hyperparameters'
        )

    def _labels(self, partition: Any) -> NDArray[Any]:
        """Return one label per sample, or zeros for a partition that ignores labels."""
        from dectool.problems.torch._datasets import by_label

        if by_label(partition) and self._targets.dim() != 1:
            raise ArgumentError(
                f"partition={partition!r} needs one label for each sample, but targets have shape "
                f'{tuple(self._targets.shape)}; use "shuffled", or pass one index array per rank'
            )
        return self._targets.numpy() if by_label(partition) else np.zeros(len(self._targets))


def _place_samples(samples: _Samples, index: Any, key: Any, like: Any) -> _Samples:
    """Return some of the samples on the device of ``like``, which keeps them under a key."""
    inputs, targets = samples
    if not is_device_array(like):
        return inputs[index], targets[index]

    def upload() -> _Samples:
        return inputs[index].to(like.device), targets[index].to(like.device)

    placed: _Samples = like.owner.cached(inputs, key, upload)
    return placed
