"""Gradients of many copies of a PyTorch model at once, each with its own parameters and samples.

Gradients come from ``vmap(grad(functional_call))``, which has milliseconds of Python overhead per
call. Once the calls with given argument shapes have lost as much time to it as a trace costs, the
tensor operations are traced, and later calls replay them, bitwise identically. A model that
``vmap`` cannot evaluate, or evaluates slowly, gets an ordinary pass for each copy.

The last bits of a small matrix product depend on the memory alignment (modulo 16 bytes) of the
result and the left factor. The alignment is the same for one copy as for many if the numbers of
samples and weights are multiples of four.
"""

from __future__ import annotations

import copy
import itertools
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import cached_property, partial
from typing import Any, cast, final

import numpy as np
import torch
from numpy.typing import NDArray
from torch.func import functional_call, grad, vmap

from dectool._device_arrays._placement import is_device_array
from dectool._utils._torch_compat import quiet_vmap
from dectool.problems._arrays import FloatArray, IndexArray
from dectool.problems.torch._accuracy import count_correct, count_labeled, mask_ignored
from dectool.problems.torch._forward import Findings, Forward, Loss
from dectool.problems.torch._judging import judged_model
from dectool.problems.torch._model import copy_trained
from dectool.problems.torch._reader import Samples
from dectool.problems.torch._record import trace_verified
from dectool.problems.torch._replica import Replica, Typical, keep_statistics, uses_batch_statistics
from dectool.problems.torch._seeding import Seeder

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
_LARGE_OUTPUT = 1 << 27
"""Size of a layer's output from which a forward pass is split, into a quarter of that [byte]."""
_CALLS = 200
"""Calls with the same shapes that pay for a trace. Its cost and what a replay saves both grow with
the number of operations, so their ratio depends little on the model."""

_OF_A_PROCESS = ("replica", "forward", "_width", "_is_vectorized", "_calls", "_widest")


@final
class Copies:
    """A model as a function of the flat vector of its trainable parameters.

    Args:
        model: The model; its parameters are floating-point numbers of one dtype, on the CPU.
        loss: Function of outputs and targets; ``vmap`` and :meth:`evaluate` need one.
        compute_loss: Function of the model and a batch.

    Attributes:
        dtype: The dtype of the parameters.
        start: The model's own parameters, (dim,).
        is_plain: Whether each copy needs an ordinary pass, with a seed; see :meth:`choose_pass`.
        counts_frozen: Whether frozen weights count as work, which decides the number of threads.
    """

    is_plain = False
    counts_frozen = False
    _compute_loss: Loss | None = None

    def __init__(self, model: torch.nn.Module, loss: Any, compute_loss: Loss | None = None) -> None:
        self._model = model
        self._loss = loss
        self._compute_loss = compute_loss
        trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
        self._shapes = {name: tuple(p.shape) for name, p in trained.items()}
        sizes = [p.numel() for p in trained.values()]
        self._places = list(itertools.pairwise(itertools.accumulate(sizes, initial=0)))
        self.start = torch.cat([p.detach().reshape(-1) for p in trained.values()]).numpy()
        self.dtype = self.start.dtype
        self._recorded: dict[Any, Any] = {}
        self.findings = Findings()
        # glibc's malloc reuses blocks only up to the largest size freed so far (its dynamic mmap
        # threshold), so allocate and free one large block.
        np.empty(_REUSED, np.uint8)

    def __getstate__(self) -> dict[str, Any]:
        """Return the state without the traced graphs; each process traces its own."""
        state = {name: value for name, value in vars(self).items() if name not in _OF_A_PROCESS}
        return {**state, "_recorded": {}}

    @cached_property
    def replica(self) -> Replica:
        """The working copy for ordinary passes."""
        return Replica(self._model, self.losses)

    @cached_property
    def forward(self) -> Forward:
        """The forward pass of a batch."""
        device = next(self._model.parameters()).device
        return Forward(self._loss, self._compute_loss, device, self.findings)

    @cached_property  # fingerprints leave out cached properties
    def findings(self) -> Findings:
        """What the checks have found; all copies of this object share it."""
        return Findings()

    @cached_property
    def _calls(self) -> Counter[Any]:
        return Counter()

    @cached_property
    def _is_vectorized(self) -> bool:
        """Whether to use ``vmap``; it is given up where it fails, on the device of this object."""
        # An ordinary pass has a fused kernel for a float32 LSTM, which vmap unrolls step by step.
        has_lstm = any(isinstance(layer, torch.nn.LSTM) for layer in self._model.modules())
        return not (has_lstm and self.dtype == np.float32)

    @cached_property
    def _widest(self) -> dict[torch.Size, int]:
        """The size of a sample's largest activation [byte], by the sample's shape."""
        return {}

    @cached_property
    def _width(self) -> int:
        parameters = self._model.parameters()
        return sum(p.numel() for p in parameters if p.requires_grad or self.counts_frozen)

    @property
    def template(self) -> torch.nn.Module:
        """The model with its original parameters."""
        return self._model

    @property
    def losses(self) -> Any:
        """The user's code besides the model."""
        return self._loss, self._compute_loss

    def create_trial(self) -> Copies:
        """Return a copy for checks, whose model may turn out to keep a state."""
        trial = copy.copy(self)
        trial._model = copy_trained(self._model, self.forward.device, shares_buffers=False)
        return trial

    def create_probe(self) -> NDArray[Any]:
        """Return a point near the start, where zeros or a buffer at rest would hide a fault."""
        noise = np.random.default_rng(0).random(self.start.size, self.dtype)
        return np.where(self.start == 0.0, 0.05 * noise, self.start * (1.0 - 0.1 * noise))

    def choose_pass(self, inputs: torch.Tensor, targets: torch.Tensor) -> None:
        """Use ordinary passes unless ``vmap`` evaluates a few samples without a random number."""
        if any(map(uses_batch_statistics, self._model.modules())):
            self.is_plain = True
            return
        trial = self.create_trial()
        seeder = Seeder((trial._model, self._loss))
        try:
            _, has_drawn = seeder.watch(partial(trial._try_vectorized, inputs, targets))
        except Exception:  # a mistake raises again in an ordinary pass
            has_drawn = True
        if has_drawn:
            self.is_plain = True
            return
        with torch.no_grad():  # what a model caches in its first pass must not come from a trace
            self._model(inputs.clone())

    def _try_vectorized(self, inputs: torch.Tensor, targets: torch.Tensor) -> None:
        self._is_vectorized = True
        self.vectorize(self.start, inputs, targets)
        with torch.no_grad():
            self.compute_each_loss(self._model(inputs.clone()), targets)

    def vectorize(self, x: FloatArray, *samples: torch.Tensor) -> NDArray[Any]:
        """Return the gradient as in :meth:`gradients`, but raise where ``vmap`` fails.

        The point x is (dim,), and the samples are inputs, targets and any weights.
        """
        point = [*self.split_point(x[None].copy())]
        given = [*point, *(part[None].clone() for part in samples)]
        if self._is_vectorized:
            parts = self._compute_gradients(len(point), *given)
        else:
            parts = tuple(map(torch.empty_like, point))
            self._write(parts, len(point), *given)
        return torch.cat([part.detach().reshape(-1) for part in parts]).numpy()

    def on_device_of(self, X: Any) -> Copies:
        """Return this function for points like X, with buffers and frozen weights on its device."""
        if not is_device_array(X):
            return self

        def move() -> Copies:
            moved = copy.copy(self)
            moved._model = copy_trained(self._model, X.device)
            moved._loss = _move_loss(self._loss, X.device)
            moved._compute_loss = _move_loss(self._compute_loss, X.device)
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
        V: Any = None,
    ) -> NDArray[Any]:
        """Return the gradient of each copy's loss on its own samples.

        Args:
            X: Parameters of k copies, (k, dim).
            inputs: Inputs of all samples.
            targets: Their targets.
            chosen: Samples of each copy, (k, b).
            weights: Weight of each sample's loss, (k, b); default: 1 / b.
            V: Vectors (k, dim), to return the Hessians times them instead.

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
            points = [part for Y in (X, V) if Y is not None for part in self.split_point(Y[rows])]
            with _limit_threads(chosen[rows].size * dim):
                self._write(tuple(into), len(points), *points, *samples)
        return result

    def write_gradient(
        self, x: FloatArray, batch: Any, count: int, seed: int, into: FloatArray, v: Any = None
    ) -> None:
        """Write the gradient at x (dim,) on ``count`` samples, or the Hessian times v."""
        places = self._unflatten(_to_tensor(into, x)).values()
        loss = partial(self.forward.train, batch)
        with _limit_threads(count * self._width):
            self.replica.write_gradient(
                self.split_point(x), seed, loss, places, () if v is None else self.split_point(v)
            )

    def compute_loss(self, x: FloatArray, batch: Any, count: int, seed: int) -> float:
        """Return the loss of the pass that :meth:`write_gradient` differentiates."""
        training = self.replica.train(self.split_point(x), seed)
        may_differentiate = self._compute_loss is not None
        with (
            training as model,
            torch.set_grad_enabled(may_differentiate),
            _limit_threads(count * self._width),
        ):
            return float(self.forward.train(batch, model).detach())

    @contextmanager
    def open_replica(self, x: FloatArray, typical: Typical) -> Iterator[torch.nn.Module]:
        """Yield the working copy with the parameters x (dim,), in the mode of evaluations."""
        if self.is_plain:
            opened = self._open_evaluation(x, typical)
        else:
            opened = self.replica.train(self.split_point(x), 0)
        with _limit_threads(_PLAIN_SAMPLES * self._width), torch.no_grad(), opened as model:
            yield model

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
            typical: Returns the passes for running statistics.
            weights: Weight of each sample's loss, (m,); default: 1 / m.
        """
        factors = _to_tensor(np.full(count, 1.0 / count) if weights is None else weights, x)
        most = _PLAIN_SAMPLES if self.is_plain else _SAMPLES
        if is_device_array(x):  # without gradients, twice the samples of a step fit where it does
            most = min(_SAMPLES, 2 * (x.owner.batch_size or _PLAIN_SAMPLES))
        total: Any = 0.0
        right: Any = 0.0
        labeled: Any = 0
        first = 0
        threads = _limit_threads(min(count, most) * x.size)
        with torch.no_grad(), threads, self._open_evaluation(x, typical) as forward:
            for chunk in chunks:
                if most > _PLAIN_SAMPLES and not is_device_array(x):
                    most = self._limit_samples(chunk[0], most)
                for some, aims in zip(*(torch.split(a, most) for a in chunk), strict=True):
                    aims = aims.to(factors.device)
                    outputs = forward(some.to(factors.device, copy=True))
                    shares = factors[first : first + len(some)]
                    total = total + self.compute_each_loss(outputs, aims).double() @ shares
                    labels = mask_ignored(aims, self.findings.padding)
                    right = right + count_correct(
                        outputs, labels, self.compute_each_loss, self.findings.threshold
                    )
                    labeled = labeled + count_labeled(labels)
                    first += len(some)
        return float(total), float(right) / max(1, int(labeled))

    def _limit_samples(self, inputs: torch.Tensor, most: int) -> int:
        """Return the samples of a pass: fewer than ``most`` if that would take hundreds of MB."""
        if len(inputs) <= _PLAIN_SAMPLES:
            return most
        if (shape := inputs.shape[1:]) not in self._widest:
            sizes = [inputs[:2].nbytes]

            def note(layer: object, arguments: object, output: Any) -> None:
                if isinstance(output, torch.Tensor) and 2 in output.shape[:2]:  # and no weight
                    sizes.append(output.nbytes)

            with ExitStack() as hooks:
                for layer in self._model.modules():
                    if not isinstance(layer, torch.jit.ScriptModule):
                        hooks.enter_context(layer.register_forward_hook(note))
                self._model(inputs[:2].clone())
            self._widest[shape] = max(sizes) // 2
        widest = self._widest[shape]
        is_large = min(most, len(inputs)) * widest >= _LARGE_OUTPUT
        return max(8, _LARGE_OUTPUT // (4 * widest)) if is_large else most

    def _open_evaluation(self, x: FloatArray, typical: Typical) -> AbstractContextManager[Any]:
        """Return a context that has the function from inputs to the outputs of the model x."""
        if isinstance(typical, torch.nn.Module):
            return nullcontext(typical)
        judged = judged_model.get()
        is_own = typical is keep_statistics
        if is_own or (judged is not None and judged.has_changes):
            replica: Replica = judged.create_replica(self, with_statistics=is_own)
            return replica.evaluate(self.split_point(x), typical)
        if self.is_plain:
            return self.replica.evaluate(self.split_point(x), typical)
        parameters = self._unflatten(self._tensor(x))
        return nullcontext(lambda inputs: functional_call(self._model, parameters, (inputs,)))

    def compute_each_loss(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """Return the loss of each sample; the loss gets copies, which it may change."""
        return self._per_sample_losses(outputs.clone(), targets.clone())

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

    def _write(self, into: tuple[torch.Tensor, ...], count: int, *given: torch.Tensor) -> None:
        """Write the results of :meth:`_compute_gradients`, one tensor for each parameter."""
        key = (count, torch.get_num_threads() == 1, *((part.shape, part.dtype) for part in given))
        compute = partial(self._compute_gradients, count)

        def copy_samples() -> list[torch.Tensor]:  # a pass may change them, and another may follow
            return [*given[:count], *(part.clone() for part in given[count:])]

        def write_plainly(j: int) -> None:
            own = [part[j] for part in given[:count]]
            loss = partial(self._apply_loss, *(part[j].clone() for part in given[count:]))
            places = [place[j] for place in into]
            self.replica.write_gradient(own[: len(into)], 0, loss, places, own[len(into) :])

        if count > len(into) and not self._calls[key]:
            write_plainly(0)  # raises for a once_differentiable function, which vmap gets wrong
        self._calls[key] += 1
        repeated = self._recorded.get(key)
        if repeated is not None:
            with torch.no_grad():
                repeated(*into, *given)
            return
        if self._is_vectorized:
            try:
                parts = compute(*copy_samples())
            except Exception:  # such as a recurrent layer on cuDNN; a mistake raises again below
                self._is_vectorized = count > len(into)  # gradients may work where products fail
            else:
                for place, part in zip(into, parts, strict=True):
                    place.copy_(part)
                is_due = self._calls[key] >= _CALLS and key not in self._recorded
                if is_due and into[0].isfinite().all():  # a diverged run cannot verify a trace
                    self._recorded[key] = trace_verified(compute, copy_samples, into)
                return
        for j in range(len(into[0])):
            write_plainly(j)

    def _apply_loss(self, *arguments: Any) -> Any:
        """Return the loss of inputs, targets and optional weights under the model, given last."""
        inputs, targets, *weights, model = arguments
        outputs = model(inputs)
        if not weights:
            return self._loss(outputs, targets)
        return (self._per_sample_losses(outputs, targets) * weights[0]).sum()

    def _compute_gradients(self, count: int, *given: torch.Tensor) -> tuple[torch.Tensor, ...]:
        """Compute the gradients of all copies, or their Hessians times a direction.

        The first ``count`` tensors are the parameters and any direction; the samples follow.
        """
        direction, samples = given[len(self._shapes) : count], given[count:]
        named = dict(zip(self._shapes, given, strict=False))

        def loss(parameters: Any, *own: torch.Tensor) -> Any:
            return self._apply_loss(*own, lambda a: functional_call(self._model, parameters, (a,)))

        def slope(parameters: Any, v: Any, *own: torch.Tensor) -> Any:
            first = grad(loss)(parameters, *own).values()
            return sum((g * part).sum() for g, part in zip(first, v, strict=True))

        function, arguments = (slope, (direction, *samples)) if direction else (loss, samples)
        with quiet_vmap():
            return tuple(vmap(grad(function))(named, *arguments).values())

    def _per_sample_losses(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """Return the loss of each sample."""

        def one(output: torch.Tensor, target: torch.Tensor) -> Any:
            return self._loss(output[None], target[None])

        try:
            return cast(torch.Tensor, vmap(one)(outputs, targets))
        except RuntimeError:  # a loss with control flow; a mistake raises again
            if not self.is_plain:
                raise
        return torch.stack([*map(one, outputs, targets, strict=False)])

    def _unflatten(self, X: torch.Tensor) -> dict[str, torch.Tensor]:
        """Return the parameters of one or more copies by name, as views."""
        lead = X.shape[:-1]
        return {
            name: X[..., start:stop].view(*lead, *shape)
            for (name, shape), (start, stop) in zip(self._shapes.items(), self._places, strict=True)
        }

    def split_point(self, X: FloatArray) -> Iterable[torch.Tensor]:
        """Return the parameters of all copies, one tensor per model parameter."""
        return self._unflatten(self._tensor(X)).values()

    def _tensor(self, X: FloatArray) -> torch.Tensor:
        if is_device_array(X):
            return _to_tensor(X.astype(self.dtype, copy=False), X).contiguous()
        # torch.from_numpy warns about read-only arrays.
        return torch.from_numpy(np.require(X, self.dtype, ["C", "W"]))


def _move_loss(loss: Any, device: torch.device) -> Any:
    """Return a loss with its tensors, such as class weights, on a device."""
    return copy.deepcopy(loss).to(device) if isinstance(loss, torch.nn.Module) else loss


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
