"""Adam with quantized momentum."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

import torch

from dectool import optim
from dectool.algorithms import State
from dectool.communicator import Communicator
from dectool.compat.bagua.torch_api.algorithms.base import Algorithm
from dectool.errors import ArgumentError


class QAdamOptimizer(torch.optim.Adam):
    """The options of :class:`QAdamAlgorithm`; without it, this is Adam."""

    def __init__(
        self,
        params: Any,
        lr: float = 1e-3,
        warmup_steps: int = 100,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        weight_decay: float = 0.0,
    ) -> None:
        if warmup_steps <= 0:
            raise ArgumentError(f"warmup_steps={warmup_steps} must be positive")
        super().__init__(params, lr, betas, eps, weight_decay)
        self.warmup_steps = warmup_steps


@dataclass(frozen=True)
class _Coupled(optim.Strategy):
    """QAdam with Adam's weight decay, which is part of the gradient, in place of AdamW's."""

    inner: optim.QAdam

    kinds: ClassVar[Any] = optim.QAdam.kinds

    def check(self, optimizer: torch.optim.Optimizer) -> None:
        if not isinstance(optimizer, QAdamOptimizer):
            raise ArgumentError(
                f"QAdamAlgorithm cannot train with {type(optimizer).__name__}; pass only its "
                "QAdamOptimizer in optimizers="
            )

    def init(self, r: optim.Replica) -> State:
        return self.inner.init(r)

    def replica_group(self, r: optim.Replica) -> Communicator:
        return r.comm

    def step(self, r: optim.Replica, s: Any) -> State:
        for parameter, group in zip(r.trained, r.groups, strict=True):
            if parameter.grad is not None and group["weight_decay"]:
                parameter.grad = parameter.grad.add(parameter, alpha=group["weight_decay"])
        decays = [(group, group["weight_decay"]) for group in r.optimizer.param_groups]
        try:
            for group, _ in decays:
                group["weight_decay"] = 0.0
            return self.inner.step(r, s)
        finally:
            for group, decay in decays:
                group["weight_decay"] = decay


@dataclass(eq=False)
class QAdamAlgorithm(Algorithm):
    """:class:`dectool.optim.QAdam`; as in BAGUA, the last gradient of the warm-up is dropped."""

    q_adam_optimizer: QAdamOptimizer
    hierarchical: bool = True

    def strategy(self, comm: Communicator) -> optim.Strategy:
        """Return the strategy; between several nodes it is always hierarchical."""
        strategy = _Coupled(optim.QAdam(self.q_adam_optimizer.warmup_steps, drop_last=True))
        return optim.PerNode(strategy) if self.hierarchical and comm.num_nodes == 1 else strategy
