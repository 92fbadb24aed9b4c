"""Gradients of many copies of a PyTorch model at once, each with its own parameters and samples.

Gradients come from ``vmap(grad(functional_call))``, which has milliseconds of Python overhead per
call. The first call with given argument shapes therefore traces the tensor operations, and later
calls replay the trace. A model that ``vmap`` cannot evaluate gets an ordinary pass for each copy.

The last bits of a small matrix product depend on the memory alignment (modulo 16 bytes) of the
result and the left factor. The alignment is the same for one copy as for many if the numbers of
samples and weights are multiples of four.
"""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cached_property, partial
from typing import Any, cast, final

import numpy as np
import torch
from numpy.typing import NDArray
from torch.func import functional_call, grad, vmap

from dectool._device_arrays._placement import is_device_array
from dectool.errors import ArgumentError
from dectool.problems._arrays import FloatArray, IndexArray
from dectool.problems.torch._accuracy import count_correct
from dectool.problems.torch._reader import Samples
from dectool.problems.torch._record import trace
from dectool.problems.torch._replica import Replica, uses_batch_statistics
from dectool.problems.torch._seeding import Seeder

Loss = Callable[[Any, Any], Any]
Typical = Callable[[], torch.Tensor]
"""Returns the inputs from which running statistics are computed."""

_REUSED = (32 << 20) - (8 << 10)
"""Largest freed block that glibc's malloc keeps for reuse [byte]. Faulting in the pages of a new
block takes as long as computing the gradients that fill it."""
_SMALL = 1 << 26
"""Work (parameters times samples) below which one thread is used. More threads would spend longer
synchronizing than computing, and for a single copy they would change the last bits."""
_SAMPLES = 4096
"""Maximum number of samples in one forward pass of a single model."""
_PLAIN_SAMPLES = 128
"""The same for a model that needs ordinary passes, and on a device in a run without minibatches."""

_OF_A_PROCESS = ("_replica", "_is_vectorized")


@final
class Copies:
    """A model as a function of the flat vector of its trainable parameters.

    Args:
        model: The model; its parameters are floating-point numbers of one dtype, on the CPU.
        loss: Mean loss over a batch, a function of outputs and targets.

    Attributes:
        dtype: The dtype of the parameters.
        start: The model's own parameters, (dim,).
        is_plain: Whether each copy needs an ordinary pass, with a seed; see :meth:`choose_pass`.
    """

    is_plain = False
    _is_vectorized = True  # until vmap fails, on the device of this object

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
        state = {name: value for name, value in vars(self).items() if name not in _OF_A_PROCESS}
        return {**state, "_recorded": {}}

    @cached_property
    def _replica(self) -> Replica:
        return Replica(self._model, self._loss)

    def choose_pass(self, inputs: torch.Tensor, targets: torch.Tensor) -> None:
        """Use ordinary passes unless ``vmap`` evaluates a few samples without a random number."""
        if any(map(uses_batch_statistics, self._model.modules())):
            self.is_plain = True
            return
        trial = copy.copy(self)
        trial._model = copy.deepcopy(self._model)
        seeder = Seeder((trial._model, self._loss))
        try:
            _, has_drawn = seeder.watch(partial(trial._check_vectorized, inputs, targets))
        except Exception:  # a mistake raises again in an ordinary pass
            has_drawn = True
        if has_drawn:
            self.is_plain = True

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

    def write_gradient(self, x: FloatArray, batch: Samples, seed: int, into: FloatArray) -> None:
        """Write the gradient of one ordinary pass at x (dim,) to an array like it."""
        inputs, targets = batch
        places = self._unflatten(_to_tensor(into, x)).values()
        with _limit_threads(len(inputs) * x.size):
            self._replica.write_gradient(
                self._parts(x), seed, lambda model: self._loss(model(inputs), targets), places
            )

    def compute_loss(self, x: FloatArray, batch: Samples, seed: int) -> float:
        """Return the loss of the pass that :meth:`write_gradient` differentiates."""
        inputs, targets = batch
        training = self._replica.train(self._parts(x), seed)
        with training as model, torch.no_grad(), _limit_threads(len(inputs) * x.size):
            return float(self._loss(model(inputs), targets))

    def evaluate(
        self,
        x: Any,
        chunks: Iterable[Samples],
        count: int,
        typical: Typical,
        weights: FloatArray | None = None,
    ) -> tuple[float, float]:
        """Return the loss of one model, and its accuracy (NaN if it is not a classifier).

        Args:
            x: Parameters, (dim,).
            chunks: The samples, in one or more parts.
            count: Their number m.
            typical: Returns the inputs for running statistics.
            weights: Weight of each sample's loss, (m,); default: 1 / m.
        """
        factors = _to_tensor(np.full(count, 1.0 / count) if weights is None else weights, x)
        most = _PLAIN_SAMPLES if self.is_plain else _SAMPLES
        if is_device_array(x):  # without gradients, twice the samples of a step fit where it does
            most = min(_SAMPLES, 2 * (x.owner.batch_size or _PLAIN_SAMPLES))
        total: Any = 0.0
        right: Any = 0.0
        first = 0
        threads = _limit_threads(min(count, most) * x.size)
        with torch.no_grad(), threads, self._open_evaluation(x, typical) as forward:
            for chunk in chunks:
                for some, aims in zip(*(torch.split(a, most) for a in chunk), strict=True):
                    some, aims = some.to(factors.device), aims.to(factors.device)
                    outputs = forward(some)
                    shares = factors[first : first + len(some)]
                    total = total + self._per_sample_losses(outputs, aims).double() @ shares
                    right = right + count_correct(outputs, aims, self._per_sample_losses)
                    first += len(some)
        return float(total), float(right) / count

    def _open_evaluation(self, x: FloatArray, typical: Typical) -> AbstractContextManager[Any]:
        """Return a context that has the function from inputs to the outputs of the model x."""
        if self.is_plain:
            return self._replica.evaluate(self._parts(x), typical)
        parameters = self._unflatten(self._tensor(x))
        return nullcontext(lambda inputs: functional_call(self._model, parameters, (inputs,)))

    def outputs(self, inputs: torch.Tensor) -> torch.Tensor:
        """Return the outputs of the model with its original parameters.

        Raises:
            ArgumentError: The model does not accept these inputs.
        """
        with torch.no_grad(), self._translate_errors(inputs):
            if self.is_plain:
                with self._open_evaluation(self.start, lambda: inputs) as forward:
                    return cast(torch.Tensor, forward(inputs))
            return cast(torch.Tensor, self._model(inputs))

    def check(self, inputs: torch.Tensor, targets: torch.Tensor) -> None:
        """Check on a few samples that the loss is their mean, and that the model keeps no state.

        Raises:
            ArgumentError: The check fails; the message gives the reason and the fix.
        """
        check = self._check_plain if self.is_plain else self._check_vectorized
        with self._translate_errors(inputs):
            changed, whole, mean = check(inputs, targets)
        if changed:
            raise ArgumentError(
                f"model: {changed} changes at each call, but a rank has only the parameters; "
                "remove that operation, or call eval() on its layer"
            )
        if not torch.allclose(whole, mean, rtol=1e-3, equal_nan=True):
            raise ArgumentError(
                f"loss of {len(inputs)} samples is {float(whole):.6g}, but the mean of their "
                f"losses is {float(mean):.6g}; use a loss that is the mean over the samples"
            )

    def _check_vectorized(
        self, inputs: torch.Tensor, targets: torch.Tensor
    ) -> tuple[str, Any, Any]:
        """Return what changes in a pass, the loss of some samples, and the mean of their losses."""
        buffers = dict(self._model.named_buffers())
        self._compute_gradients(*self._parts(self.start[None]), inputs[None], targets[None])
        with torch.no_grad():
            outputs = self._model(inputs)
            whole, mean = self._loss(outputs, targets), self._per_sample_losses(outputs, targets)
        changed = (repr(k) for k, now in self._model.named_buffers() if now is not buffers.get(k))
        return next(changed, ""), whole, mean.mean()

    def _check_plain(self, inputs: torch.Tensor, targets: torch.Tensor) -> tuple[str, Any, Any]:
        """Return the same as :meth:`_check_vectorized`, from ordinary passes."""
        before = self._replica.list_other_buffers()
        # A buffer may rest until the weights move, as the power iteration of spectral_norm does.
        moved = self.start * np.linspace(0.99, 1.01, self.start.size, dtype=self.dtype)
        first, second = np.empty_like(moved), np.empty_like(moved)
        for gradient in (first, second):
            self.write_gradient(moved, (inputs, targets), 0, gradient)
        changed = [
            repr(name)
            for name, now in self._replica.list_other_buffers().items()
            if name not in before or not torch.equal(now, before[name])
        ]
        if not np.allclose(first, second, rtol=1e-4, equal_nan=True):
            changed.append("the gradient for the same samples and seed")
        with self._open_evaluation(self.start, lambda: inputs) as forward:
            outputs = forward(inputs)
            whole, mean = self._loss(outputs, targets), self._per_sample_losses(outputs, targets)
        return next(iter(changed), ""), whole, mean.mean()

    @contextmanager
    def _translate_errors(self, inputs: torch.Tensor) -> Iterator[None]:
        """Re-raise exceptions from the model as ``ArgumentError``, with an explanation."""
        try:
            yield
        except Exception as error:
            reason = str(error).strip().partition("\n")[0]
            raise ArgumentError(
                f"{type(self._model).__name__} on inputs of shape {tuple(inputs.shape[1:])} cannot "
                f"be trained here: {reason}"
            ) from error

    def model(self, x: FloatArray, typical: Typical) -> torch.nn.Module:
        """Return a new model with the parameters x, as :meth:`evaluate` uses it."""
        made = copy.deepcopy(self._model)
        values = self._unflatten(self._tensor(x))
        with torch.no_grad():
            for name, parameter in made.named_parameters():
                if name in values:
                    parameter.copy_(values[name])
        if not self.is_plain:
            return made
        with self._open_evaluation(x, typical) as evaluated:
            made.load_state_dict(evaluated.state_dict())
        return made.eval()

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
        if self._is_vectorized:
            try:
                parts = self._compute_gradients(*given)
            except Exception:  # such as a recurrent layer on cuDNN; a mistake raises again below
                self._is_vectorized = False
            else:
                for place, part in zip(into, parts, strict=True):
                    place.copy_(part)
                return
        count = len(self._shapes)
        for j in range(len(into[0])):
            own = [part[j] for part in given]
            loss = partial(self._apply_loss, *own[count:])
            self._replica.write_gradient(own[:count], 0, loss, [place[j] for place in into])

    def _apply_loss(self, *arguments: Any) -> Any:
        """Return the loss of inputs, targets and optional weights under the model, given last."""
        inputs, targets, *weights, model = arguments
        outputs = model(inputs)
        if not weights:
            return self._loss(outputs, targets)
        return (self._per_sample_losses(outputs, targets) * weights[0]).sum()

    def _compute_gradients(self, *given: torch.Tensor) -> tuple[torch.Tensor, ...]:
        """Compute the gradients of all copies; ``given`` is the parameters, then the samples."""
        parameters, samples = given[: len(self._shapes)], given[len(self._shapes) :]
        named = dict(zip(self._shapes, parameters, strict=True))

        def loss(parameters: Any, *own: torch.Tensor) -> Any:
            return self._apply_loss(*own, lambda a: functional_call(self._model, parameters, (a,)))

        return tuple(vmap(grad(loss))(named, *samples).values())

    def _per_sample_losses(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """Return the loss of each sample."""

        def one(output: torch.Tensor, target: torch.Tensor) -> Any:
            return self._loss(output[None], target[None])

        try:
            return cast(torch.Tensor, vmap(one)(outputs, targets))
        except RuntimeError:  # a loss with control flow; a mistake raises again
            if not self.is_plain:
                raise
        return torch.stack([*map(one, outputs, targets)])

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


def gather_samples(parts: Iterable[torch.Tensor], chosen: IndexArray, like: Any) -> list[Any]:
    """Return the chosen rows of tensors that are on the device of ``like``."""
    index = _to_tensor(chosen.reshape(-1), like)
    return [part.index_select(0, index).view(*chosen.shape, *part.shape[1:]) for part in parts]


def _to_tensor(array: Any, like: Any) -> torch.Tensor:
    """Return an array as a tensor on the device of ``like``, without a copy if it is there."""
    return like.owner.upload(array).read() if is_device_array(like) else torch.from_numpy(array)
