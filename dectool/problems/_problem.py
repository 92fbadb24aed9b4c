"""The base class of problems: n local functions, and the constants and optimum of their mean."""

from __future__ import annotations

import math
from abc import ABC
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, ClassVar, NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dectool._device_arrays._placement import as_array
from dectool._user_code._caches import (
    CacheOwner,
    accept_caches,
    drop_properties,
    export_state,
    follows_data,
    follows_edits,
    is_computed,
    list_assigned,
    remembered,
)
from dectool._user_code._inputs import read_attributes
from dectool._user_code._walk import read_slots
from dectool._utils._checks import check_int
from dectool._utils._origin import is_builtin
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.problems._arrays import FloatArray, IndexArray, Rows
from dectool.problems._calling_conventions import Rank, enter, enter_point, select
from dectool.problems._clients import Clients
from dectool.problems._inverse import newton_inverse, weights_of
from dectool.problems._optimum import Smooth, Vector, minimize
from dectool.problems._overrides import (
    by_rank,
    changes_value,
    difference_hessians,
    difference_product,
    forget_overrides,
    gradient_of,
    grads_of,
    has_new_members,
    hessians_of,
    mean_over_ranks,
    objective_of,
    overrides,
    values_of,
)
from dectool.problems._regularizers import Regularizer
from dectool.problems._sampling import Draw, current_batch, estimates_of

MODIFIERS: dict[str, Callable[..., Problem]] = {}
"""What ``with_penalty`` and ``with_noise`` call; ``objectives._modified`` has their subclasses."""
_METHODS = frozenset({"value", "grad", "hessian", "objective", "gradient"})
"""The methods that change cached results if they are assigned to an instance."""


class Curvature(NamedTuple):
    """Smoothness and strong convexity constants of f, and their extremes over the ranks.

    Attributes:
        L: Smoothness constant of f.
        L_max: The largest smoothness constant of a local function.
        mu: Strong convexity constant of f.
        mu_min: The smallest local strong convexity constant; negative if an f_i is nonconvex, and 0
            if they are only known to be convex.
    """

    L: float
    L_max: float
    mu: float
    mu_min: float = 0.0


class Problem(CacheOwner, ABC):
    r"""Minimize the mean of n local functions, one per rank.

    .. math:: \min_x f(x) = \frac1n \sum_{i=0}^{n-1} f_i(x)

    where :math:`f_i` is known to rank i only, and x has the shape `shape`.

    Every method that takes ``(x, rank)`` has two forms: ``rank`` an integer and x of shape
    (\*batch, \*shape), or ``rank`` an integer array of shape (k,) and x of shape (k, \*batch,
    \*shape). Both run the same code, so row j of the second form is bitwise identical to the first
    form for ``rank[j]``; a row does not depend on the other rows. The result has the dtype of x
    (float64 for integers).

    To define a problem, use :func:`from_functions`, or create a subclass that calls
    ``super().__init__`` and implements `value` and `grad` for one point and one rank. Nothing else
    is required: Hessians default to finite differences, and the optimum, proximal operators and
    gradients of conjugates are computed by Newton's method when they are first requested. A method
    ``sample_grad(x, rank, rng, batch_size)`` enables minibatches.

    Overriding a public method of any problem changes everything that uses it: minibatch gradients,
    metrics, and the optimum if the objective changes. During a minibatch, ``super().grad`` and
    ``super().value`` evaluate only its samples. To change the objective, override both `value` and
    `grad`; each of `L`, `L_max`, `mu` and `mu_min` then raises unless you override it too.

    The optimum and the constants are computed again after an edit of the problem's methods, its
    attributes, or the variables and files that they read. Outside a run, each access checks for
    that, so read `optimum` or `L` once, before a loop; see :doc:`/reference/edits`.

    On real processes, a subclass is called only with the process's own rank, so it may read its
    shard from a local disk. That holds unless the run needs the optimum, or the class overrides
    `objective`, `gradient` or `gap`. An override of `initial` is called for all ranks.

    To evaluate all ranks in one call, implement ``_values(X, rows)`` and ``_grads(X, rows)`` on
    arrays of shape (k, batch, dim), where ``rows`` indexes the k ranks, and set ``vectorized``.

    Args:
        size: Number of ranks n.
        shape: Shape of one rank's variable.
        name: Name for tables and messages.

    Attributes:
        vectorized: Whether the private methods of a subclass may receive several ranks at once.

    Raises:
        ArgumentTypeError: The subclass does not implement values and gradients.
    """

    vectorized: ClassVar[bool] = False
    _shard_sizes: IndexArray | None = None
    """Number of samples of each rank, (n,), if minibatches can be selected by index."""
    _variance = 0.0
    """Expected squared norm of the noise that is added to a gradient, mean over the ranks."""
    _is_costly = False
    """Whether a record costs as much as many steps, so that few are taken."""

    def __init__(self, size: int, shape: tuple[int, ...], name: str) -> None:
        forget_overrides(self)
        for public, private in (("value", "_values"), ("grad", "_grads")):
            if getattr(type(self), private) is getattr(Problem, private) and not overrides(
                self, public
            ):
                raise ArgumentTypeError(
                    f"{type(self).__name__} does not implement {public}(self, x, rank); a problem "
                    "needs value and grad"
                )
        self._ranks = np.arange(check_int("n", size, 1))
        self._ranks.flags.writeable = False
        self._shape = tuple(shape)
        self._name = name

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name}, n={self.size}, shape={self.shape})"

    def __getstate__(self) -> Any:
        state = export_state(self)
        return (state, slots) if (slots := read_slots(self)) else state

    def __setstate__(self, state: Any) -> None:
        attributes, slots = state if type(state) is tuple else (state, {})
        vars(self).update(attributes)
        for name, value in slots.items():
            object.__setattr__(self, name, value)
        with suppress(AttributeError):  # in a cycle of references, a part may still be empty
            accept_caches(self)

    @property
    def size(self) -> int:
        """Number of ranks n."""
        return self._ranks.size

    @property
    def shape(self) -> tuple[int, ...]:
        """Shape of one rank's variable: (d,), or (d, classes)."""
        return self._shape

    @property
    def dim(self) -> int:
        """Number of entries of one rank's variable."""
        return math.prod(self._shape)

    @property
    def name(self) -> str:
        """Name for tables and messages."""
        return self._name

    @property
    def smooth(self) -> Problem:
        """The problem without its regularizer; ``self`` except for `Composite`."""
        return self

    @property
    def regularizer(self) -> Regularizer | None:
        """The possibly nonsmooth regularizer shared by all ranks; see `Composite`."""
        return None

    @property
    @follows_edits
    def has_optimum(self) -> bool:
        """Whether the global minimizer is known, so that a run records its distance by default.

        This holds for the built-in convex problems, and for a subclass that defines `optimum`.
        """
        if overrides(self, "optimum") or overrides(self, "_solve"):
            return True
        return self._has_curvature and not self._redefined

    @property
    def ranks(self) -> IndexArray:
        """All ranks in order, (n,), read-only: the cheapest `rank` argument for all at once."""
        return self._ranks

    def value(self, x: ArrayLike, rank: Rank) -> Any:
        r"""Return the local value f_i(x).

        Args:
            x: Point, in one of the two forms described in `Problem`.
            rank: Rank i, or an array of ranks.

        Returns:
            Array of shape (\*batch) or (k, \*batch); a scalar if that shape is empty.

        Raises:
            ArgumentError: A rank is out of range or x has the wrong shape.

        Example:
            >>> from dectool import problems
            >>> problems.Averaging([[1.0], [3.0]]).value([0.0], 1)
            np.float64(4.5)
        """
        call = enter(x, rank, self._ranks, self._shape)
        if (chosen := current_batch(self)) is not None:
            return call.answer(self._batch_values(call.X, call.rows, chosen), ())
        return call.answer(self._values(call.X, call.rows), ())

    def grad(self, x: ArrayLike, rank: Rank) -> Any:
        """Return the local gradient of f_i at x, in the shape of x.

        Args:
            x: Point, in one of the two forms described in `Problem`.
            rank: Rank i, or an array of ranks.

        Returns:
            A new array with the shape and dtype of x.

        Raises:
            ArgumentError: A rank is out of range or x has the wrong shape.

        Example:
            >>> from dectool import problems
            >>> problems.Averaging([[1.0], [3.0]]).grad([[0.0], [0.0]], [0, 1])
            array([[-1.],
                   [-3.]])
        """
        call = enter(x, rank, self._ranks, self._shape)
        if (chosen := current_batch(self)) is not None:
            return call.answer(self._batch_grads(call.X, call.rows, chosen), self._shape)
        return call.answer(self._grads(call.X, call.rows), self._shape)

    def hessian(self, x: ArrayLike, rank: Rank) -> Any:
        r"""Return the local Hessian of f_i at x as a dense matrix.

        Args:
            x: Point, in one of the two forms described in `Problem`.
            rank: Rank i, or an array of ranks.

        Returns:
            Array of shape (\*batch, dim, dim) or (k, \*batch, dim, dim).

        Raises:
            ArgumentError: A rank is out of range or x has the wrong shape.

        Example:
            >>> from dectool import problems
            >>> problems.Averaging([[1.0], [3.0]]).hessian([0.0], 0)
            array([[1.]])
        """
        call = enter(x, rank, self._ranks, self._shape)
        if overrides(self, "hessian"):  # called through super(), for the inherited Hessian
            return call.answer(self._hessians(call.X, call.rows), (self.dim, self.dim))
        return call.answer(hessians_of(self, call.X, call.rows), (self.dim, self.dim))

    def prox(self, v: ArrayLike, rank: Rank, weight: ArrayLike = 1.0) -> Any:
        r"""Evaluate the proximal operator of f_i at v.

        .. math:: \mathrm{prox}_{f_i / c}(v) = \arg\min_x f_i(x) + \frac c2 \|x - v\|^2

        where c is ``weight``. The result is the x with :math:`\nabla f_i(x) = c\,(v - x)`. It has a
        closed form for quadratic local functions; others use Newton's method in float64, until the
        gradient is zero up to rounding error.

        Args:
            v: Point, in one of the two forms described in `Problem`.
            rank: Rank i, or an array of ranks.
            weight: Weight c, at least 0; a scalar, or one per rank. f_i plus the proximal term must
                be strongly convex.

        Returns:
            A new array with the shape and dtype of v.

        Raises:
            ArgumentError: A rank is out of range, v has the wrong shape, ``weight`` is negative or
                not finite, or there is no unique minimizer.

        Example:
            >>> from dectool import problems
            >>> problems.Averaging([[1.0], [3.0]]).prox([0.0], 1, weight=2.0)
            array([1.])

        References:
            N. Parikh & S. Boyd, Proximal algorithms, Foundations and Trends in Optimization 1(3),
            2014.
        """
        call = enter(v, rank, self._ranks, self._shape)
        c = weights_of(weight, call)
        V = as_array(call.X, np.float64)
        return call.answer(self._invert(c[:, None, None] * V, c, V, call.rows), self._shape)

    def grad_conjugate(self, y: ArrayLike, rank: Rank, start: ArrayLike | None = None) -> Any:
        r"""Return the gradient of the convex conjugate of f_i at y.

        .. math:: \nabla f_i^*(y) = \arg\max_x \langle y, x \rangle - f_i(x)

        This is the inverse of the gradient: the x with :math:`\nabla f_i(x) = y`. It exists if f_i
        is strongly convex (`mu_min` > 0).

        Args:
            y: Dual point, in one of the two forms described in `Problem`.
            rank: Rank i, or an array of ranks.
            start: Starting point of Newton's method, with the shape of y; default: zeros. A good
                warm start saves work and changes the result only by rounding.

        Returns:
            A new array with the shape and dtype of y.

        Raises:
            ArgumentError: A rank is out of range, y has the wrong shape, or there is no unique
                maximizer.

        Example:
            >>> from dectool import problems
            >>> q = problems.Quadratic(h=[[2.0], [4.0]], b=[[0.0], [1.0]])
            >>> q.grad_conjugate([7.0], 1), q.grad([2.0], 1)
            (array([2.]), array([7.]))
        """
        call = enter(y, rank, self._ranks, self._shape)
        Y = as_array(call.X, np.float64)
        near = np.zeros_like(Y)
        if start is not None:
            near = as_array(enter(start, rank, self._ranks, self._shape).X, np.float64)
        return call.answer(self._invert(Y, np.zeros(len(Y)), near, call.rows), self._shape)

    def initial(self, rank: Rank) -> FloatArray:
        r"""Return the initial point of rank i: zeros, or the given parameters of a `Network`.

        Args:
            rank: Rank i, or an array of k ranks.

        Returns:
            A new array of shape `shape`, or (k, \*shape): float64, or the model's dtype.

        Raises:
            ArgumentError: A rank is out of range.

        Example:
            >>> from dectool import problems
            >>> problems.Quadratic(h=[[1.0], [2.0]], b=[[0.0], [1.0]]).initial(0)
            array([0.])
        """
        rows, k = select(rank, self._ranks)
        starts = self._starts(rows)
        return starts.reshape(self._shape if k is None else (k, *self._shape))

    @follows_data
    def objective(self, x: ArrayLike) -> Any:
        r"""Return f(x), the mean of the local values at one common x.

        Args:
            x: Point of shape (\*batch, \*shape).

        Returns:
            Array of shape (\*batch); a scalar if that shape is empty.

        Raises:
            ArgumentError: x has the wrong shape.

        Example:
            >>> from dectool import problems
            >>> problems.Averaging([[1.0], [3.0]]).objective([2.0])
            np.float64(0.5)
        """
        call = enter_point(x, self._shape)
        if overrides(self, "value") and not overrides(self, "objective"):
            return call.answer(mean_over_ranks(values_of, self, call.X), ())
        return call.answer(self._objective(call.X), ())

    @follows_data
    def gradient(self, x: ArrayLike) -> Any:
        r"""Return the gradient of f at one common x, in the shape of x.

        Args:
            x: Point of shape (\*batch, \*shape).

        Returns:
            A new array with the shape and dtype of x.

        Raises:
            ArgumentError: x has the wrong shape.

        Example:
            >>> from dectool import problems
            >>> problems.Averaging([[1.0], [3.0]]).gradient([0.0])
            array([-2.])
        """
        call = enter_point(x, self._shape)
        if overrides(self, "grad") and not overrides(self, "gradient"):
            return call.answer(mean_over_ranks(grads_of, self, call.X), self._shape)
        return call.answer(self._gradient(call.X), self._shape)

    @follows_edits
    def gap(self, x: ArrayLike) -> Any:
        r"""Return the optimality gap f(x) - f(x*); quadratics compute it without cancellation.

        Args:
            x: Point of shape (\*batch, \*shape).

        Returns:
            Array of shape (\*batch); a scalar if that shape is empty.

        Raises:
            ArgumentError: x has the wrong shape.

        Example:
            >>> from dectool import problems
            >>> problems.Averaging([[1.0], [3.0]]).gap([2.0 + 1e-12]) > 0
            np.True_
        """
        call = enter_point(x, self._shape)
        exact = None if self._redefined else self._gap(call.X)
        return self.objective(x) - self.optimal_value if exact is None else call.answer(exact, ())

    def with_penalty(
        self,
        weight: float,
        penalty: Callable[[Any], Any] | None = None,
        grad: Callable[[Any], Any] | None = None,
        *,
        check: bool = True,
    ) -> Problem:
        r"""Return the problem with a smooth, possibly nonconvex penalty in every local function.

        .. math:: f_i(x) + w\, p(x), \qquad \text{by default } p(x) = \sum_j \frac{x_j^2}{1 + x_j^2}

        The penalty is part of values, gradients, minibatches and metrics. The result has no known
        optimum (`has_optimum`); other attributes, such as ``accuracy``, are those of this problem.
        For a nonsmooth term, see `Composite`.

        Args:
            weight: Weight w, at least 0.
            penalty: Function p of one point, in NumPy with ``grad``, or else in PyTorch.
            grad: Gradient of p; default: by PyTorch's autograd.
            check: Whether to compare ``grad`` with finite differences.

        Raises:
            ArgumentError: ``weight`` is negative, a function fails or returns the wrong shape, or
                ``grad`` is not the gradient of ``penalty``.

        Example:
            >>> from dectool import problems
            >>> p = problems.Averaging([[1.0], [3.0]]).with_penalty(4.0)
            >>> p.value([1.0], 0), p.grad([1.0], 0)
            (np.float64(2.0), array([2.]))
        """
        return MODIFIERS["penalty"](self, weight, penalty, grad, check)

    def with_noise(self, std: ArrayLike) -> Problem:
        r"""Return the problem with additive Gaussian noise in the gradients that algorithms get.

        .. math:: g_i = \nabla f_i(x) + \sigma \xi, \qquad \xi \sim N(0, I)

        The noise is independent for each rank and minibatch, and is added to that of sampling.
        Metrics, `grad` and the oracle's ``grad.full`` are exact.
        :func:`dectool.theory.steady_state` predicts the resulting error.

        Args:
            std: Standard deviation σ of each coordinate: a scalar, or an array that broadcasts to
                (n, \*shape).

        Raises:
            ArgumentError: ``std`` is negative or has the wrong shape.

        Example:
            >>> import dectool
            >>> from dectool import algorithms, problems
            >>> p = problems.Averaging([[1.0], [3.0]]).with_noise(0.1)
            >>> 0.0 < dectool.solve(algorithms.EXTRA(lr=0.1), p, steps=200).last["gap"] < 0.01
            True
        """
        return MODIFIERS["noise"](self, std)

    @remembered
    def optimum(self) -> NDArray[np.float64]:
        """Minimizer x* of f, read-only, to a gradient norm of 1e-12 relative to its terms.

        It is computed at the first access. If f is nonconvex, it is the stationary point that
        Newton's method reaches from the origin.

        Raises:
            ArgumentError: f has no minimizer; the message says which argument to change.
        """
        generic = self._redefined and not overrides(self, "_solve")
        solution = (Problem._solve(self) if generic else self._solve()).reshape(self._shape)
        solution.flags.writeable = False
        return solution

    @remembered
    def optimal_value(self) -> float:
        """The optimal value f(x*)."""
        return float(self.objective(self.optimum))

    @remembered
    def _curvature_once(self) -> Curvature:
        if not self._has_curvature:
            raise ArgumentError(
                f"the smoothness and strong convexity constants of {self!r} are not known; choose "
                "the hyperparameters explicitly, or pass curvature= to problems.from_functions"
            )
        return self._curvature()

    def _is_outdated(self, name: str) -> bool:
        """Return whether a constant, such as "L", is inherited although the objective is not."""
        return self._redefined and not (overrides(self, "_curvature") or overrides(self, name))

    def _get_constant(self, name: str) -> float:
        constant: float = getattr(self._curvature_once, name)
        if self._is_outdated(name):
            raise ArgumentError(
                f"{type(self).__name__} overrides value, but its {name} is that of its base class; "
                f"override the property {name} too, use with_penalty, or choose the "
                "hyperparameters explicitly"
            )
        return constant

    @property
    def L(self) -> float:
        """Smoothness constant of f: its gradient is L-Lipschitz."""
        return self._get_constant("L")

    @property
    def L_max(self) -> float:
        """The largest smoothness constant of the local functions."""
        return self._get_constant("L_max")

    @property
    def mu(self) -> float:
        """Strong convexity constant of f; 0 if it has none. ``mu_min`` shows nonconvexity."""
        return self._get_constant("mu")

    @property
    def mu_min(self) -> float:
        """The smallest local strong convexity constant; negative if an f_i is nonconvex."""
        return self._get_constant("mu_min")

    @property
    def kappa(self) -> float:
        """Condition number L / mu; infinite for mu = 0."""
        return self.L / self.mu if self.mu > 0 else math.inf

    @remembered
    def heterogeneity(self) -> float:
        r"""Heterogeneity of the local functions: :math:`\frac1n\sum_i\|\nabla f_i(x^*)\|^2`."""
        X = np.repeat(np.reshape(self.optimum, (1, 1, -1)), self.size, axis=0)
        g = grads_of(self, X, slice(None), exact=True)
        return float(np.sum(g * g) / self.size)

    @cached_property
    def _redefined(self) -> bool:
        """Whether an override changes the objective, so that inherited closed forms are wrong."""
        return changes_value(self)

    @property
    def _has_curvature(self) -> bool:
        return type(self)._curvature not in (Problem._curvature, None)

    @cached_property
    def _stiffness(self) -> float:
        """L_max if it is known, or else its order of magnitude; for tolerances of solvers."""
        if self._has_curvature and not self._redefined:
            return self.L_max
        X = np.zeros((self.size, 2, self.dim))
        X[:, 1] = np.random.default_rng(0).normal(size=self.dim)
        change = np.diff(grads_of(self, X, slice(None), exact=True), axis=1)
        return float(np.linalg.norm(change, axis=-1).max() / np.linalg.norm(X[0, 1]))

    @property
    def _is_editable(self) -> bool:
        return not (is_builtin(type(self)) and vars(self).keys().isdisjoint(_METHODS))

    @property
    def _caches_data(self) -> bool:
        if has_new_members(self):
            return True
        # An override of `gradient` may call the inherited one, which asks `_redefined`.
        return "_redefined" in vars(self) and not self._redefined and overrides(self, "gradient")

    def _name_caches(self) -> str:
        has_optimum = is_computed(self, "optimum") or is_computed(self, "optimal_value")
        return f"the optimum of the problem {self.name}" if has_optimum else ""

    def _list_cache_inputs(self) -> dict[str, Any]:
        return read_attributes(self) | {name: vars(self).get(name) for name in list_assigned(self)}

    def _drop_caches(self) -> None:
        forget_overrides(self)
        drop_properties(self, "optimum", "optimal_value", "heterogeneity")
        drop_properties(self, "_curvature_once", "_redefined", "_stiffness")

    @property
    def _has_own_code(self) -> bool:
        """Whether evaluating it runs the user's code, which may draw random numbers."""
        return not is_builtin(type(self)) or overrides(self, "grad")

    @property
    def _takes_batches(self) -> bool:
        """Whether its metrics may be computed for several points at once, and at any later time."""
        methods = ("value", "grad", "objective", "gradient", "gap")
        replaced = any(overrides(self, name) for name in methods)
        return is_builtin(type(self)) and not (replaced or self._is_costly)

    @property
    def _takes_tiles(self) -> bool:
        """Whether the metrics of a few points cost little more than those of one."""
        return False

    @property
    def _has_samples(self) -> bool:
        return self._shard_sizes is not None or overrides(self, "sample_grad")

    @property
    def _client_shards(self) -> Clients | None:
        """The layout of the shards, if they belong to clients instead of ranks."""
        return None

    @property
    def _source(self) -> Problem:
        """The problem that has the data; ``self`` unless it wraps another."""
        return self

    def _get_gradient_parts(self, rank: int) -> dict[str, Any]:
        """Return the user's objects from which a rank's gradient is computed, by name."""
        return {"self": self}

    def _get_layer_shapes(self) -> dict[str, tuple[int, ...]]:
        """Return the shapes of the consecutive parts of x, by name."""
        return {"x": self.shape}

    def _count_samples(self, rows: Rows | Sequence[int]) -> IndexArray | None:
        """Return the number of samples of some ranks, (k,); ``None`` if they have no positions."""
        return None if self._shard_sizes is None else self._shard_sizes[rows]

    def _count_largest(self) -> int:
        """Return the number of samples in the largest shard; 1 if they have no positions."""
        counts = self._count_samples(slice(None))
        return 1 if counts is None else int(counts.max())

    def _describe_data(self) -> dict[str, str]:
        """Return what a history says about the way in which the data is read."""
        return {}

    def _explain_cpu_only(self) -> str:
        """Return why the problem cannot be evaluated on a device, and the fix; empty if it can."""
        replaced = ("value", "grad", "sample_grad", "objective", "gradient", "gap", "prox")
        if is_builtin(type(self)) and not any(overrides(self, name) for name in replaced):
            return ""
        return (
            f"{type(self).__name__} has its own methods, whose data cannot be moved to a device; "
            "define it with problems.from_functions(loss, shards, shape=...)"
        )

    def _values(self, X: FloatArray, rows: Rows) -> FloatArray:
        """Return the values (k, batch) of the ranks in ``rows`` at X (k, batch, dim)."""
        raise NotImplementedError

    def _grads(self, X: FloatArray, rows: Rows) -> FloatArray:
        """Return the gradients (k, batch, dim), a new array."""
        raise NotImplementedError

    def _hessians(self, X: FloatArray, rows: Rows) -> FloatArray:
        """Return the Hessians (k, batch, dim, dim)."""
        return difference_hessians(self, X, rows)

    def _products(self, X: FloatArray, V: FloatArray, rows: Rows, chosen: IndexArray | None) -> Any:
        """Return the Hessians at X times V, as ``products_of`` does; ``None`` for differences."""

    def _curvature(self) -> Curvature:
        """Return L, L_max, mu and, if known, mu_min."""
        raise NotImplementedError

    def _batch_values(self, X: FloatArray, rows: Rows, chosen: IndexArray) -> FloatArray:
        """Return the values (k, batch) on the samples ``chosen`` (k, b) of each rank's shard."""
        raise NotImplementedError

    def _batch_grads(self, X: FloatArray, rows: Rows, chosen: IndexArray) -> FloatArray:
        """Return the gradients (k, batch, dim) on the samples ``chosen`` (k, b), a new array."""
        raise NotImplementedError

    def _bind(self, rows: slice, size: int | None) -> Callable[..., FloatArray] | None:
        """Return `_estimates` of float64 points (k, dim) on the host, with the data looked up once.

        The function takes the points, and with a ``size`` their samples (k, size). It is ``None``
        if the problem has no such form.
        """
        return None

    def _estimates(self, X: FloatArray, rows: Rows, draw: Draw) -> FloatArray:
        """Return the stochastic gradients (k, batch, dim) that an algorithm gets."""
        return estimates_of(self, X, rows, draw)

    def _invert(
        self,
        Y: NDArray[np.float64],
        weight: NDArray[np.float64],
        near: NDArray[np.float64],
        rows: Rows,
    ) -> FloatArray:
        """Return `_inverses`, or Newton's solution if an override invalidates a closed form."""
        if self._redefined and not overrides(self, "_inverses"):
            return newton_inverse(self, Y, weight, near, rows)

        def inverses(Y: Any, rows: Rows, weight: Any, near: Any) -> FloatArray:
            return self._inverses(Y, weight, near, rows)

        return by_rank(self, inverses, Y, rows, weight, near)

    def _inverses(
        self,
        Y: NDArray[np.float64],
        weight: NDArray[np.float64],
        near: NDArray[np.float64],
        rows: Rows,
    ) -> NDArray[np.float64]:
        """Return the X with grad f_i(X) + weight X = Y, a new array (k, batch, dim).

        Args:
            Y: Right-hand sides (k, batch, dim).
            weight: One weight per row, (k,), at least 0.
            near: Starting points, with the shape of Y.
            rows: The ranks.
        """
        return newton_inverse(self, Y, weight, near, rows)

    def _metrics(self, X: FloatArray) -> dict[str, Any]:
        """Return the metrics (batch,) of common points (1, batch, dim) that need no optimum.

        A problem without ``_takes_batches`` gets a single point, and may return numbers.
        """
        value, gradient = self._value_and_gradient(X)
        g: Any = gradient[0]
        square = np.vecdot(g, g)
        return {"objective": value[0], "grad_norm": np.sqrt(square)}

    def _local_metrics(self, X: FloatArray, rank: int) -> dict[str, Any]:
        """Return one rank's terms of the metrics at a common point (1, 1, dim), from its own data.

        The means over the ranks are the "objective", and the "gradient" (dim,) of the smooth part
        or the "accuracy". That may instead be the ratio of the sums of "correct" and "labeled".
        If "counts" is false, the rank's objective is left out.
        """
        rows = slice(rank, rank + 1)
        terms = {"objective": values_of(self, X, rows)[0, 0]}
        return terms if self._is_costly else terms | {"gradient": grads_of(self, X, rows)[0, 0]}

    def _value_and_gradient(self, X: FloatArray) -> tuple[FloatArray, FloatArray]:
        """Return f (1, batch) and its gradient (1, batch, dim) at common points (1, batch, dim)."""
        return objective_of(self, X), gradient_of(self, X)

    def _starts(self, rows: Rows) -> FloatArray:
        """Return the initial points, a new array of k * dim entries with k the length of rows."""
        return np.zeros((self._ranks[rows].size, self.dim))

    def _objective(self, X: FloatArray) -> FloatArray:
        """Return f at X (1, batch, dim), of shape (1, batch)."""
        return mean_over_ranks(values_of, self, X)

    def _gradient(self, X: FloatArray) -> FloatArray:
        """Return the gradient of f at X (1, batch, dim), of the same shape."""
        return mean_over_ranks(partial(grads_of, exact=True), self, X)

    def _gap(self, X: FloatArray) -> FloatArray | None:
        """Return f - f* at X (1, batch, dim) without cancellation; ``None`` to subtract."""
        return None

    def _solve(self) -> NDArray[np.float64]:
        """Return the minimizer of f, dim entries, writeable."""

        def grad(x: Vector) -> Any:
            X = x.reshape(1, 1, -1)
            found = mean_over_ranks(grads_of, self, X) if self._redefined else self._gradient(X)
            return found.reshape(-1)

        product = None if self._redefined else self._product()
        if self._redefined or not self._has_curvature:
            product = partial(difference_product, grad)
        smooth = Smooth(
            value=lambda x: float(self.objective(x.reshape(self._shape))),
            grad=grad,
            product=product,
            hessian=lambda x: mean_over_ranks(hessians_of, self, x.reshape(1, 1, -1))[0, 0],
        )
        has_L = self._has_curvature and not self._redefined
        return minimize(smooth, self.dim, lambda: self.L if has_L else self._stiffness, repr(self))

    def _product(self) -> Callable[[Vector, Vector], Vector] | None:
        """Return the Hessian-vector product (x, v) -> H(x) v of f; None to use dense Hessians."""
        return None
