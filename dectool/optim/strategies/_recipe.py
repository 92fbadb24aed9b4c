"""The learning rate and the weight decay that an algorithm takes from a script's optimizer."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cached_property
from typing import Any, final

import numpy as np
import torch

from dectool._device_arrays._placement import is_device_array
from dectool.algorithms import Algorithm, State
from dectool.algorithms._algorithm import _SCHEDULED_ZERO
from dectool.communicator.arrays._buckets import Buckets
from dectool.errors import ArgumentError, UnsupportedOperation
from dectool.optim._params import _flat
from dectool.optim._replica import Replica
from dectool.optim.strategies._decay_trial import decays_in_gradient
from dectool.optim.strategies._options import read_lr
from dectool.optim.strategies._vectors import _point

_DECOUPLED = {"Adafactor", "AdamW", "Muon"}
_IN_GRADIENT = {"ASGD", "Adadelta", "Adagrad", "Adam", "Adamax", "NAdam", "RAdam", "RMSprop", "SGD"}
"""How the optimizers of ``torch.optim`` decay, unless a group has "decoupled_weight_decay"."""


@final
class Recipe:
    """Creates the algorithm of each step, and applies the weight decay.

    Args:
        create: Returns the algorithm, given ``lr=``.
        replica: The model and its optimizer.
        lr: The learning rate of the step that a resumed or restarted algorithm takes first.

    Attributes:
        lr: The learning rate of the current step.
        latest: That of the loop's latest iteration; ``None`` before the first.
    """

    def __init__(
        self, create: Callable[..., Algorithm], replica: Replica, lr: float | None
    ) -> None:
        self._create = create
        self._replica = replica
        self._factors: tuple[Any, list[Any]] = None, []
        self._decay: Any = None
        self.latest = lr
        self.lr = self.read_lr() if lr is None else lr

    def read_lr(self) -> float:
        """Return the optimizer's learning rate, or raise if its groups differ in it."""
        rates = sorted({read_lr(group) for group in self._replica.groups if "lr" in group})
        if len(rates) > 1:
            raise UnsupportedOperation(
                f"the optimizer's groups have the learning rates {rates[0]:g} and {rates[-1]:g}, "
                "but the algorithm takes a single lr from them; give all groups the same, or give "
                "the algorithm its own lr and scale its layers with grad.layers"
            )
        return rates[0] if rates else 1.0  # a script may create its optimizer later

    def begin_step(self) -> Algorithm:
        """Return the algorithm with the latest learning rate."""
        self.lr = self.lr if self.latest is None else self.latest
        self._decay = None
        return self._create(lr=self.lr or _SCHEDULED_ZERO)  # a warm-up may start at 0

    def add_decay(self, gradient: Any, x: Any) -> Any:
        """Return the gradient at x with its L2 term, and note the decoupled decay at x."""
        coupled, decoupled = self._find_factors()
        if decoupled is not None:
            self._decay = decoupled * x if self._decay is None else self._decay + decoupled * x
        return gradient if coupled is None else gradient + coupled * x

    def end_step(self, x: Any) -> Any:
        """Return an iterate after the decoupled decay of its step (Loshchilov & Hutter, 2019)."""
        return x if self._decay is None else x - self.lr * self._decay

    def _find_factors(self) -> list[Any]:
        """Return the two kinds of weight decay: ``None``, a number, or one for each element."""
        r = self._replica
        decays = _list_decays(r)
        if any(decoupled for _, decoupled in decays) and self._decays_in_gradient:
            decays = [(sum(pair), 0.0) for pair in decays]
        key = decays, r.array_device is None
        if key != self._factors[0]:
            self._factors = key, [*map(self._spread, zip(*decays, strict=True))]
        return self._factors[1]

    @cached_property
    def _decays_in_gradient(self) -> bool:
        return decays_in_gradient(self._create, self._replica)

    def _spread(self, by_parameter: tuple[float, ...]) -> Any:
        if len({*by_parameter}) == 1:
            return by_parameter[0] or None
        factors = _flat.widen(self._replica.x).copy()
        for view, value in zip(factors.views, by_parameter, strict=True):
            view.fill_(value)
        return _point(self._replica, factors)


def run_at_rest(name: str, advance: Callable[[], State], before: State | None) -> State:
    """Return the state after a step at a learning rate of 0, or ``before`` if it divides by that.

    Args:
        name: Name of the algorithm.
        advance: Runs the step, or ``init``.
        before: The state before the step; ``None`` for ``init``.

    Raises:
        UnsupportedOperation: ``init`` divides by 0, or the step has written the result in place.
    """
    known = _count_nonfinite(before)
    divisions: list[str] = []
    # Built-in algorithms raise an ArgumentError instead of dividing. Any other recurs later.
    failures = (ZeroDivisionError,) if before is None else (ZeroDivisionError, ArgumentError)
    with (
        suppress(*failures),
        np.errstate(divide="call", invalid="call", call=lambda kind, _: divisions.append(kind)),
    ):
        after = advance()
        # An initial state may hold an infinity on purpose, such as the best value so far.
        if _count_nonfinite(after) <= known or (before is None and not divisions):
            return after
    if before is None or _count_nonfinite(before) > known:
        raise UnsupportedOperation(
            f"{name} divides by a learning rate of 0, in init or in place, so the step cannot be "
            "discarded; start the warm-up above 0, or handle lr == 0 in the class"
        )
    return before


def _count_nonfinite(value: Any) -> int:
    """Return the number of infinities and NaNs in a state."""
    if isinstance(value, Buckets):
        value = [flat for flat in value.flats if not flat.is_meta]
    if isinstance(value, (Mapping, list, tuple)):
        return sum(map(_count_nonfinite, value.values() if isinstance(value, Mapping) else value))
    if isinstance(value, torch.Tensor):
        return int((~value.isfinite()).sum())
    is_real = isinstance(value, (np.ndarray, np.generic)) and value.dtype.kind in "fc"
    is_numeric = is_real or isinstance(value, float) or is_device_array(value)
    return int((~np.isfinite(value)).sum()) if is_numeric else 0


def _list_decays(r: Replica) -> list[tuple[float, float]]:
    """Return :func:`_split_decay` of each trained parameter."""
    # The replica's optimizer may wrap that of FSDP's shards, or stand for several of a script.
    inner = vars(r.optimizer).get("inner", r.optimizer)
    optimizers = getattr(inner, "optimizers", [inner])
    owners = {
        parameter: optimizer
        for optimizer in optimizers
        for group in optimizer.param_groups
        for parameter in group["params"]
    }
    decays: dict[Any, tuple[float, float]] = {}
    for seen, group in zip(r.optimizer.param_groups, inner.param_groups, strict=True):
        if group["params"]:
            owner = owners.get(group["params"][0], inner)
            decays |= dict.fromkeys(seen["params"], _split_decay(owner, group))
    return [decays[parameter] for parameter in r.trained]


def _split_decay(optimizer: torch.optim.Optimizer, group: dict[str, Any]) -> tuple[float, float]:
    """Return a group's weight decay in the gradient, and its decoupled one."""
    kind = type(optimizer)
    if not (decay := float(group.get("weight_decay") or 0.0)):
        return 0.0, 0.0
    bases = {base.__name__ for base in kind.__mro__ if base.__module__.startswith("torch.optim.")}
    if not bases & (_DECOUPLED | _IN_GRADIENT):
        raise UnsupportedOperation(
            f"{kind.__name__} has weight_decay={decay:g}, but dectool does not know how it applies "
            "that; the algorithm takes its steps, so use torch.optim.SGD for a decay in the "
            "gradient, or torch.optim.AdamW for a decoupled one"
        )
    is_decoupled = group.get("decoupled_weight_decay", bool(bases & _DECOUPLED))
    return (0.0, decay) if is_decoupled else (decay, 0.0)
