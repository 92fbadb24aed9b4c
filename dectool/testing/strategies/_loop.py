"""The model, data and training loop that the checks drive."""

from __future__ import annotations

import contextlib
import functools
import io
from collections.abc import Callable, Sequence
from typing import Any, final

import numpy as np
import torch
from torch import Tensor, nn

BATCH = 8


@final
class MLP(nn.Module):
    """Two layers of odd sizes, and a parameter that never gets a gradient."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        rng = np.random.default_rng(seed)
        self.hidden, self.bias, self.head, self.unused = (
            nn.Parameter(torch.tensor(rng.normal(0.0, 0.4, shape)))
            for shape in ((5, 7), (7,), (7, 3), (3,))
        )

    def forward(self, x: Tensor) -> Tensor:
        """Return the loss for inputs of shape (batch, 5)."""
        x = x.to(self.head.dtype)
        return nn.functional.mse_loss(self.bias.addmm(x, self.hidden).tanh() @ self.head, x[:, :3])


@functools.lru_cache(maxsize=1024)
def batch(rank: int, k: int, size: int = BATCH) -> Tensor:
    """Return the inputs of a rank in step k."""
    return torch.tensor(np.random.default_rng([rank, k]).normal(size=(size, 5)))


def serialize(value: Any) -> bytes:
    """Return what ``torch.save`` writes."""
    torch.save(value, file := io.BytesIO())
    return file.getvalue()


def deserialize(content: bytes) -> Any:
    """Read the result of :func:`serialize` without executing code."""
    return torch.load(io.BytesIO(content), weights_only=True)


@final
class TrainingLoop:
    """One rank's training loop, or that of a single process that trains on the batches of all.

    Args:
        comm: The rank's communicator; ``None`` for the single process.
        ranks: The ranks whose batches this loop trains on.
        wrap: Returns the optimizer, given the model, its parameters and options of the wrapper.

    Attributes:
        k: Number of the next batch.
    """

    def __init__(self, comm: Any, ranks: Sequence[int], wrap: Callable[..., Any]) -> None:
        self.comm, self.ranks, self._wrap = comm, ranks, wrap
        self.model = MLP(0)
        self.optimizer: Any = None
        self.k = 0

    def sibling(self) -> TrainingLoop:
        """Return a new loop on the same rank."""
        return TrainingLoop(self.comm, self.ranks, self._wrap)

    def wrap(self, parameters: Sequence[Tensor] | None = None, **options: Any) -> TrainingLoop:
        """Create the optimizer, by default for all parameters."""
        self.optimizer = self._wrap(self.model, parameters or [*self.model.parameters()], **options)
        return self

    def loss(self, rows: slice = np.s_[:], factor: Callable[[int], float] | None = None) -> Any:
        """Return the loss on some rows of the next batch, times a factor for each rank."""
        losses = [self.model(batch(rank, self.k)[rows]) for rank in self.ranks]
        if factor is not None:
            losses = [factor(rank) * loss for rank, loss in zip(self.ranks, losses, strict=True)]
        return losses[0] if len(losses) == 1 else sum(losses) / len(losses)

    def train(self, steps: int) -> TrainingLoop:
        """Take plain steps."""
        for _ in range(steps):
            self.loss().backward()
            self.step()
        return self

    def accumulate(self) -> None:
        """Compute the gradient of the next batch in two halves."""
        with contextlib.nullcontext() if self.comm is None else self.optimizer.no_sync():
            (self.loss(np.s_[: BATCH // 2]) / 2).backward()
        (self.loss(np.s_[BATCH // 2 :]) / 2).backward()

    def clip(self, *, by_torch: bool = False) -> None:
        """Clip the gradient, by the wrapper's method or by PyTorch's function."""
        if by_torch or self.comm is None:
            nn.utils.clip_grad_norm_(self.model.parameters(), 0.3)
        else:
            self.optimizer.clip_grad_norm_(0.3)

    def step(self, scaler: Any = None) -> None:
        """Step, reset the gradients and move to the next batch."""
        if scaler is None:
            self.optimizer.step()
        else:
            scaler.step(self.optimizer)
            scaler.update()
        self.optimizer.zero_grad()
        self.k += 1

    def weights(self) -> np.ndarray[Any, Any]:
        """Return a copy of all parameters as one vector."""
        return torch.cat([p.detach().double().flatten() for p in self.model.parameters()]).numpy()

    @torch.no_grad()
    def test_loss(self) -> float:
        """Return the held-out loss of the mean model."""
        with self.optimizer.averaged():
            return float(self.model(batch(1 << 20, 0, 256)))
