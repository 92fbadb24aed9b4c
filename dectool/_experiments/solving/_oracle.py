"""The local functions as algorithms call them, and the check that a problem has what they call."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from dectool.communicator import Communicator
from dectool.errors import ArgumentError
from dectool.problems import Problem
from dectool.problems._sampling import Sampled

if TYPE_CHECKING:
    from dectool.algorithms import Algorithm


class Oracle:
    """A rank's local function: its gradient, and the inverses of that.

    Each call takes the modeled time of one gradient, and counts as one.

    Args:
        comm: Communicator of the rank, or of all ranks at once.
        problem: The problem with the local functions.
        batch_size: Number of samples per gradient; ``None`` for all.
        first: Number of gradients taken before.
    """

    def __init__(
        self, comm: Communicator, problem: Problem, batch_size: int | None = None, first: int = 0
    ) -> None:
        self._comm = comm
        self._problem = problem
        self._batch_size = batch_size
        self._flat = len(problem.shape) == 1
        self.number = first

    def __call__(self, x: Any) -> Any:
        """Return the gradient of f_i at x, or an estimate of it."""
        with self._comm.computing():
            point = self._unflatten(x)
            if self._batch_size is None:
                g = self._problem.grad(point, self._comm.rank)
            else:
                rng = self._comm.rng("minibatch", self.number)
                smooth = self._problem.smooth
                assert isinstance(smooth, Sampled)
                g = smooth.sample_grad(point, self._comm.rank, rng, self._batch_size)
        return self._answer(g, x)

    def prox(self, v: Any, weight: Any) -> Any:
        """Return the proximal point of f_i at v: see :meth:`dectool.problems.Problem.prox`."""
        with self._comm.computing():
            p = self._problem.prox(self._unflatten(v), self._comm.rank, weight)
        return self._answer(p, v)

    def conjugate(self, y: Any, start: Any = None) -> Any:
        """Return the gradient of the conjugate of f_i at y: the x with gradient y.

        See :meth:`dectool.problems.Problem.grad_conjugate`.
        """
        with self._comm.computing():
            near = None if start is None else self._unflatten(start)
            x = self._problem.grad_conjugate(self._unflatten(y), self._comm.rank, near)
        return self._answer(x, y)

    def prox_regularizer(self, v: Any, step: Any) -> Any:
        """Return the proximal point of the common term at v, or v if there is none."""
        r = self._problem.regularizer
        return v if r is None else r.prox(v, step)

    def _unflatten(self, x: Any) -> Any:
        return x if self._flat else x.reshape((*x.shape[:-1], *self._problem.shape))

    def _answer(self, result: Any, like: Any) -> Any:
        self.number += 1
        return result if self._flat else np.asarray(result).reshape(like.shape)


def check_oracle(
    algorithm: Algorithm, problem: Problem, batch_size: int | None, check: bool = True
) -> None:
    """Check that a problem has what an algorithm calls of the local functions.

    Args:
        algorithm: The algorithm; its ``oracle`` says what it calls.
        problem: The problem.
        batch_size: Number of samples per gradient; must be ``None`` unless only gradients are
            called.
        check: Whether to check the curvature that the theory needs, too.

    Raises:
        ArgumentError: It has not; the message has the algorithm, the problem, and a remedy.
    """
    if problem.regularizer is not None and not algorithm.composite:
        raise ArgumentError(
            f"{algorithm.name} does not support the common term of {problem!r}, and would "
            "minimize only f; use PGEXTRA or NIDS, or solve problem.smooth"
        )
    if algorithm.oracle == "gradient":
        return
    name, least = algorithm.name, problem.mu_min if check else np.inf
    asked, needed = {
        "prox": ("the proximal operator of each local function", "convex"),
        "conjugate": ("the gradient of each local function's conjugate", "strongly convex"),
    }[algorithm.oracle]
    if batch_size is not None:
        raise ArgumentError(
            f"batch_size={batch_size}, but {name} requires {asked}, which cannot be computed from "
            "a minibatch; omit batch_size, or use a gradient-based algorithm such as EXTRA"
        )
    if least < 0.0 or (least == 0.0 and needed == "strongly convex"):
        raise ArgumentError(
            f"{name} requires {asked}, so all must be {needed}, but the smallest local strong "
            f"convexity of {problem!r} is {least:g}; add curvature (l2 > 0, or h > 0), or use a "
            "gradient-based algorithm such as EXTRA. Pass check=False to skip this check"
        )
