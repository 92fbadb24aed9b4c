"""Gradients of many copies of a PyTorch model at once, each with its own parameters and samples.

Gradients come from ``vmap(grad(functional_call))``, which has milliseconds of Python overhead per
call. The first call with given argument shapes therefore traces the tensor operations, and later
calls replay the trace.

The last bits of a small matrix product depend on the memory alignment (modulo 16 bytes) of the
result and the left factor. The alignment is the same for one copy as for many if the numbers of
samples and weights are multiples of four.
"""

from __future__ import annotations

import copy
import itertools
import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, final

import numpy as np
import torch
from numpy.typing import NDArray
from torch.func import functional_call, grad, vmap

from dectool._device_arrays._placement import is_device_array
from dectool.errors import ArgumentError
from dectool.problems._arrays import FloatArray, IndexArray
from dectool.problems.torch._record import trace

Loss = Callable[[Any, Any], Any]

_REUSED = (32 << 20) - (8 << 10)
"""Largest freed block that glibc's malloc keeps for reuse [byte]. Faulting in the pages of a new
block takes as long as computing the gradients that fill it."""
_SMALL = 1 << 26
"""Work (parameters times samples) below which one thread is used. More threads would spend longer
synchronizing than computing, and for a single copy they would change the last bits."""
_SAMPLES = 4096
"""Maximum number of samples in one forward pass of a single model."""

_KEEP = "remove that operation, or pass model.eval()"
_MEANINGS = {
    "random operation": f"the model uses randomness in its forward pass, as dropout does; {_KEEP}",
    "mutate a captured Tensor": f"the model changes one of its buffers in a forward pass; {_KEEP}",
    "data-dependent control flow": (
        "data-dependent control flow is not supported, because the model is vectorized across "
        "ranks; use torch.where"
    ),
}
"""Explanations of PyTorch errors for users of `Network`, keyed by a substring of the message."""


@final
class Copies:
    """A model as a function of the flat vector of its trainable parameters.

    Args:
        model: The model; its parameters are floating-point numbers of one dtype, on the CPU.
        loss: Mean loss over a batch, a function of outputs and targets.

    Attributes:
        dtype: The dtype of the parameters.
        start: The model's own parameters, (dim,).
    """

    def __init__(self, model: torch.nn.Module, loss: Loss) -> None:
        self._model = model
        self._loss = loss
        trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
        self._shapes = {name: tuple(p.shape) for name, p in trained.items()}
        sizes = [p.numel() for p in trained.values()]
        self._places = list(itertools.pairwise(itertools.accumulate(sizes, initial=0)))
        self.start = torch.cat([p.detach().reshape(-1) for p in trained.values()]).numpy()
        self.dtype = self.start.dtype
        self._recorded: dict[Any, Any] = {}
        # glibc's malloc reuses blocks only up to the largest size freed so far (its dynamic mmap
        # threshold), so allocate and free one large block.
        np.empty(_REUSED, np.uint8)

    def __getstate__(self) -> dict[str, Any]:
        """Return the state without the traced graphs; each process traces its own."""
        return {**self.__dict__, "_recorded": {}}

    def on_device_of(self, X: Any) -> Copies:
        """Return this function for points like X, with buffers and frozen weights on its device."""
        if not is_device_array(X):
            return self

        def move() -> Copies:
            moved = copy.copy(self)
            moved._model = copy.deepcopy(self._model).to(X.device)
            if isinstance(self._loss, torch.nn.Module):  # it may have class weights
                moved._loss = copy.deepcopy(self._loss).to(X.device)
            return moved

        copies: Copies = X.owner.cached(self, "model", move)
        return copies

    def gradients(
        self,
        X: FloatArray,
        inputs: torch.Tensor,
        targets: torch.Tensor,
        chosen: IndexArray,
        weights: FloatArray | None = None,
    ) -> NDArray[Any]:
        """Return the gradient of each copy's loss on its own samples.

        Args:
            X: Parameters of k copies, (k, dim).
            inputs: Inputs of all samples.
            targets: Their targets.
            chosen: Samples of each copy, (k, b).
            weights: Weight of each sample's loss, (k, b); default: 1 / b.

        Returns:
            A new array (k, dim) in the dtype of the model.
        """
        k, dim = X.shape
        result = np.empty((k, dim), self.dtype, like=X)
        together = -(-k // -(-result.nbytes // _REUSED))
        for first in range(0, k, together):
            rows = slice(first, first + together)
            samples = gather_samples((inputs, targets), chosen[rows], X)
            if weights is not None:
                samples.append(_to_tensor(weights[rows].astype(self.dtype), X))
            into = self._unflatten(_to_tensor(result[rows], X)).values()
            with _limit_threads(chosen[rows].size * dim):
                self._write(tuple(into), *self._parts(X[rows]), *samples)
        return result

    def evaluate(
        self,
        x: FloatArray,
        inputs: torch.Tensor,
        targets: torch.Tensor,
        weights: FloatArray | None = None,
    ) -> tuple[float, float]:
        """Return the loss of one model, and its accuracy (NaN if it is not a classifier).

        Args:
            x: Parameters, (dim,).
            inputs: Inputs of m samples.
            targets: Their targets.
            weights: Weight of each sample's loss, (m,); default: 1 / m.
        """
        m = len(inputs)
        factors = _to_tensor(np.full(m, 1.0 / m) if weights is None else weights, x)
        parameters = self._unflatten(self._tensor(x))
        total, right = 0.0, 0.0
        with torch.no_grad(), _limit_threads(min(m, _SAMPLES) * x.size):
            for first in range(0, m, _SAMPLES):
                some, aims, shares = (
                    part[first : first + _SAMPLES] for part in (inputs, targets, factors)
                )
                outputs = functional_call(self._model, parameters, (some,))
                total += float(self._per_sample_losses(outputs, aims).double() @ shares)
                right += _count_correct(outputs, aims)
        return total, right / m

    def outputs(self, inputs: torch.Tensor) -> torch.Tensor:
        """Return the outputs of the model with its original parameters.

        Raises:
            ArgumentError: The model does not accept these inputs.
        """
        with torch.no_grad(), self._translate_errors(inputs):
            found: torch.Tensor = self._model(inputs)
        return found

    def check(self, inputs: torch.Tensor, targets: torch.Tensor) -> None:
        """Check on a few samples that the loss is their mean, and a function of the parameters.

        Raises:
            ArgumentError: The check fails; the message gives the reason and the fix.
        """
        buffers = dict(self._model.named_buffers())
        with self._translate_errors(inputs):
            self._compute_gradients(*self._parts(self.start[None]), inputs[None], targets[None])
            with torch.no_grad():
                outputs = self._model(inputs)
                whole, mean = (
                    self._loss(outputs, targets),
                    self._per_sample_losses(outputs, targets).mean(),
                )
        for name, buffer in self._model.named_buffers():
            if buffer is not buffers.get(name):
                raise ArgumentError(f"model: {name!r} changes at each call; {_KEEP}")
        if not torch.allclose(whole, mean, rtol=1e-3, equal_nan=True):
            raise ArgumentError(
                f"loss of {len(inputs)} samples is {float(whole):.6g}, but the mean of their "
                f"losses is {float(mean):.6g}; use a loss that is the mean over the samples"
            )

    @contextmanager
    def _translate_errors(self, inputs: torch.Tensor) -> Iterator[None]:
        """Re-raise exceptions from the model as ``ArgumentError``, with an explanation."""
        try:
            yield
        except Exception as error:
            reason = str(error).strip().partition("\n")[0]
            for word, meaning in _MEANINGS.items():
                reason = meaning if word in reason else reason
            raise ArgumentError(
                f"{type(self._model).__name__} on inputs of shape {tuple(inputs.shape[1:])} cannot "
                f"be trained here: {reason}"
            ) from error

    def model(self, x: FloatArray) -> torch.nn.Module:
        """Return a new model with the parameters x."""
        made = copy.deepcopy(self._model)
        values = self._unflatten(self._tensor(x))
        with torch.no_grad():
            for name, parameter in made.named_parameters():
                if name in values:
                    parameter.copy_(values[name])
        return made

    def _write(self, into: tuple[torch.Tensor, ...], *given: torch.Tensor) -> None:
        """Write the gradients of all copies, one tensor for each parameter of the model."""
        key = (torch.get_num_threads() == 1, *((part.shape, part.dtype) for part in given))
        if key not in self._recorded:
            try:
                self._recorded[key] = trace(self._compute_gradients, given)
            except Exception:  # fall back to eager execution if tracing fails
                self._recorded[key] = None
        repeated = self._recorded[key]
        if repeated is not None:
            with torch.no_grad():
                repeated(*into, *given)
            return
        for place, part in zip(into, self._compute_gradients(*given), strict=True):
            place.copy_(part)

    def _compute_gradients(self, *given: torch.Tensor) -> tuple[torch.Tensor, ...]:
        """Compute the gradients of all copies; ``given`` is the parameters, then the samples."""
        parameters, samples = given[: len(self._shapes)], given[len(self._shapes) :]
        loss = self._mean_loss if len(samples) == 2 else self._weighted_loss
        named = dict(zip(self._shapes, parameters, strict=True))
        return tuple(vmap(grad(loss))(named, *samples).values())

    def _mean_loss(self, parameters: Any, inputs: torch.Tensor, targets: torch.Tensor) -> Any:
        return self._loss(functional_call(self._model, parameters, (inputs,)), targets)

    def _weighted_loss(
        self, parameters: Any, inputs: torch.Tensor, targets: torch.Tensor, weights: torch.Tensor
    ) -> Any:
        outputs = functional_call(self._model, parameters, (inputs,))
        return (self._per_sample_losses(outputs, targets) * weights).sum()

    def _per_sample_losses(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """Return the loss of each sample."""

        def one(output: torch.Tensor, target: torch.Tensor) -> Any:
            return self._loss(output[None], target[None])

        each: torch.Tensor = vmap(one)(outputs, targets)
        return each

    def _unflatten(self, X: torch.Tensor) -> dict[str, torch.Tensor]:
        """Return the parameters of one or more copies by name, as views."""
        lead = X.shape[:-1]
        return {
            name: X[..., start:stop].view(*lead, *shape)
            for (name, shape), (start, stop) in zip(self._shapes.items(), self._places, strict=True)
        }

    def _parts(self, X: FloatArray) -> Iterable[torch.Tensor]:
        """Return the parameters of all copies, one tensor per model parameter."""
        return self._unflatten(self._tensor(X)).values()

    def _tensor(self, X: FloatArray) -> torch.Tensor:
        if is_device_array(X):
            return _to_tensor(X.astype(self.dtype, copy=False), X).contiguous()
        # torch.from_numpy warns about read-only arrays.
        return torch.from_numpy(np.require(X, self.dtype, ["C", "W"]))


@contextmanager
def _limit_threads(work: int) -> Iterator[None]:
    """Use a single thread if the work (parameters times samples) is small."""
    usual = torch.get_num_threads()
    if work >= _SMALL or usual == 1:
        yield
        return
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(usual)


def _count_correct(outputs: torch.Tensor, targets: torch.Tensor) -> float:
    """Count the correctly classified samples; NaN if the targets are not class labels.

    Axis 1 of the outputs indexes the classes. A sample with several labels contributes the fraction
    that is correct.
    """
    if targets.is_floating_point() or outputs.dim() != targets.dim() + 1:
        return math.nan
    right = outputs.argmax(dim=1) == targets
    return float(right.double().mean()) * len(targets)


def gather_samples(parts: Iterable[torch.Tensor], chosen: IndexArray, like: Any) -> list[Any]:
    """Return the chosen rows of tensors that are on the device of ``like``."""
    index = _to_tensor(chosen.reshape(-1), like)
    return [part.index_select(0, index).view(*chosen.shape, *part.shape[1:]) for part in parts]


def _to_tensor(array: Any, like: Any) -> torch.Tensor:
    """Return an array as a tensor on the device of ``like``, without a copy if it is there."""
    return like.owner.upload(array).read() if is_device_array(like) else torch.from_numpy(array)
