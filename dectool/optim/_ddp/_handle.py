"""The items of ``DistributedDataParallel.optimizers``.

Invariant: a handle holds neither the optimizer's state nor the strategy's. It forwards to the plain
optimizer, whose hooks run the strategy, so stepping either has the same effect.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any, final

import torch

from dectool.errors import ArgumentError
from dectool.optim._ddp._engine import DDPEngine
from dectool.optim._engine._step import FoundInf, StrategyStepper
from dectool.optim._optimizer import DistributedOptimizer


@final
class OptimizerHandle(DistributedOptimizer):
    """A script's plain optimizer as a ``DistributedOptimizer``; it does not keep that alive.

    Args:
        optimizer: The optimizer, or ``None`` for an engine that has none yet.
        engine: The engine of its parameters.

    Attributes:
        parameters: All parameters of the optimizer when the engine was assigned.
        members: Those of them that the engine communicates.
        selected: The parameters of the engine at that time.
        forwards: Number of the wrapper's forward passes before the optimizer's last step.
        passes: The same for backward passes.
    """

    # The base class's flag would make GradScaler call step() after an overflow.
    _step_supports_amp_scaling = False

    def __init__(self, optimizer: torch.optim.Optimizer | None, engine: DDPEngine) -> None:
        """Present a plain optimizer, held weakly, as a ``DistributedOptimizer`` over ``engine``."""
        # The base constructor is not called: it would start a second instance of the strategy.
        self._optimizer = (lambda: None) if optimizer is None else weakref.ref(optimizer)
        self.assign(engine, [], set())  # the module assigns the parameters afterwards
        self.forwards = 0  # the wrapper's forward passes before this optimizer's last step
        self.passes = 0  # the same for backward passes
        shards = self._tensors.shards
        # Saves and loads involve all ranks, whereas under FSDP the replica has those of one shard.
        self._comm = self._replica.comm if shards is None else shards.workers.world
        self._model = self._tensors.module

    def __setattr__(self, name: str, value: object) -> None:
        # The base class would write these to an optimizer that has attributes of the same name.
        if name in ("engine", "parameters", "members", "selected", "forwards", "passes"):
            vars(self)[name] = value
        else:
            super().__setattr__(name, value)

    def assign(
        self, engine: DDPEngine, parameters: list[torch.nn.Parameter], members: set[torch.Tensor]
    ) -> None:
        """Bind the optimizer to an engine, and record the parameters that both have now.

        ``parameters`` are all of the optimizer's, and ``members`` those that the engine
        communicates. The module compares the records later, to notice when the optimizer or the
        engine has changed.
        """
        self.engine = engine
        self.parameters = parameters
        self.members = members
        self.selected = engine.local.parameters

    @property
    def _inner(self) -> torch.optim.Optimizer:  # type: ignore[override]
        return self._optimizer() or self.engine.local

    @property
    def _stepper(self) -> StrategyStepper:  # type: ignore[override]
        return self.engine.stepper

    @property
    def _live_optimizer(self) -> torch.optim.Optimizer:
        """The script's optimizer; raises if it has been collected or does not exist yet."""
        if (optimizer := self._optimizer()) is None:
            raise ArgumentError(
                "this item of model.optimizers has no optimizer, which was deleted or is not "
                "created yet; keep a reference to the optimizer, and read model.optimizers again"
            )
        return optimizer

    def state_dict(self) -> dict[str, Any]:
        """Call the optimizer's method, to which a hook adds the strategy's state."""
        return self._live_optimizer.state_dict()

    def _unscale(self, scaler: torch.amp.GradScaler, unscale: Callable[[], FoundInf]) -> FoundInf:
        return unscale()  # the hooks of the plain optimizer take the vote

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Call the optimizer's method, which loads the strategy's state too."""
        self._live_optimizer.load_state_dict(state_dict)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Call the optimizer's method."""
        self._live_optimizer.add_param_group(param_group)

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Call the optimizer's method."""
        self._live_optimizer.zero_grad(set_to_none)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Call the optimizer's method, around which the strategy acts."""
        return (
            self._live_optimizer.step() if closure is None else self._live_optimizer.step(closure)
        )
