"""Detects parameters that are updated outside of any optimizer that trains them.

Invariant: a step is reported as missed only on repeated or corroborated evidence, since a false
report would make this rank take a step that the others do not.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import final

import greenlet
import torch

from dectool.errors import UnsupportedOperation
from dectool.optim._engine._weight_loads import fingerprint
from dectool.optim._strategy import Strategy

_FIRST_PASSES = 10
"""Backward passes that are watched when optimizers train only a part of the module."""


@final
class UpdateWatch:
    """Notices master weights and hand-written updates, whose steps no hook reports.

    It compares a sample of the parameters after a backward pass and before the next forward pass.
    A single change may be a load, or the ascent of sharpness-aware minimization (SAM).

    Attributes:
        has_overflowed: Whether the last recorded gradients were not finite, where that matters.
    """

    def __init__(self, strategy: Strategy) -> None:
        """Watch for weight updates that a script makes without an optimizer of those weights."""
        self._strategy = strategy
        self._watched: list[torch.nn.Parameter] = []  # with a gradient, but no known optimizer
        self._fingerprint: str | None = None  # their hash after the last backward pass
        self._passes = 0  # backward passes recorded
        self._changes = 0  # how often the weights have changed after one
        self._rank_greenlet: object = None  # tells simulated ranks apart
        # Class name of an optimizer that seems to train master copies of the weights.
        self._master_optimizer: str | None = None
        self.has_overflowed = False  # whether the recorded gradients were not finite

    @property
    def is_new(self) -> bool:
        """Whether training has only just begun."""
        return self._passes < _FIRST_PASSES

    @property
    def is_watching(self) -> bool:
        """Whether the last backward pass left gradients that no known optimizer uses."""
        return bool(self._watched)

    @property
    def _is_certain(self) -> bool:
        """Whether enough changes were seen: one with master weights, and otherwise two."""
        return self._changes >= (1 if self._master_optimizer else 2)

    def record(self, parameters: Sequence[torch.nn.Parameter], *, stateful: bool) -> None:
        """After a backward pass, hash the parameters that have a gradient but no known optimizer.

        :meth:`has_missed_step` later tells from the hash whether the script has updated them
        itself. If the strategy is ``stateful``, this also checks for an overflow, which must not
        enter its state.
        """
        self._passes += 1
        self._rank_greenlet = greenlet.getcurrent()
        self._watched = [p for p in parameters if p.grad is not None and not p.is_meta]
        # Once such updates are established, every pass counts as one, and needs no hash.
        self._fingerprint = None if self._is_certain else fingerprint(self._watched)
        if stateful and self._strategy.only_averages_gradients:
            gradients = (p.grad for p in self._watched if p.grad is not None)
            self.has_overflowed = not all(gradient.isfinite().all() for gradient in gradients)

    def forget(self, parameters: Collection[torch.Tensor]) -> None:
        """Stop watching parameters for which an optimizer has turned up."""
        rest = [p for p in self._watched if p not in parameters]
        if len(rest) < len(self._watched):
            self._watched = rest
            self._changes = 0
            self._fingerprint = fingerprint(rest)

    def check_for_master_weights(
        self, optimizer: torch.optim.Optimizer, foreign: Sequence[torch.Tensor]
    ) -> None:
        """Remember an optimizer that seems to train master copies of the watched parameters.

        ``foreign`` are its parameters outside the module. A copy has the shape of a watched
        parameter, and the same nonzero values after a cast.
        """
        # Simulated ranks share a process, so the optimizer may be another rank's.
        if self._rank_greenlet is not greenlet.getcurrent() or self._master_optimizer:
            return
        pairs = ((a, b) for a in foreign for b in self._watched if a.shape == b.shape)
        # With gradient averaging, training continues after a match, so all ranks must decide alike.
        # They go by shapes only, since values may differ.
        by_shape = self._strategy.only_averages_gradients
        with torch.no_grad():
            if any(by_shape or (b.any() and torch.equal(a.to(b), b)) for a, b in pairs):
                self._master_optimizer = type(optimizer).__name__

    def has_missed_step(self) -> bool:
        """Return whether the script has taken a step by itself since the last backward pass.

        A single change of the weights may be a load, so it takes two, or one with master weights.
        Each call consumes what :meth:`record` has noted.

        Raises:
            UnsupportedOperation: It has, and the strategy acts on parameters.
        """
        watched = self._watched
        self._watched = []
        changed = bool(watched) and (self._is_certain or self._fingerprint != fingerprint(watched))
        self._changes += changed
        # Gradient averaging needs no optimizer, so the caller can make up for the step.
        if not changed or self._strategy.only_averages_gradients:
            return changed and self._is_certain
        if self._is_certain:
            how = (
                f"from the copies that {self._master_optimizer} trains (master weights)"
                if self._master_optimizer
                else "by hand or from copies"
            )
            raise UnsupportedOperation(
                f"{self._strategy.name} communicates in the step of an optimizer that has the "
                f"module's parameters, but the script updates them {how}; pass "
                "model.parameters() to the optimizer and use torch.autocast, or use AllReduce or "
                "PowerSGD, which need no optimizer"
            )
        return False
