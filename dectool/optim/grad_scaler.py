"""Loss scaling on which all ranks agree."""

from __future__ import annotations

from typing import Any, final

import torch

from dectool._training._torch_compat import overflow_flags
from dectool.communicator import Communicator
from dectool.optim._optimizer import DistributedOptimizer


@final
class GradScaler(torch.amp.GradScaler):
    """A ``GradScaler`` for mixed precision with which all ranks skip a step together.

    :class:`torch.amp.GradScaler` works too, and does the same for strategies that average
    gradients. With the others it lets a rank that overflowed step without a gradient, which needs
    no extra message, whereas this class costs one small all-reduce per step.

    Args:
        comm: The rank's communicator.
        device: Device of the model.
        **options: Arguments of :class:`torch.amp.GradScaler`, such as ``init_scale``.

    Example:
        >>> import torch, dectool
        >>> from dectool import optim
        >>> def train(comm):
        ...     x = torch.nn.Parameter(torch.zeros(1))
        ...     sgd = torch.optim.SGD([x], lr=1.0)
        ...     optimizer = optim.DistributedOptimizer(sgd, comm, optim.AllReduce())
        ...     scaler = optim.GradScaler(comm, init_scale=8.0)
        ...     loss = x.sum() * (float("inf") if comm.rank == 1 else 1.0)
        ...     scaler.scale(loss).backward()
        ...     scaler.step(optimizer)
        ...     scaler.update()
        ...     return x.item(), scaler.get_scale()
        >>> dectool.run(train, n=2).values
        [(0.0, 4.0), (0.0, 4.0)]
    """

    def __init__(self, comm: Communicator, device: str = "cpu", **options: Any) -> None:
        super().__init__(device, **options)
        self._comm = comm

    def unscale_(self, optimizer: torch.optim.Optimizer) -> None:
        """Divide the gradients by the scale, and agree on whether any has overflowed."""
        super().unscale_(optimizer)
        # A DistributedOptimizer takes this vote itself, so that idle ranks in join() can take part.
        if self.is_enabled() and not isinstance(optimizer, DistributedOptimizer):
            flags = overflow_flags(self, optimizer)
            anywhere = self._comm.allreduce(float(any(flags)), "max")
            for flag in flags:
                flag.fill_(float(anywhere))
