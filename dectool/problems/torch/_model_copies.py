"""Gradients of many copies of a PyTorch model at once, each with its own parameters and samples.

Gradients come from ``vmap(grad(functional_call))``, which has milliseconds of Python overhead per
call. Once the calls with given argument shapes have lost as much time to it as a trace costs, the
tensor operations are traced, and later calls replay them, bitwise identically, until a value that
the model reads changes. On a GPU, a CUDA graph does that. A model that ``vmap`` cannot evaluate, or
evaluates slowly, gets an ordinary pass for each copy.

The last bits of a small matrix product depend on the memory alignment (modulo 16 bytes) of the
result and the left factor. The alignment is the same for one copy as for many if the numbers of
samples and weights are multiples of four.
"""

from __future__ import annotations

import copy
import itertools
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cached_property, partial
from typing import Any, cast, final

import numpy as np
import torch
from numpy.typing import NDArray
from torch.func import functional_call, grad, vmap

from dectool._device_arrays._placement import is_device_array
from dectool._kernels import empty
from dectool._utils._torch_compat import copy_tensors, quiet_vmap
from dectool.problems._arrays import FloatArray, IndexArray
from dectool.problems.torch._batches import upload
from dectool.problems.torch._evaluated_state import judged_model
from dectool.problems.torch._forward import Findings, Forward, Loss
from dectool.problems.torch._fx_trace import trace_verified
from dectool.problems.torch._gpu_memory import Footprint, run_with_size
from dectool.problems.torch._graphs import GraphedPasses, Job, Passes
from dectool.problems.torch._model import copy_trained
from dectool.problems.torch._pass_inputs import PassInputs
from dectool.problems.torch._replica import Replica, Typical, keep_statistics, uses_batch_statistics
from dectool.problems.torch._resident import Columns, gather_samples
from dectool.problems.torch._seeding import Seeder

_REUSED = (32 << 20) - (8 << 10)
"""Largest freed block that glibc's malloc keeps for reuse [byte]. Faulting in the pages of a new
block takes as long as computing the gradients that fill it."""
_SMALL = 1 << 26
"""Work (parameters times samples) below which one thread is used. More threads would spend longer
synchronizing than computing, and for a single copy they would change the last bits."""
PLAIN_SAMPLES = 128
"""Maximum number of samples in one evaluation pass on the CPU, of a model without ``vmap``."""
_CALLS = 200
"""Calls with the same shapes that pay for a trace. Its cost and what a replay saves both grow with
the number of operations, so their ratio depends little on the model."""

_OF_A_PROCESS = (
    "replica",
    "forward",
    "_width",
    "is_vectorized",
    "_calls",
    "widest_outputs",
    "_traced_inputs",
)


@final
class Copies:
    """A model as a function of the flat vector of its trainable parameters.

    Args:
        model: The model; its parameters are floating-point numbers of one dtype, on the CPU.
        loss: Function of outputs and targets; ``vmap`` and evaluations need one.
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
    def _traced_inputs(self) -> PassInputs:
        """The values that the traces have frozen."""
        return PassInputs(self._model, self.losses)

    @cached_property
    def is_vectorized(self) -> bool:
        """Whether to use ``vmap``; it is given up where it fails, on the device of this object."""
        # An ordinary pass has a fused kernel for a float32 LSTM, which vmap unrolls step by step.
        has_lstm = any(isinstance(layer, torch.nn.LSTM) for layer in self._model.modules())
        return not (has_lstm and self.dtype == np.float32)

    @cached_property
    def widest_outputs(self) -> dict[torch.Size, int]:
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
        shrunk = self.start * (1.0 - 0.1 * noise)
        is_zero = self.start == 0.0
        return np.where(is_zero, 0.05 * noise, shrunk)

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
        self.is_vectorized = True
        self.vectorize(self.start, inputs, targets)
        with torch.no_grad():
            self.compute_each_loss(self._model(inputs.clone()), targets)

    def vectorize(self, x: FloatArray, *samples: torch.Tensor) -> NDArray[Any]:
        """Return the gradient as in :meth:`gradients`, but raise where ``vmap`` fails.

        The point x is (dim,), and the samples are inputs, targets and any weights.
        """
        point = [*self.split_point(x[None].copy())]
        given = [*point, *(part[None].clone() for part in samples)]
        if self.is_vectorized:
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
        for loss, moved in zip(self.losses, copies.losses, strict=True):
            if moved is not loss:
                _follow_loss(loss, moved, X.owner)
        return copies

    def gradients(
        self,
        X: Any,
        columns: Columns,
        chosen: IndexArray,
        weights: FloatArray | None = None,
        V: Any = None,
    ) -> NDArray[Any]:
        """Return the gradient of each copy's loss on its own samples.

        Args:
            X: Parameters of k copies, (k, dim).
            columns: The inputs and the targets of all samples.
            chosen: Samples of each copy, (k, b).
            weights: Weight of each sample's loss, (k, b); default: 1 / b.
            V: Vectors (k, dim), to return the Hessians times them instead.

        Returns:
            A new array (k, dim) in the dtype of the model.
        """
        k, dim = X.shape
        allocate: Any = partial(np.empty, like=X) if is_device_array(X) else empty
        result: NDArray[Any] = allocate((k, dim), self.dtype)

        def write_chunks(most: int) -> None:
            together = -(-k // -(-k // most))
            for first in range(0, k, together):
                rows = slice(first, first + together)
                samples = gather_samples(columns, chosen[rows])
                if weights is not None:
                    samples.append(to_tensor(weights[rows].astype(self.dtype), X))
                direction = None if V is None else V[rows]
                with limit_threads(chosen[rows].size * dim):
                    self._write_chunk(X[rows], direction, samples, to_tensor(result[rows], X))

        reused = -(-k // -(-result.nbytes // _REUSED))
        if is_device_array(X):
            name, rank = self._describe_chunk(chosen.shape[1], is_product=V is not None)
            run_with_size(X.owner, name, write_chunks, k, rank, reused)
        else:
            write_chunks(reused)
        return result

    def _write_chunk(self, X: Any, V: Any, samples: list[torch.Tensor], into: torch.Tensor) -> None:
        """Write the gradients (k, dim) of one call of ``vmap``, or the Hessians times V."""
        samples = [upload(part, into.device) for part in samples]
        if V is None and is_device_array(X) and self.is_vectorized:
            passes = X.owner.cached(self, "vmap passes", partial(self._create_passes, X.owner))
            passes.run([Job(self._tensor(X), samples, 0, into)], 1)
        else:
            points = [part for Y in (X, V) if Y is not None for part in self.split_point(Y)]
            self._write(tuple(self.unflatten(into).values()), len(points), *points, *samples)

    def _describe_chunk(self, samples: int, *, is_product: bool) -> tuple[str, Footprint]:
        """Return the name of the size of a ``vmap`` call, and the memory of one rank in it."""
        samples = 1 << (samples - 1).bit_length()
        total, widest = self.findings.activations
        passes = 4 if is_product else 2  # a backward pass takes about as much as a forward one
        name = f"ranks per {'product' if is_product else 'gradient'} of {samples} samples"
        return name, Footprint(passes * (self.start.nbytes + samples * total), samples * widest)

    def write_gradient(
        self, x: FloatArray, batch: Any, count: int, seed: int, into: FloatArray, v: Any = None
    ) -> None:
        """Write the gradient at x (dim,) on ``count`` samples, or the Hessian times v."""
        outputs = self.unflatten(to_tensor(into, x)).values()
        loss = partial(self.forward.train, batch)
        with limit_threads(count * self._width), self.replica.seed(seed):
            self.replica.write_gradient(
                self.split_point(x), loss, outputs, () if v is None else self.split_point(v)
            )

    def _create_passes(self, device: Any) -> GraphedPasses:
        """Return the ``vmap`` passes of a run on a device."""

        def write(X: torch.Tensor, samples: Any, into: torch.Tensor) -> None:
            points = self.unflatten(X).values()
            self._write(tuple(self.unflatten(into).values()), len(points), *points, *samples)

        def write_or_raise(X: torch.Tensor, samples: Any, into: torch.Tensor) -> None:
            points = self.unflatten(X).values()
            parts = self._compute_gradients(len(points), *points, *samples)
            copy_tensors(self.unflatten(into).values(), parts)

        seeder = Seeder((self._model, self.losses))
        passes = Passes(write, lambda: (write_or_raise, []), self._model, self.losses, seeder)
        return GraphedPasses("vmap", passes, device)

    def compute_loss(self, x: FloatArray, batch: Any, count: int, seed: int) -> float:
        """Return the loss of the pass that :meth:`write_gradient` differentiates."""
        training = self.replica.train(self.split_point(x), seed)
        may_differentiate = self._compute_loss is not None
        with (
            training as model,
            torch.set_grad_enabled(may_differentiate),
            limit_threads(count * self._width),
        ):
            return float(self.forward.train(batch, model).detach())

    @contextmanager
    def open_replica(self, x: FloatArray, typical: Typical) -> Iterator[torch.nn.Module]:
        """Yield the working copy with the parameters x (dim,), in the mode of evaluations."""
        if self.is_plain:
            opened = self.open_evaluation(x, typical)
        else:
            opened = self.replica.train(self.split_point(x), 0)
        with limit_threads(PLAIN_SAMPLES * self._width), torch.no_grad(), opened as model:
            yield model

    def open_evaluation(self, x: FloatArray, typical: Typical) -> AbstractContextManager[Any]:
        """Return a context that has the function from inputs to the outputs of the model x."""
        if isinstance(typical, torch.nn.Module):
            return nullcontext(typical)
        evaluated = judged_model.get()
        uses_running_statistics = typical is keep_statistics
        if uses_running_statistics or (evaluated is not None and evaluated.has_changes):
            replica: Replica = evaluated.create_replica(
                self, with_statistics=uses_running_statistics
            )
            return replica.evaluate(self.split_point(x), typical)
        if self.is_plain:
            return self.replica.evaluate(self.split_point(x), typical)
        parameters = self.unflatten(self._tensor(x))
        return nullcontext(lambda inputs: functional_call(self._model, parameters, (inputs,)))

    def compute_each_loss(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """Return the loss of each sample; the loss gets copies, which it may change."""
        return self._per_sample_losses(outputs.clone(), targets.clone())

    def model(self, x: FloatArray, typical: Typical) -> torch.nn.Module:
        """Return a new model with the parameters x, as an evaluation uses it."""
        made = copy.deepcopy(self._model)
        values = self.unflatten(self._tensor(x))
        with torch.no_grad():
            for name, parameter in made.named_parameters():
                if name in values:
                    parameter.copy_(values[name])
        if not self.is_plain:
            return made
        with self.open_evaluation(x, typical) as evaluated:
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
            with self.replica.seed(0):
                self.replica.write_gradient(own[: len(into)], loss, places, own[len(into) :])

        if count > len(into) and not self._calls[key]:
            write_plainly(0)  # raises for a once_differentiable function, which vmap gets wrong
        if any(self._recorded.values()) and self._traced_inputs.has_changed():
            self._recorded.clear()
            self._calls.clear()
        self._calls[key] += 1
        repeated = self._recorded.get(key)
        if repeated is not None:
            with torch.no_grad():
                repeated(*into, *given)
            return
        if self.is_vectorized:
            is_due = self._calls[key] >= _CALLS and key not in self._recorded and into[0].is_cpu
            inputs = PassInputs(self._model, self.losses) if is_due else None
            try:
                parts = compute(*copy_samples())
            except Exception as error:  # such as an RNN on cuDNN; a mistake raises again below
                if isinstance(error, torch.OutOfMemoryError) and len(into[0]) > 1:
                    raise
                self.is_vectorized = count > len(into)  # gradients may work where products fail
            else:
                copy_tensors(into, parts)
                if inputs and (inputs.has_changed() or inputs.name_hidden_state()):
                    self._recorded[key] = None
                elif inputs and into[0].isfinite().all():  # a diverged run cannot verify a trace
                    self._recorded[key] = trace_verified(compute, copy_samples, into)
                    self._traced_inputs = inputs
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

    def unflatten(self, X: torch.Tensor) -> dict[str, torch.Tensor]:
        """Return the parameters of one or more copies by name, as views."""
        lead = X.shape[:-1]
        return {
            name: X[..., start:stop].view((*lead, *shape))
            for (name, shape), (start, stop) in zip(self._shapes.items(), self._places, strict=True)
        }

    def split_point(self, X: FloatArray) -> Iterable[torch.Tensor]:
        """Return the parameters of all copies, one tensor per model parameter."""
        return self.unflatten(self._tensor(X)).values()

    def _tensor(self, X: FloatArray) -> torch.Tensor:
        if is_device_array(X):
            return to_tensor(X.astype(self.dtype, copy=False), X).contiguous()
        # torch.from_numpy warns about read-only arrays.
        return torch.from_numpy(np.require(X, self.dtype, ["C", "W"]))


def _move_loss(loss: Any, device: torch.device) -> Any:
    """Return a loss with its tensors, such as class weights, on a device."""
    has_tensors = isinstance(loss, torch.nn.Module) and [*loss.parameters(), *loss.buffers()]
    return copy.deepcopy(loss).to(device) if has_tensors else loss


def _follow_loss(loss: Any, moved: Any, device: Any) -> None:
    """Update the copy of a loss on a device if a step has changed the loss, such as its weights."""
    snapshots: list[PassInputs] = device.cached(loss, "snapshot", list)
    if snapshots and not snapshots[0].has_changed():
        return
    if snapshots:
        vars(moved).update(vars(_move_loss(loss, device.place)))
    snapshots[:] = [PassInputs(torch.nn.Identity(), loss)]


@contextmanager
def limit_threads(work: int) -> Iterator[None]:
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


def to_tensor(array: Any, like: Any) -> torch.Tensor:
    """Return an array as a tensor on the device of ``like``, without a copy if it is there."""
    return like.owner.upload(array).read() if is_device_array(like) else torch.from_numpy(array)
