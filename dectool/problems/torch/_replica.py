"""Ordinary forward and backward passes, for a model that ``vmap`` cannot evaluate.

A pass is a function of the parameters, the batch and a seed, so backends and checkpoints know
nothing of it. Running statistics do not affect training; they are computed for each evaluation.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from operator import methodcaller
from typing import Any, final

import torch

from dectool._utils._torch_compat import NormBase, copy_tensors
from dectool.problems._hessian_products import backward_twice
from dectool.problems.torch._evaluated_state import judged_model
from dectool.problems.torch._model import copy_trained, list_trained
from dectool.problems.torch._seeding import Seeder

Pass = tuple[int, Callable[[torch.nn.Module], Any]]
"""The size of a batch, and a function that applies a model to it."""
Typical = Callable[[int], Iterable[Pass]]
"""Returns the passes from which running statistics are computed, given their largest size.

``Copies`` also takes a model that has its statistics, and evaluates that as it is.
"""

TYPICAL = 256
"""Number of samples from which running statistics are computed."""
FEWEST_TYPICAL = 32
"""Number of samples below which they are too noisy."""

STATISTICS = ("running_mean", "running_var", "num_batches_tracked")
_CALIBRATION_BATCHES = (32, 8, 3)
"""Batch sizes for running statistics. With 2, a last batch could have a single sample."""


def keep_statistics(size: int) -> Iterable[Pass]:
    """Stand for the `Typical` of a model whose running statistics stay as they are."""
    return ()


def choose_statistics() -> Typical | None:
    """Return `keep_statistics` if the accuracy is now that of a model with its own."""
    evaluated = judged_model.get()
    return keep_statistics if evaluated is not None and evaluated.has_statistics else None


def uses_batch_statistics(layer: torch.nn.Module) -> bool:
    """Return whether a layer normalizes by the batch, or updates running statistics."""
    if not isinstance(layer, NormBase):
        return False
    if not layer.track_running_stats:
        return "Instance" not in type(layer).__name__
    return layer.training


def split_inputs(inputs: torch.Tensor, size: int) -> Iterator[Pass]:
    """Yield the passes over copies of some inputs, in batches up to a size."""
    for batch in inputs.tensor_split(-(-len(inputs) // size)):
        yield len(batch), methodcaller("__call__", batch.clone())


@final
class Replica:
    """A working copy of a model, which gets the parameters of one rank at a time.

    Args:
        model: The model, with each layer in the mode in which it is trained.
        loss: Its loss, which may hold generators too.
        shares_buffers: Whether the copy shares the buffers that no pass changes.

    Attributes:
        model: The copy, which shares the frozen weights.
        seeder: Seeds all that the copy and the loss draw from.
        norms: Its layers whose running statistics have to be computed.
    """

    def __init__(self, model: torch.nn.Module, loss: Any, *, shares_buffers: bool = True) -> None:
        self._device = next(model.parameters()).device
        self.model = copy_trained(model, self._device, shares_buffers=shares_buffers)
        self._trained = list_trained(self.model)
        self.seeder = Seeder((self.model, loss))
        layers: list[Any] = [*self.model.modules()]
        self.norms = [
            layer for layer in layers if uses_batch_statistics(layer) and layer.track_running_stats
        ]
        for layer in layers:
            # cuDNN has a backward pass only in training mode, which is the same without dropout.
            if isinstance(layer, torch.nn.RNNBase) and not layer.training:
                layer.training = True
                layer.dropout = 0.0

    def seed(self, seed: int) -> AbstractContextManager[None]:
        """Return a context in which all that the model and the loss draw from is seeded."""
        return self.seeder.seed(seed, self._device)

    @contextmanager
    def train(self, parameters: Iterable[torch.Tensor], seed: int) -> Iterator[torch.nn.Module]:
        """Yield the model with some parameters, and with seeded generators."""
        self._load(parameters)
        with self.seed(seed):
            yield self.model

    def _load(self, parameters: Iterable[torch.Tensor]) -> None:
        with torch.no_grad():
            copy_tensors(self._trained, parameters)

    def write_gradient(
        self,
        parameters: Iterable[torch.Tensor],
        compute_loss: Callable[[torch.nn.Module], torch.Tensor],
        into: Iterable[torch.Tensor],
        direction: Iterable[torch.Tensor] = (),
    ) -> None:
        """Write the gradient of a function of the model, one tensor for each parameter.

        With a ``direction``, write the Hessian times that. The caller seeds the generators.
        """
        model = self.model
        self._load(parameters)
        for parameter in self._trained:
            parameter.grad = None
        with torch.enable_grad():
            if direction:
                backward_twice(lambda: compute_loss(model), self._trained, direction)
            else:  # unlike autograd.grad, backward also supports reentrant activation checkpointing
                torch.autograd.backward(compute_loss(model))
        gradients = [
            torch.zeros_like(parameter) if parameter.grad is None else parameter.grad.to_dense()
            for parameter in self._trained
        ]
        copy_tensors(into, gradients)

    @contextmanager
    def evaluate(
        self, parameters: Iterable[torch.Tensor], typical: Typical
    ) -> Iterator[torch.nn.Module]:
        """Yield the model in evaluation mode, with the running statistics of typical inputs."""
        modes = [(layer, layer.training) for layer in self.model.modules()]
        try:
            with self.train(parameters, 0) as model, torch.no_grad():
                for layer, _ in modes:  # a layer's own eval() may change its weights
                    layer.training = False
                if self.norms and typical is not keep_statistics:
                    self._calibrate(typical)
                yield model
        finally:
            for layer, mode in modes:
                layer.training = mode

    def _calibrate(self, typical: Typical) -> None:
        """Compute the running statistics, in smaller batches only if a GPU has no room."""
        for size in _CALIBRATION_BATCHES[:-1]:
            with suppress(torch.OutOfMemoryError):
                return self._average_statistics(typical(size))
        return self._average_statistics(typical(_CALIBRATION_BATCHES[-1]))

    def _average_statistics(self, passes: Iterable[Pass]) -> None:
        """Set the running statistics to their mean over batches, as ``update_bn`` does."""
        momenta = [layer.momentum for layer in self.norms]
        for layer in self.norms:
            layer.reset_running_stats()
        seen = 0
        try:
            for count, apply in passes:
                seen += count
                for layer in self.norms:
                    layer.training = True
                    layer.momentum = count / seen
                apply(self.model)
        finally:
            for layer, momentum in zip(self.norms, momenta, strict=True):
                layer.training = False
                layer.momentum = momentum

    def list_other_buffers(self) -> dict[str, torch.Tensor]:
        """Return copies of the buffers that are no running statistics, by name."""
        statistics = {id(getattr(layer, name)) for layer in self.norms for name in STATISTICS}
        buffers = self.model.named_buffers()
        return {name: buffer.clone() for name, buffer in buffers if id(buffer) not in statistics}
