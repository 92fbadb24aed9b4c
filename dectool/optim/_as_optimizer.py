"""An algorithm in place of the optimizer."""

from __future__ import annotations

from collections.abc import Callable, Sized
from functools import partial
from typing import Any, final

import torch

from dectool._user_code._annotations import read_signature
from dectool._utils._warnings import Advice
from dectool.algorithms import Algorithm, State
from dectool.communicator.arrays._devices import brief_work
from dectool.errors import ArgumentTypeError, UnsupportedOperation
from dectool.optim._replica import Replica
from dectool.optim.strategies._from_algorithm import ByAlgorithm
from dectool.optim.strategies._vectors import copy_gradient, warn_once


@final
class AsOptimizer(ByAlgorithm):
    """Trains with an algorithm as :func:`dectool.solve` does, on the gradients themselves.

    The algorithm replaces the optimizer's step. Given a class, its ``lr`` is the optimizer's
    learning rate, with the scheduler, and the optimizer's weight decay applies. Given an instance,
    neither has an effect. The optimizer's momentum never has one, and its ``maximize`` always has.
    :attr:`~dectool.algorithms.Algorithm.decays` says where a decoupled decay enters a class.

    Clipping, accumulation and a ``GradScaler`` act on the rank's own gradient. A clamp or a mask
    of the weights between two steps raises ``UnsupportedOperation``. Each call of ``grad`` takes
    one iteration of the training loop. The algorithm computes in at least float32, also for a model
    in half precision. See :doc:`/strategies`.

    Args:
        algorithm: An algorithm that uses only gradients. Or its class, or a ``functools.partial``
            of that, whose only missing argument is an ``lr`` without a default.

    Raises:
        ArgumentTypeError: ``algorithm`` is none of these.
        UnsupportedOperation: It uses no gradients, needs more than gradients, or evaluates a
            different number of them on each rank.

    Example:
        >>> from dectool import algorithms, optim
        >>> optim.AsOptimizer(algorithms.EXTRA(lr=0.1))
        AsOptimizer(EXTRA(lr=0.1))
        >>> optim.AsOptimizer(algorithms.EXTRA)
        AsOptimizer(EXTRA)
    """

    def __init__(self, algorithm: Algorithm | Callable[..., Algorithm]) -> None:
        if not isinstance(algorithm, Algorithm):
            self._create = _check_class(algorithm)
            algorithm = algorithm(lr=1.0)
        super().__init__(algorithm)

    def check(self, optimizer: torch.optim.Optimizer) -> None:
        """Accept any optimizer, since none takes a step."""

    def step(self, r: Replica, s: State) -> State:
        """Pass the gradient to the algorithm, and run it until it asks again."""
        r.compute()
        # The edit cannot be adopted: the running step may have sent or copied its iterate.
        if s.dialogue.finds_edit():
            raise UnsupportedOperation(
                f"the weights were changed between two steps, but {self.name} continues from its "
                "own iterate, so the change would be lost; apply a clamp, a decay or a mask in "
                f"{self.name}.step, where grad.layers(x) gives the parameters by name, or load "
                "new weights with model.load_state_dict, which restarts the algorithm"
            )
        with brief_work():
            if s.dialogue.awaits_rate and s.dialogue.state is None:
                # Its init runs now, and the replica must know the windows that it opens.
                r.start(lambda r: _answer(r, s))
            else:
                _answer(r, s)
        s.dialogue.check_vector()
        return s

    def reanchored(self, r: Replica, s: State) -> State:
        """Restart the algorithm from this rank's model."""
        reason = "the weights were replaced, or other parameters are trained"
        self._report_restart(r, s.dialogue.state, reason)
        return super().reanchored(r, s)

    def resharded(self, r: Replica, saved: dict[str, Any]) -> State:
        """Restart the algorithm, since copies of one rank's state would break its invariants."""
        reason = (
            "the checkpoint is that of another rank or number of ranks; to resume exactly, use "
            "optim.save, or let each rank save and load its own model and optimizer"
        )
        self._report_restart(r, saved.get("state"), reason)
        return super().resharded(r, saved)

    def _report_restart(self, r: Replica, state: Sized | None, reason: str) -> None:
        """Give advice if a restart loses more than x."""
        if r.k and state is not None and len(state) > 1:
            text = f"{self.name} restarts with init at step {r.k}, and loses its state, since "
            warn_once(r, "restart", Advice(text + reason))

    def __repr__(self) -> str:
        create = self._create
        if create is None:
            return f"AsOptimizer({self.algorithm!r})"
        if not isinstance(create, partial):
            return f"AsOptimizer({self.name})"
        given = [*map(repr, create.args), *(f"{k}={v!r}" for k, v in create.keywords.items())]
        return f"AsOptimizer(functools.partial({', '.join([self.name, *given])}))"


def _answer(r: Replica, s: State) -> State:
    s.dialogue.answer(lambda: copy_gradient(r))
    return s


def _check_class(given: Any) -> Callable[..., Algorithm]:
    """Return a class of algorithms, or a partial one, if it lacks exactly ``lr``."""
    kind = given.func if isinstance(given, partial) else given
    if not (isinstance(kind, type) and issubclass(kind, Algorithm)):
        raise ArgumentTypeError(
            f"AsOptimizer: algorithm is {given!r}; pass an instance of Algorithm, such as "
            "algorithms.EXTRA(lr=0.1), or its class. A strategy needs no AsOptimizer"
        )
    missing = [
        name
        for name, one in read_signature(given).parameters.items()
        if one.default is one.empty and one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD)
    ]
    name = kind.__name__
    if "lr" not in missing:
        raise ArgumentTypeError(
            f"AsOptimizer: {name} has no lr without a value, which the optimizer could supply; "
            f"remove the default of lr, or pass an instance of Algorithm, as in {name}()"
        )
    for other in sorted({*missing} - {"lr"}):
        raise ArgumentTypeError(
            f"AsOptimizer: {name} needs {other}; pass functools.partial({name}, {other}=...)"
        )
    return given  # type: ignore[no-any-return]
