"""A problem defined by a loss function and one shard of data per rank."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from numbers import Number
from types import MappingProxyType
from typing import Any, cast, final

import numpy as np
from numpy.typing import ArrayLike, NDArray
from scipy import sparse

from dectool._device_arrays._placement import is_device_array, zeros_on
from dectool._user_code._annotations import read_signature
from dectool._user_code._caches import accept_caches, drop_properties, export_state, supersede
from dectool._utils._checks import check_int
from dectool._utils._optional import is_tensor
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.problems._arrays import FloatArray, IndexArray, Rows, real_array
from dectool.problems._differentiable import Differentiable, to_tensor
from dectool.problems._memory import check_memory
from dectool.problems._overrides import checked_result
from dectool.problems._problem import Curvature, Problem
from dectool.problems.data._dataset import Dataset
from dectool.problems.data._names import align, find_names, unite
from dectool.problems.data._split import split
from dectool.problems.objectives._batched_loss import (
    FEWEST_RANKS,
    LARGEST_STACK,
    MOST_ELEMENTS,
    BatchedFunction,
    Column,
)
from dectool.problems.objectives._data_problem import Partition
from dectool.problems.objectives._on_demand import NO_SAMPLES, FunctionProblem, Loader, OnDemand

_RANK_BYTES = 256
"""Memory that building a problem takes for each rank, without its data."""


def from_functions(
    loss: Callable[..., Any],
    data: Any = None,
    *,
    shape: int | tuple[int, ...],
    grad: Callable[..., Any] | None = None,
    hessian: Callable[..., Any] | None = None,
    optimum: ArrayLike | None = None,
    curvature: Curvature | None = None,
    n: int | None = None,
    partition: Partition = "contiguous",
    seed: int = 0,
    name: str | None = None,
    check: bool = True,
) -> Problem:
    r"""Create a problem from a loss function: :math:`f_i(x)` is ``loss(x, data[i])``.

    The functions are written for one point and one rank, and may be nonconvex. With ``grad`` they
    receive NumPy arrays. Without it, x and the data are PyTorch tensors in the dtype of x (float64
    by default), and autograd computes the gradient.

    If all arrays of a shard have the same length, their rows are the samples: a minibatch calls the
    functions with a subset of the rows, so ``loss`` must return the mean over the rows that it is
    given, or one value per row.

    NumPy functions without side effects are called once for all ranks, if the shards or minibatches
    are small and have equal shapes. The results are bitwise those of one call per rank. A function
    is called for each rank if it draws random numbers, branches on a rank's values, or uses objects
    other than numbers, arrays, tuples, dicts and functions.

    If ``data`` is a function, a process calls it once for each rank that it runs, before the first
    step: on "mpi" and "elastic" for its own rank, and in a simulation for all. Real processes thus
    cannot search for the optimum, and record the gap only if it is given. The generators that the
    function does not create itself are seeded from ``seed`` and the rank, so that a shard is the
    same on every backend. If their draws select the samples, and the shards overlap, loading raises
    an error; see :doc:`/custom_algorithms`. An elastic run loads all shards in the calling process
    too, if its algorithm is asynchronous or ``missing`` is not "error".

    The shard of a server may be arrays without rows; its local function is then 0.

    Shards that are each a `Dataset` are :doc:`matched by name </reference/file_formats>`.

    The optimum and the loaded shards follow edits of the functions, and of the variables and files
    that they read; see :doc:`/reference/edits`.

    Args:
        loss: Function ``loss(x, shard)``. It may instead take the items of a tuple as separate
            arguments, as in ``loss(x, A, y)``.
        data: One shard per rank: an array, or a tuple or dict of arrays, such as ``(A, y)``. Or a
            function of the rank that returns its shard. Or a `Dataset`, which is split into shards
            ``(X, y)``. Default: the shard is the rank.
        shape: Shape of x.
        grad: Gradient of ``loss``, with the same arguments.
        hessian: Hessian of ``loss``, (dim, dim), with the same arguments; default: finite
            differences. ``grad.hessian``, ``grad.hvp``, proximal methods, the optimum and
            :mod:`dectool.theory` use it.
        optimum: The minimizer, if known; runs then record the gap and the distance.
        curvature: Smoothness and strong convexity constants, for ``Algorithm.for_problem``.
        n: Number of ranks; required unless ``data`` is a sequence of shards.
        partition: How to split a `Dataset`; see `DataProblem`.
        seed: Seed for a random partition given by name, or for a function ``data``.
        name: Name for tables and messages; default: the name of ``loss``.
        check: Whether to compare ``grad`` once with finite differences of ``loss``.

    Raises:
        ArgumentError: An argument is invalid, autograd fails, a result has the wrong shape, or
            ``grad`` is not the gradient of ``loss``.
        ArgumentTypeError: An argument has the wrong type.
        MissingDependencyError: ``grad`` is omitted, and PyTorch is not installed.

    Example:
        >>> import numpy as np, dectool
        >>> from dectool import algorithms, problems
        >>> shards = [np.array([[0.0], [1.0]]), np.array([[1.0], [2.0]])]
        >>> p = problems.from_functions(
        ...     lambda x, a: np.log1p((x - a) ** 2).mean(), shards, shape=(1,),
        ...     grad=lambda x, a: (2 * (x - a) / (1 + (x - a) ** 2)).mean(axis=0))
        >>> dectool.solve(algorithms.DIGing(lr=0.1), p, steps=300).x.round(6).tolist()
        [[1.0], [1.0]]
    """
    sizes = shape if isinstance(shape, (tuple, list)) else (shape,)
    if not sizes:
        raise ArgumentError("shape=() has no axis; use shape=(1,) for a single variable")
    sizes = tuple(check_int("shape", size, 1) for size in sizes)
    if not (hessian is None or callable(hessian)):
        raise ArgumentTypeError(f"hessian is {hessian!r}; expected a function")
    if not isinstance(curvature, Curvature | None):
        raise ArgumentTypeError(
            f"curvature is {curvature!r}; expected problems.Curvature(L=..., L_max=..., mu=...)"
        )
    minimizer = None if optimum is None else real_array(optimum, "optimum")
    if minimizer is not None and minimizer.shape != sizes:
        raise ArgumentError(f"optimum has shape {minimizer.shape}; expected shape={sizes}")
    name = name or getattr(loss, "__name__", "loss").strip("<>")
    if callable(data) and not np.iterable(data):
        if n is None:
            raise ArgumentError("data is a function of the rank; pass the number of ranks as n=")
        Differentiable("loss", loss, grad)  # checks them before any process starts
        create = partial(_from_loaded, loss, grad, hessian, sizes, name)
        if not check:  # the arguments are part of a stored run's key
            create = partial(create, check=False)
        loader = Loader(data, check_int("seed", seed, 0))
        supersede(loader, data)
        return OnDemand(create, loader, n, sizes, minimizer, curvature, name)
    shards = _check_shards(data, n, partition, seed)
    if all(map(_has_no_rows, shards)):
        raise ArgumentError("data has no samples for any rank; at least one shard needs some")
    return FromFunctions(loss, grad, hessian, shards, sizes, minimizer, curvature, name, check)


def _from_loaded(
    loss: Callable[..., Any],
    grad: Callable[..., Any] | None,
    hessian: Callable[..., Any] | None,
    shape: tuple[int, ...],
    name: str,
    loaded: dict[int, Any],
    check: bool = True,
) -> Problem:
    """Return the problem of the shards that a function has loaded, by rank."""
    for rank in filter(lambda rank: loaded[rank] is None, loaded):
        raise ArgumentError(
            f"data({rank}) returned None; it must return the rank's shard, or arrays without rows"
        )
    shards = _check_shards([*loaded.values()], None, "contiguous", 0)
    if len(shards) > 1 and all(map(_has_no_rows, shards)):
        raise ArgumentError(NO_SAMPLES)
    return FromFunctions(loss, grad, hessian, shards, shape, None, None, name, check)


@final
class FromFunctions(FunctionProblem):
    """The result of :func:`from_functions`, which validates the arguments."""

    def __init__(
        self,
        loss: Callable[..., Any],
        grad: Callable[..., Any] | None,
        hessian: Callable[..., Any] | None,
        shards: list[Any],
        shape: tuple[int, ...],
        optimum: NDArray[np.float64] | None,
        curvature: Curvature | None,
        name: str,
        check: bool,
    ) -> None:
        super().__init__(len(shards), shape, name)
        tensors = any(map(is_tensor, _leaves(shards[0])))
        self._loss = Differentiable("loss", loss, grad, tensors=tensors)
        self._hessian, self._optimum, self._constants = hessian, optimum, curvature
        self._shards = shards
        self._tensors: dict[np.dtype[Any], list[Any]] = {}
        self._unpacks = _takes_items(loss, shards[0])
        lengths = [{_length(leaf) for leaf in _leaves(shard)} - {None} for shard in shards]
        if all(len(shard_lengths) == 1 for shard_lengths in lengths):
            self._shard_sizes = np.array([shard_lengths.pop() for shard_lengths in lengths])
        if (first := self._find_first()) is not None:
            self._loss.check(shape, self._arguments(first, np.empty(0)), compare=check)
        if self._tensors:
            accept_caches(self)

    def _find_first(self) -> int | None:
        """Return the first rank whose shard is not empty."""
        return next((i for i, shard in enumerate(self._shards) if not _has_no_rows(shard)), None)

    def __getstate__(self) -> dict[str, Any]:
        cached = ("_batched", "_columns")
        return {name: value for name, value in export_state(self).items() if name not in cached}

    @property
    def _caches_data(self) -> bool:
        return self._loss.takes_tensors

    def _list_cache_inputs(self) -> dict[str, Any]:
        inputs = super()._list_cache_inputs()
        del inputs["_tensors"]
        return inputs

    def _drop_caches(self) -> None:
        super()._drop_caches()
        drop_properties(self, "_batched", "_columns", "_is_mean")
        # The keys of stored runs include the tensors, so they are replaced at once.
        self._tensors = {dtype: self._convert_shards(dtype) for dtype in self._tensors}

    def _convert_shards(self, dtype: np.dtype[Any]) -> list[Any]:
        return [_map(partial(to_tensor, dtype=dtype), shard) for shard in self._shards]

    @property
    def _takes_batches(self) -> bool:
        functions = self._batched.values()
        if not (functions and all(function.is_constant for function in functions)):
            return False
        # A function that modifies its shard fails on the read-only copy.
        arguments = self._stack_arguments(self._ranks[:1], None) if self._count_rows(None) else None
        X = np.full((1, 1, self.dim), 0.3)
        with np.errstate(all="ignore"):
            return (
                super()._takes_batches
                and arguments is not None
                and all(function.call(X, arguments) is not None for function in functions)
            )

    @cached_property
    def _batched(self) -> dict[str, BatchedFunction]:
        """The batched forms of the methods of ``_loss``, by name."""
        structures = {repr(_map(type, shard)) for shard in self._shards}
        if self._loss.takes_tensors or len(structures) > 1:
            return {}
        return {
            "value": BatchedFunction(self._loss._function, self._shape, ()),
            "gradient": BatchedFunction(self._loss._grad, self._shape, self._shape),
        }

    @cached_property
    def _columns(self) -> list[Column]:
        return [*map(Column, zip(*map(_leaves, self._shards), strict=True))]

    def _get_gradient_parts(self, rank: int) -> dict[str, Any]:
        shard = self._shards[rank]
        if self._loss._grad is None:
            return {"loss": self._loss._function, "data": shard}
        return {"grad": self._loss._grad, "data": shard}

    def _explain_cpu_only(self) -> str:
        if not self._loss.takes_tensors and any(map(sparse.issparse, _leaves(self._shards[0]))):
            return f"the data of {self.name} is sparse; pass it as dense arrays, A.toarray()"
        return super()._explain_cpu_only()

    def _values(self, X: FloatArray, rows: Rows) -> FloatArray:
        return self._evaluate(self._loss.value, X, rows, None, ())

    def _grads(self, X: FloatArray, rows: Rows) -> FloatArray:
        return self._evaluate(self._loss.gradient, X, rows, None, (self.dim,))

    def _batch_values(self, X: FloatArray, rows: Rows, chosen: IndexArray) -> FloatArray:
        _ = self._is_mean
        return self._evaluate(self._loss.value, X, rows, chosen, ())

    def _batch_grads(self, X: FloatArray, rows: Rows, chosen: IndexArray) -> FloatArray:
        _ = self._is_mean
        return self._evaluate(self._loss.gradient, X, rows, chosen, (self.dim,))

    def _products(self, X: FloatArray, V: FloatArray, rows: Rows, chosen: IndexArray | None) -> Any:
        _ = chosen is None or self._is_mean
        if self._hessian is not None:
            return np.vecdot(self._hessians(X, rows, chosen), V[:, :, None])
        loop = partial(self._loop_over_ranks, self._loss.gradient, rows, chosen, (self.dim,))
        return loop(X, V) if self._loss._grad is None else None

    def _hessians(self, X: FloatArray, rows: Rows, chosen: IndexArray | None = None) -> FloatArray:
        given, square = self._hessian, (self.dim, self.dim)
        if given is None:
            return super()._hessians(X, rows)

        def hessian(x: Any, arguments: Sequence[Any]) -> Any:
            return checked_result("hessian", self._loss.call(given, x, arguments), square)

        return self._evaluate(hessian, X, rows, chosen, square)

    @cached_property
    def _is_mean(self) -> bool:
        """Check that repeating all samples leaves the loss unchanged; a sum would be doubled.

        Raises:
            ArgumentError: It does not, so that minibatch gradients would be biased.
        """
        rank = self._find_first() or 0
        X, first = np.full((1, 1, self.dim), 0.3), np.arange(min(4, int(self.samples[rank])))[None]
        once, again, twice = (
            float(self._evaluate(self._loss.value, X, slice(rank, rank + 1), chosen, ())[0, 0])
            for chosen in (first, first, np.tile(first, 2))
        )
        if once == again and np.isfinite(once) and not np.isclose(once, twice, rtol=1e-4):
            raise ArgumentError(
                f"minibatches need a loss that is a mean over the samples, but {self.name} changes "
                f"from {once:.6g} to {twice:.6g} when every sample is repeated; return the mean "
                "instead of the sum, or omit batch_size"
            )
        return True

    def _evaluate(
        self,
        function: Callable[[Any, Sequence[Any]], Any],
        X: FloatArray,
        rows: Rows,
        chosen: IndexArray | None,
        shape: tuple[int, ...],
    ) -> FloatArray:
        r"""Return a function's results (k, batch, \*shape), on whole shards or chosen samples."""
        loop = partial(self._loop_over_ranks, function, rows, chosen, shape)
        is_many = type(X) is np.ndarray and X.size >= FEWEST_RANKS * self.dim
        batched = self._batched.get(function.__name__) if is_many else None
        if batched is None or not batched.is_usable:
            return loop(X)
        samples = None if chosen is None else chosen.shape[1]
        if (height := self._count_rows(samples)) < FEWEST_RANKS:
            return loop(X)
        ranks = self._ranks[rows]

        def stack(part: IndexArray) -> Sequence[Any] | None:
            return self._stack_arguments(ranks[part], None if chosen is None else chosen[part])

        return batched.evaluate(X, stack, height, samples, loop)

    def _count_rows(self, samples: int | None) -> int:
        """Return the most rows of a batched call on minibatches of a size, or on whole shards."""
        sizes = self._shard_sizes
        if sizes is not None and not sizes.all():
            return 0
        longest = max(*self._shape, samples or (1 if sizes is None else int(sizes[0])))
        nbytes = 8 * self.dim + sum(column.count_bytes(samples) for column in self._columns)
        # A loss may compute A.T @ A or A @ A.T.
        return min(max(LARGEST_STACK // nbytes, FEWEST_RANKS), MOST_ELEMENTS // longest**2)

    def _stack_arguments(
        self, ranks: IndexArray, chosen: IndexArray | None
    ) -> Sequence[Any] | None:
        """Return the arguments after x as read-only batched values, if the shards allow it."""
        leaves = []
        for column in self._columns:
            leaves.append(column.stack(ranks, chosen))
            if leaves[-1] is NotImplemented:
                return None
        shard = _map(lambda _: leaves.pop(0), self._shards[0], MappingProxyType)
        return shard if self._unpacks else (shard,)

    def _loop_over_ranks(
        self,
        function: Callable[..., Any],
        rows: Rows,
        chosen: IndexArray | None,
        shape: tuple[int, ...],
        X: FloatArray,
        V: Any = None,
    ) -> FloatArray:
        results = zeros_on(X, (*X.shape[:2], *shape))
        points, point_indices = X.reshape(*X.shape[:2], *self._shape), range(X.shape[1])
        for j, rank in enumerate(self._ranks[rows].tolist()):
            if self._shard_sizes is not None and not self._shard_sizes[rank]:
                continue
            arguments = self._arguments(rank, X, None if chosen is None else chosen[j])
            for point_index in point_indices:
                v = () if V is None else (V[j, point_index],)
                results[j, point_index] = function(points[j, point_index], arguments, *v).reshape(
                    shape
                )
        return results

    def _arguments(self, rank: int, like: Any, chosen: Any = None) -> Sequence[Any]:
        """Return the arguments after x, for a point with the dtype and the device of ``like``."""
        shard = self._shards[rank]
        dtype = like.dtype
        takes_tensors = self._loss.takes_tensors
        if is_device_array(like):
            device = like.owner
            move = partial(to_tensor, dtype=dtype, device=like.device)
            upload = partial(_map, move if takes_tensors else device.upload, shard)
            shard = device.cached(self, (rank, dtype if takes_tensors else None), upload)
        elif takes_tensors:
            if dtype not in self._tensors:
                self._tensors[dtype] = self._convert_shards(dtype)
            shard = self._tensors[dtype][rank]
        if chosen is not None:
            chosen = np.array(chosen)  # PyTorch warns of read-only indices
            shard = _map(partial(_select_samples, chosen, like), shard)
        return shard if self._unpacks else (shard,)


def _select_samples(chosen: IndexArray, like: Any, leaf: Any) -> Any:
    if _length(leaf) is None:
        return leaf
    # PyTorch would wait for the device while it uploads the indices.
    return leaf[like.owner.tensor(chosen) if is_device_array(like) and is_tensor(leaf) else chosen]


def _check_shards(data: Any, n: int | None, partition: Partition, seed: int) -> list[Any]:
    if isinstance(data, Dataset):
        return [(data.X[part], data.y[part]) for part in split(partition, data.y, n, seed=seed)]
    if data is None:
        if n is None:
            raise ArgumentError("pass data=, with one shard per rank, or the number of ranks n=")
        size = check_int("n", n, 1)
        check_memory(size * _RANK_BYTES, f"a problem with n={size} ranks", "use fewer ranks")
        return list(range(size))
    hint = "pass one shard per rank, such as [(A0, y0), (A1, y1)], or a problems.Dataset with n="
    if isinstance(data, (str, Mapping)) or not np.iterable(data):
        raise ArgumentTypeError(f"data is a {type(data).__name__}; {hint}")
    shards = [*data]
    names = unite(map(find_names, shards))
    shards = [align(shard, names, f"data[{rank}]") for rank, shard in enumerate(shards)]
    shards = [_map(_as_array, (s.X, s.y) if isinstance(s, Dataset) else s) for s in shards]
    if not shards or n not in (None, len(shards)):
        raise ArgumentError(f"data has {len(shards)} shards, and n={n}; {hint}")
    axes = [[np.ndim(leaf) for leaf in _leaves(shard)] for shard in shards]
    for rank, shard_axes in enumerate(axes):
        if shard_axes != axes[0]:
            raise ArgumentError(
                f"the arrays of data[{rank}] have {shard_axes} axes, but those of data[0] have "
                f"{axes[0]}; {hint}"
            )
    return shards


def _as_array(leaf: Any) -> Any:
    """Return a leaf in a form whose rows can be selected by an index array."""
    if sparse.issparse(leaf):
        return cast(Any, leaf).tocsr()
    if is_tensor(leaf):  # a run moves each shard to the device of its rank
        return leaf.cpu()
    return np.asarray(leaf) if isinstance(leaf, list) or hasattr(leaf, "iloc") else leaf


def _is_container(value: Any) -> bool:
    if isinstance(value, list):  # a list of numbers or of rows is an array
        return not all(isinstance(item, (Number, list)) for item in value)
    return isinstance(value, (tuple, dict))


def _map(function: Callable[[Any], Any], shard: Any, mapping: Any = dict) -> Any:
    if not _is_container(shard):
        return function(shard)
    if isinstance(shard, dict):
        return mapping({key: _map(function, item, mapping) for key, item in shard.items()})
    items = [_map(function, item, mapping) for item in shard]
    return type(shard)(*items) if hasattr(shard, "_fields") else tuple(items)


def _leaves(shard: Any) -> list[Any]:
    leaves: list[Any] = []
    _map(leaves.append, shard)
    return leaves


def _length(leaf: Any) -> int | None:
    shape: Sequence[int] = getattr(leaf, "shape", ())
    return int(shape[0]) if len(shape) else None


def _has_no_rows(shard: Any) -> bool:
    return {_length(leaf) for leaf in _leaves(shard)} - {None} == {0}


def _takes_items(loss: Callable[..., Any], shard: Any) -> bool:
    """Return whether the loss requires the items of a shard as separate arguments."""
    try:
        signature = read_signature(loss)
    except TypeError, ValueError:
        return False
    items = shard if isinstance(shard, tuple) else (shard,)
    for unpacks, arguments in ((False, (shard,)), (True, items)):
        with suppress(TypeError):
            signature.bind(None, *arguments)
            return unpacks
    raise ArgumentTypeError(
        f"loss takes {signature}, but it is called as loss(x, shard), or with the {len(items)} "
        "items of a shard as separate arguments after x"
    )
