"""Neural networks as problems: the mean loss of a PyTorch model over each rank's samples."""

from __future__ import annotations

import math
import zlib
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn, cast, final

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dectool._device_arrays._placement import find_span, is_device_array, metric_device
from dectool._user_code._files import ReadFiles
from dectool._utils._optional import require
from dectool._utils._warnings import warn
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.problems._arrays import FloatArray, IndexArray, Rows
from dectool.problems._calling import enter_point
from dectool.problems._finite_sum import FiniteSum
from dectool.problems._overrides import overrides
from dectool.problems._problem import Curvature
from dectool.problems._sampling import pass_generator
from dectool.problems.data._dataset import Dataset
from dectool.problems.data._split import split
from dectool.problems.objectives._data_problem import Partition
from dectool.problems.partition import Partitioner

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    import torch

    from dectool.problems.torch._reader import Reader

_Samples = tuple[Any, Any]
"""Tensors of inputs and of targets."""

_BLOCK = 256
"""Maximum number of samples per rank in one chunk of a full-shard gradient."""
_KEPT_SAMPLES = 2048
_KEPT_BYTES = 1 << 26
"""Limits of the fixed draw of a dataset that is read for each batch."""
_TYPICAL = 256
"""Number of samples from which running statistics are computed."""


@final
class Network(FiniteSum):
    r"""Train a PyTorch model: the parameters are x, and every rank has its own data shard.

    .. math:: f_i(x) = \frac1{m_i} \sum_{s \in S_i} \ell(\mathrm{model}_x(a_s), y_s)

    where :math:`S_i` are the :math:`m_i` samples of rank i. The variable is the flat vector of the
    model's trainable parameters, in their dtype, and all ranks start from the model's current
    parameters. The gradients of all simulated ranks come from one ``vmap``, or else from an
    ordinary backward pass for each rank.

    **Training.** Each layer is trained in the mode in which it is given. BatchNorm in training mode
    normalizes by the batch. Dropout and the dataset's transforms take their seed from the
    minibatch, so a result of ``grad.sample()`` has the same samples and masks at every point, on
    every backend, and after a resume. Other calls of the oracle, such as ``grad.full(x)``, repeat
    theirs within a step. Dropout draws other masks on a GPU than on the CPU.

    The model must be float32 or float64, and map one tensor to another. With BatchNorm, dropout or
    augmentation, the ranks' gradients are computed one after the other. "accuracy" is recorded only
    for integer labels.

    **Datasets.** A dataset is read once, unless it draws random numbers or does not fit into
    memory. Then each rank reads its own minibatches, in its own process, and
    ``history.about["dataset"]`` says so. The constructor keeps one fixed draw of up to 2048 such
    samples or 64 MiB, evenly from all shards, which stands for the training set in all evaluations.

    **Evaluation.** A history has the columns "objective" and "accuracy" of the averaged model; for
    the local models, see `local_accuracy`. A model with dropout or batch statistics is evaluated in
    evaluation mode, with running statistics from 256 training samples of all shards. A record takes
    a pass over the samples, so `dectool.solve` takes about 50 unless ``record_every`` is set. The
    optimum, L and mu are unknown, and the columns that need them are NaN.

    Runs on CPUs are deterministic. They are bitwise identical on all backends if large models use
    one thread each (``torch.set_num_threads(1)``), and, under ``vmap``, if the batch size and the
    number of weights in each layer are multiples of four. Otherwise backends agree up to rounding,
    because PyTorch's matrix products depend on memory alignment.

    Args:
        model: The model, which is copied. A forward pass must not change its buffers, except for
            the running statistics of PyTorch's normalization layers.
        dataset: A `Dataset`, a tuple of arrays or tensors ``(X, y)``, or a map-style PyTorch
            dataset, which may have random transforms.
        loss: Function of outputs and targets that returns the mean loss of the samples; default:
            ``torch.nn.functional.cross_entropy``, for class indices starting at 0.
        n: Number of ranks; not needed if ``partition`` is a list.
        partition: ``"shuffled"``, ``"contiguous"``, ``"by_class"``, ``"dirichlet"``, a partitioner
            from `dectool.problems.partition`, or one index array per rank.
        test: Test set for the metric "accuracy", in any format accepted for ``dataset``; default:
            the training samples. All its samples count, in one fixed draw if it is random.
        seed: Seed for a random partition given by name.
        name: Name for tables and messages; default: derived from the model's class name and the
            dataset's name.

    Raises:
        ArgumentError: An argument is invalid, or the model keeps a state besides its parameters;
            the message names the buffer and the fix.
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
    _reader: Reader | None = None
    """Reads the training set for each batch. The samples in memory are then its fixed draw."""
    _read_shards: list[NDArray[np.intp]]
    """The indices of each shard in that dataset."""
    _files: ReadFiles | None = None
    """The files from which the constructor has read samples."""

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
        from dectool.problems.torch._model import check_and_copy_model, check_classes
        from dectool.problems.torch._reader import Reader, open_fixed_samples, open_samples

        if loss is not None and not callable(loss):
            raise ArgumentTypeError(
                f"loss is {loss!r}; expected a function of outputs and targets, such as "
                "torch.nn.functional.mse_loss"
            )
        if isinstance(dataset, list) and len(dataset) == n:
            warn(
                f"dataset is a list of {n} items, which are read as one sample for each rank; if "
                "they are shards, concatenate them and pass each one's indices in partition="
            )
        self._copies = Copies(
            check_and_copy_model(model), loss or torch.nn.functional.cross_entropy
        )
        self._files = ReadFiles()
        are_arrays = all(isinstance(data, Dataset | tuple | None) for data in (dataset, test))
        watch: Callable[[], Any] = nullcontext if are_arrays else self._files.watch
        with watch():
            samples = open_samples(dataset, "dataset", self._copies.dtype)
        parts = split(partition, _find_labels(samples, partition), n, seed=seed)
        self._shard_sizes = np.array([part.size for part in parts])
        if not self._shard_sizes.all():
            rank = int(np.argmin(self._shard_sizes))
            raise ArgumentError(
                f"partition leaves rank {rank} without samples; each rank needs at least one"
            )
        self._counts = self._shard_sizes
        self._order = np.concatenate(parts).astype(np.intp)
        if isinstance(samples, Reader):
            samples.warn_if_unseeded()
            self._reader = samples
            self._read_shards = parts
            kept = _select_kept(parts, samples.sample_bytes)
            samples = samples.read(np.concatenate(kept), 0)
            self._counts = np.array([part.size for part in kept])
            self._order = np.arange(self._counts.sum())
            self._copies.is_plain = True
        self._inputs, self._targets = samples
        self._first = np.cumsum(self._counts) - self._counts
        if not self._copies.is_plain:
            self._copies.choose_pass(self._inputs[:2], self._targets[:2])
        if loss is None:
            check_classes(self._copies.outputs(self._inputs[:2]), self._targets)
        self._copies.check(self._inputs[:2], self._targets[:2])
        self._test = None
        if test is not None:
            with watch():
                self._test = open_fixed_samples(test, "test", self._copies.dtype)
            if math.isnan(self._classify(self._copies.start, self._test, slice(2))):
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
        parts = self._read_shards if self._reader else np.split(self._order, self._first[1:])
        return [part.copy() for part in parts]

    def model(self, x: ArrayLike) -> torch.nn.Module:
        """Return a new model with given parameters, such as the mean over the ranks of a history.

        A model with dropout or batch statistics is in evaluation mode, and has the running
        statistics with which `accuracy` evaluates it. Call its ``train()`` to train it further.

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
        point = call.X[0, 0]
        return self._copies.model(point, partial(self._select_typical, point))

    def accuracy(self, x: ArrayLike, data: Any = None) -> Any:
        r"""Return the top-1 accuracy: the fraction of samples that the model classifies correctly.

        The classes are on the first or the last axis of a sample's outputs; a single output stands
        for two classes. A sample with several labels, such as a sequence, counts by the fraction
        that is correct, without negative labels, which are padding. Within a metric of a run that
        has a ``device``, the accuracy is computed there.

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
        from dectool.problems.torch._reader import open_fixed_samples

        call = enter_point(x, self._shape)
        samples = None if data is None else open_fixed_samples(data, "data", self._copies.dtype)
        shares = [self._measure_accuracy(x, samples) for x in call.X[0]]
        return call._replace(dtype=np.dtype(np.float64)).answer(np.array([shares]), ())

    def local_accuracy(self, X: ArrayLike) -> NDArray[np.float64]:
        """Return the `accuracy` of each rank's model, with the running statistics of its own shard.

        As a metric, it records the mean over the ranks, and takes a pass over ``test`` for each.

        Args:
            X: The iterates of all ranks, of shape (n, dim).

        Returns:
            An array (n,), from 0 to 1.

        Raises:
            ArgumentError: X has the wrong shape.

        Example:
            >>> import torch, dectool
            >>> from dectool import algorithms, problems
            >>> p = problems.Network(torch.nn.Linear(1, 2), ([[-1.0], [1.0]], [0, 1]), n=2)
            >>> metrics = {"local_accuracy": p.local_accuracy}
            >>> history = dectool.solve(algorithms.ATC(lr=1.0), p, steps=20, metrics=metrics)
            >>> history.last["local_accuracy"]
            1.0
        """
        if np.shape(X) != (self.size, *self._shape):
            raise ArgumentError(
                f"X has shape {np.shape(X)}; expected the iterates of all ranks, "
                f"{(self.size, *self._shape)}, such as history.x"
            )
        points = enter_point(X, self._shape).X[0]
        return np.array([self._measure_accuracy(x, None, rank) for rank, x in enumerate(points)])

    def _measure_accuracy(
        self, x: FloatArray, samples: _Samples | Reader | None, rank: int | None = None
    ) -> float:
        """Return the accuracy on some samples or the default ones, on the device of the metrics."""
        if (open_device := metric_device.get()) is not None:
            x = open_device().upload(x)
        if samples is not None:
            return self._classify(x, samples, slice(None))
        if self._test is not None:
            return self._evaluate_test(x, slice(None), rank)
        samples, _ = self._locate(x, self._ranks, self._first)
        return self._classify(x, samples, slice(None), rank)

    def _list_readers(self) -> list[Reader]:
        """Return the readers of the datasets that are read during a run."""
        from dectool.problems.torch._reader import Reader

        return [data for data in (self._reader, self._test) if isinstance(data, Reader)]

    def _describe_data(self) -> dict[str, str]:
        if self._reader is None:
            return {"dataset": "read once"}
        reason = "is random" if self._reader.is_random else "does not fit into memory"
        return {"dataset": f"read for each batch, since it {reason}"}

    def _sketch_shard(self, rank: int) -> FloatArray:
        """Return a few numbers that change with a rank's samples, without a pass of the model."""
        places = np.linspace(0, self._counts[rank] - 1, 8, dtype=np.intp)
        chosen = self._order[self._first[rank] + places]
        rows = (part[chosen].reshape(len(chosen), -1) for part in (self._inputs, self._targets))
        means = [row.double().mean(1).numpy() for row in rows]
        return np.concatenate(means).astype(np.float32)

    def _list_batches(
        self, X: FloatArray, rows: Rows, chosen: IndexArray | None
    ) -> Iterator[tuple[_Samples, int]]:
        """Yield each rank's batch on the device of X, and the seed of its pass.

        Args:
            X: Points (k, batch, dim).
            rows: The k ranks.
            chosen: Positions in each rank's shard, (k, b); ``None`` for all.
        """
        from dectool.problems.torch._copies import gather_samples

        assert self._shard_sizes is not None
        ranks = self._ranks[rows]
        create = pass_generator.get() or np.random.default_rng
        for j, rank in enumerate(ranks.tolist()):
            places = np.arange(self._shard_sizes[rank]) if chosen is None else chosen[j]
            of_places = zlib.crc32(places.astype(np.int64).tobytes())
            of_data, of_model = (create(rank).integers(1 << 32, size=2) ^ of_places).tolist()
            if self._reader is None:
                located = self._locate(X, ranks, self._first[rank] + places)
                inputs, targets = gather_samples(*located, X)
            else:
                inputs, targets = self._reader.read(self._read_shards[rank][places], of_data)
                if is_device_array(X):
                    inputs, targets = inputs.to(X.device), targets.to(X.device)
            yield (inputs, targets), of_model

    def _plain_gradients(self, X: FloatArray, rows: Rows, chosen: IndexArray | None) -> FloatArray:
        """Return the gradients (k, batch, dim) from an ordinary pass for each point."""
        copies = self._copies.on_device_of(X)
        G = np.empty(X.shape, copies.dtype, like=X)
        for j, (batch, seed) in enumerate(self._list_batches(X, rows, chosen)):
            for point in range(X.shape[1]):
                copies.write_gradient(X[j, point], batch, seed, G[j, point])
        return G

    def _plain_values(self, X: FloatArray, rows: Rows, chosen: IndexArray | None) -> FloatArray:
        """Return the losses (k, batch) of the passes of :meth:`_plain_gradients`."""
        copies = self._copies.on_device_of(X)
        pairs = zip(X, self._list_batches(X, rows, chosen), strict=True)
        return np.array([[copies.compute_loss(x, *own) for x in points] for points, own in pairs])

    def _batch_values(self, X: FloatArray, rows: Rows, chosen: IndexArray) -> FloatArray:
        if self._copies.is_plain:
            return self._plain_values(X, rows, chosen)
        return self._shard_values(X, rows, chosen)

    def _batch_grads(self, X: FloatArray, rows: Rows, chosen: IndexArray) -> FloatArray:
        if self._copies.is_plain:
            return self._plain_gradients(X, rows, chosen)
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
        if self._copies.is_plain:
            return self._plain_gradients(X, rows, None)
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
        if self._copies.is_plain and pass_generator.get():  # an algorithm asks, and not a record
            return self._plain_values(X, rows, None)
        return self._shard_values(X, rows, map(np.arange, self._counts[rows]))

    def _shard_values(self, X: FloatArray, rows: Rows, places: Iterable[IndexArray]) -> FloatArray:
        """Return the values (k, batch) on the samples at the given positions in the shards."""
        from dectool.problems.torch._copies import gather_samples

        ranks = self._ranks[rows]
        values = []
        for points, rank, own in zip(X, ranks, places, strict=True):
            inputs, targets = gather_samples(*self._locate(X, ranks, self._first[rank] + own), X)
            values.append([self._evaluate(x, (inputs, targets))[0] for x in points])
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
        return self._evaluate(x, samples, weights)

    def _evaluate(
        self, x: Any, samples: _Samples, weights: FloatArray | None = None
    ) -> tuple[float, float]:
        """Return the loss and the accuracy of a common model."""
        typical = partial(self._select_typical, x)
        copies = self._copies.on_device_of(x)
        return copies.evaluate(x, [samples], len(samples[0]), typical, weights)

    def _classify(
        self, x: Any, samples: _Samples | Reader, part: slice, rank: int | None = None
    ) -> float:
        """Return the accuracy on a part of some samples, with a rank's or common statistics."""
        chunks: Iterable[_Samples]
        if isinstance(samples, tuple):
            chunks, count = [(samples[0][part], samples[1][part])], len(samples[1][part])
        else:
            indices = np.arange(len(samples))[part]
            chunks, count = samples.read_chunks(indices), len(indices)
        typical = partial(self._select_typical, x, rank)
        return self._copies.on_device_of(x).evaluate(x, chunks, count, typical)[1]

    def _select_typical(self, like: Any, rank: int | None = None) -> Any:
        """Return training inputs of a rank or of all, to compute running statistics from."""
        pool = self._order
        if rank is not None:
            pool = pool[self._first[rank] : self._first[rank] + self._counts[rank]]
        chosen = np.random.default_rng(0).permutation(pool)[:_TYPICAL]
        chosen = np.resize(chosen, max(2, len(chosen)))  # a variance needs two samples
        return _place_samples((self._inputs, self._targets), chosen, ("typical", rank), like)[0]

    def _evaluate_test(self, x: Any, part: slice, rank: int | None = None) -> float:
        """Return the accuracy on a part of the test set."""
        assert self._test is not None
        if not isinstance(self._test, tuple):
            return self._classify(x, self._test, part, rank)
        placed = _place_samples(self._test, part, ("test", part.start), x)
        return self._classify(x, placed, slice(None), rank)

    def _local_metrics(self, X: FloatArray, rank: int) -> dict[str, Any]:
        x = X[0, 0]
        samples, _ = self._locate(X, self._ranks[[rank]], self._first[[rank]])
        objective, accuracy = self._evaluate(x, samples)
        fraction = self._counts[rank] / self._order.size
        if self._test is not None:
            total = len(self._test[0] if isinstance(self._test, tuple) else self._test)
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


def _find_labels(samples: _Samples | Reader, partition: Any) -> NDArray[Any]:
    """Return one label per sample, or zeros for a partition that ignores labels."""
    from dectool.problems.torch._datasets import by_label

    if not by_label(partition):
        return np.zeros(len(samples[1]) if isinstance(samples, tuple) else len(samples))
    targets = samples[1].numpy() if isinstance(samples, tuple) else samples.read_targets()
    if targets.ndim != 1:
        raise ArgumentError(
            f"partition={partition!r} needs one label for each sample, but targets have shape "
            f'{targets.shape}; use "shuffled", or pass one index array per rank'
        )
    return cast("NDArray[Any]", targets)


def _select_kept(shards: list[NDArray[np.intp]], sample_bytes: int) -> list[IndexArray]:
    """Return the part of each shard that stays in memory; at least two samples, if it has them."""
    each = max(2, min(_KEPT_SAMPLES, _KEPT_BYTES // sample_bytes) // len(shards))
    rng = np.random.default_rng(0)
    return [np.sort(rng.permutation(shard)[:each]) for shard in shards]


def _place_samples(samples: _Samples, index: Any, key: Any, like: Any) -> _Samples:
    """Return some of the samples on the device of ``like``, which keeps them under a key."""
    inputs, targets = samples
    if not is_device_array(like):
        return inputs[index], targets[index]

    def upload() -> _Samples:
        return inputs[index].to(like.device), targets[index].to(like.device)

    placed: _Samples = like.owner.cached(inputs, key, upload)
    return placed
