"""Finds out where a decoupled weight decay must enter an algorithm, by short runs on one rank."""

from __future__ import annotations

import contextvars
import math
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any, final

import numpy as np

from dectool._runtime._run import run
from dectool.algorithms import Algorithm
from dectool.communicator import Communicator
from dectool.errors import ArgumentError, DectoolError, UnsupportedOperation
from dectool.optim._replica import Replica
from dectool.problems._arrays import split_layers

_STEPS = 1100
"""Longer than the rounds after which a method may recompute x."""

_FAILURES = (
    ArithmeticError, AssertionError, AttributeError, DectoolError, LookupError, RuntimeError,
    TypeError, ValueError,
)  # fmt: skip
"""What a step raises if it needs several ranks, or the true size of the model."""

_Shapes = tuple[tuple[str, tuple[int, ...]], ...]


def decays_in_gradient(create: Callable[..., Algorithm], r: Replica) -> bool:
    """Return whether the decay is added to the gradient, and not subtracted from x.

    Raises:
        ArgumentError: The class has an invalid ``decays``.
        UnsupportedOperation: It has none, and the trial does not tell.
    """
    algorithm = create(lr=1.0)
    if algorithm.decays not in ("gradient", "x", None):
        raise ArgumentError(f'{algorithm.name}: decays={algorithm.decays!r}; use "gradient" or "x"')
    if algorithm.decays is not None:
        return algorithm.decays == "gradient"
    shapes = tuple(
        (r.names.get(parameter, str(i)), tuple(min(size, 3) for size in parameter.shape))
        for i, parameter in enumerate(r.parameters.all)
        if parameter.requires_grad
    )
    # An empty context keeps the trial off the model's device.
    return contextvars.Context().run(_run_trial, create, shapes)


@lru_cache(16)  # simulated ranks share one trial
def _run_trial(create: Callable[..., Algorithm], shapes: _Shapes) -> bool:
    """Return :func:`decays_in_gradient` for a class without ``decays``."""
    algorithm = create(lr=1e-5)
    cause = None
    try:
        plain = _follow(algorithm, shapes)
        half, whole = (1 - _follow(algorithm, shapes, shrink=0.99) / plain).mean(axis=1) / 0.01
        if 0.1 < whole < 1.5 * half:  # a change of x neither vanishes nor keeps growing
            return False
        once, twice = (_follow(algorithm, shapes, scale=scale) - plain for scale in (2.0, 3.0))
        if once.any() and np.allclose(twice, 2 * once, rtol=0.01, atol=0.01 * abs(once).max()):
            return True  # the step is linear in the gradient
    except _FAILURES as error:
        cause = error
    raise UnsupportedOperation(
        "the optimizer has a decoupled weight decay, and a trial on one rank does not show how it "
        f'enters {algorithm.name}; declare decays = "gradient" in the class to add it to the '
        'gradient, or decays = "x" to subtract it from x after each step'
    ) from cause


def _follow(algorithm: Algorithm, shapes: _Shapes, scale: float = 1.0, shrink: float = 1.0) -> Any:
    """Return x after half and all of the steps, shape (2, d), if it shrinks after the first."""
    program = partial(_take_steps, algorithm, _Gradient(shapes, scale), shrink)
    return np.array(run(program, 1, backend="sim").values[0])


def _take_steps(algorithm: Algorithm, grad: Any, shrink: float, comm: Communicator) -> list[Any]:
    s = algorithm.at(0).init(comm, 0.5 + 0.1 * np.sin(grad.indices), grad)
    ends = []
    for grad.step in range(_STEPS):
        s = algorithm.at(grad.step).step(comm, s, grad)
        s = s.replace(x=s.x * shrink) if grad.step == 0 else s
        if (grad.step + 1) % (_STEPS // 2) == 0:
            ends.append(s.x.copy())
    return ends


@final
class _Gradient:
    """Gradients that do not depend on the point."""

    def __init__(self, shapes: _Shapes, scale: float) -> None:
        self.step = 0
        self.indices = np.arange(sum(math.prod(shape) for _, shape in shapes))
        self.layers = lambda x: split_layers(x, dict(shapes))
        self.prox_regularizer = lambda v, step: v
        self._scale = scale

    def __call__(self, x: Any) -> Any:
        return self._scale * np.cos(self.indices + self.step)
