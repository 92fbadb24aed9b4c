"""FLOP counts of a training step, which the simulator's compute models convert to time."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, NamedTuple, final

import torch
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils.flop_counter import FlopCounterMode

from dectool._gpu_work import Operator
from dectool._training._tensors import map_tensors
from dectool._training._torch_compat import COMPILED_PREFIX, GROUPED_MM, unwrap_compiled
from dectool._training.cost._cuda_rules import CudaRules
from dectool._training.cost._fused_loss import FusedLoss
from dectool._training.cost._live_memory import LiveMemory
from dectool._training.cost._meta_values import MetaValues
from dectool._training.cost._meter import Meter, count_grouped_products
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.optim._data import _rng

__all__ = ["count_flops"]  # Work and Profile keep their names for users' pickles

FORWARD = 1 / 3
"""Fraction of a step's FLOPs in the forward pass: a layer's backward pass has two products."""

COMPILED = 0.98
"""Fraction of a compiled model's backward pass after which all its gradients appear at once."""


@final
class Work(int):
    """The number of floating-point operations (FLOPs) of one forward and one backward pass.

    Attributes:
        ready: For each parameter name, the fraction of the FLOPs after which its gradient is ready.
        operators: The work of each kernel that a GPU would run, which :class:`dectool.sim.GPU`
            converts to time.
    """

    ready: Mapping[str, float] = {}
    operators: Sequence[Operator] = ()


class Profile(NamedTuple):
    """The operators of one forward and one backward pass on a GPU.

    Attributes:
        operators: The work of each kernel, in order.
        forward: Number of operators in the forward pass.
        ready: For each parameter name, the number of operators before its gradient is ready.
        activations: Peak memory of the passes, without parameters, gradients and inputs [byte].
        peaks: For each parameter name, in the order of their gradients, that peak since the
            previous one [byte].
    """

    operators: Sequence[Operator]
    forward: int
    ready: Mapping[str, int]
    activations: int
    peaks: Mapping[str, int] = {}


def count_flops(model: torch.nn.Module, *inputs: Any, **keyword_inputs: Any) -> Work:
    """Count the FLOPs of one forward and one backward pass.

    Matrix products, convolutions and attention are counted. The model runs on meta tensors, which
    is fast at any size. A model that needs values (control flow that depends on
    activations) runs once on the real batch instead. Parameters, gradients, buffers and RNG states
    are unchanged. For :class:`dectool.sim.GPU` to time mixed precision, call this inside autocast.

    The backward pass starts from the output's ``loss`` entry if it has one, from the first
    differentiable element of a tuple, and otherwise from all tensors in the output.

    Args:
        model: The model, on any device.
        *inputs: Positional arguments of the model. Tensors may be nested in lists, tuples, dicts
            and dataclasses, here and in the output.
        **keyword_inputs: Keyword arguments of the model, as in ``count_flops(model, **batch)``.

    Raises:
        ArgumentError: No output requires a gradient.
        ArgumentTypeError: ``model`` is not a module.

    Example:
        >>> import torch
        >>> from dectool import optim
        >>> model = torch.nn.Sequential(torch.nn.Linear(100, 50), torch.nn.Linear(50, 10))
        >>> forward = 2 * 32 * (100 * 50 + 50 * 10)
        >>> flops = optim.count_flops(model, torch.zeros(32, 100))
        >>> flops - forward == forward + 2 * 32 * 50 * 10
        True
        >>> round(flops.ready["1.weight"], 2), flops.ready["0.weight"]    # the last layer is first
        (0.57, 1.0)
    """
    batch = (inputs, keyword_inputs)

    def count(
        plain: torch.nn.Module, tensors: dict[str, torch.Tensor], run: Callable[..., int]
    ) -> Work:
        """Count on the uncompiled model ``plain``, with ``tensors`` for its weights."""
        flops_at_gradient: dict[str, float] = {}
        # PyTorch does not count its fused attention kernel for CPUs.
        extra_formulas = {GROUPED_MM: count_grouped_products}
        counter = FlopCounterMode(display=False, custom_mapping=extra_formulas)
        with counter, sdpa_kernel(SDPBackend.MATH):
            total = counter.get_total_flops
            forward = run(total, lambda name: flops_at_gradient.update({name: total()}))
        # The model is compiled, so all its gradients appear at once, near the end of the pass.
        if plain is not model:
            flops_at_gradient = dict.fromkeys(
                flops_at_gradient, forward + COMPILED * (total() - forward)
            )
        # A Work is the number of FLOPs; ``ready`` has the share of it done at each gradient.
        work = Work(total())
        work.ready = (
            {name: flops / work for name, flops in flops_at_gradient.items()} if work else {}
        )
        return work

    work: Work = _with_substitutes(count, model, batch)
    autocast_devices = [kind for kind in ("cuda", "cpu") if torch.is_autocast_enabled(kind)]
    # A second run lists the operators, from which a simulated GPU estimates the time.
    half = torch.get_autocast_dtype(autocast_devices[0]) if autocast_devices else None
    work.operators = _profile(model, batch, half).operators
    return work


def _profile(
    model: torch.nn.Module,
    batch: Any,
    half: torch.dtype | None,
    dtype: torch.dtype | None = None,
    *,
    tf32: bool | None = None,
    compile: bool = False,
    fused_attention: bool = True,
    fused_loss: str | None = None,
) -> Profile:
    """Record the operators of both passes, as :func:`count_flops` runs them.

    Args:
        model: The model, on any device.
        batch: Its positional and its keyword arguments.
        half: The dtype of autocast, or ``None`` for none.
        dtype: The dtype of floating-point parameters and inputs; default: their own.
        tf32: Whether float32 matrix products use TF32; default: as PyTorch's settings say.
        compile: Whether elementwise operators are fused; they are if the model is compiled.
        fused_attention: Whether ``scaled_dot_product_attention`` is one kernel.
        fused_loss: What is fused with the cross entropy: the "softmax", or also the "linear" layer.

    Raises:
        ArgumentError: The model has no loss to which ``fused_loss`` applies.
    """

    def record(
        plain: torch.nn.Module, tensors: dict[str, torch.Tensor], run: Callable[..., int]
    ) -> Profile:
        """Profile the uncompiled model ``plain``, with ``tensors`` for its weights."""
        operators: list[Operator] = []
        fuses = compile or plain is not model
        # By parameter name: how many operators precede its gradient, and the peak memory since the
        # gradient before.
        ready = dict[str, int]()
        peaks = dict[str, int]()
        memory = LiveMemory(fuses=fuses)
        meter = Meter(
            lambda operator: operators.append(operator.fuse() if fuses else operator), memory
        )
        meter.tf32 = tf32

        def note(name: str) -> None:
            """Record that a gradient is ready, and the peak memory since the previous one."""
            ready[name] = len(operators)
            peaks[name] = memory.peak
            # Gradients do not count as activations.
            memory.forget(tensors[name].grad)  # type: ignore[arg-type]
            memory.peak = memory.allocated

        rules: AbstractContextManager[Any] = CudaRules(meter, half, fused_attention=fused_attention)
        # CUDA's choice of kernels is emulated only on meta tensors; real ones run as they are.
        if not next(iter(tensors.values())).is_meta:
            rules = nullcontext()
            meter.half = half
        loss = FusedLoss(fused_loss, operators, memory) if fused_loss else None
        with meter, rules, loss or nullcontext():
            forward = run(lambda: len(operators), note)
        if loss and not loss.is_used:
            raise ArgumentError(
                f"fused_loss={fused_loss!r} applies to the cross_entropy of a linear layer's "
                "result, but the model computes none; return that loss from its forward()"
            )
        # The model is compiled, so all its gradients appear at once, near the end of the pass.
        if plain is not model:
            ready = dict.fromkeys(ready, int(forward + COMPILED * (len(operators) - forward)))
        return Profile(operators, forward, ready, max([memory.peak, *peaks.values()]), peaks)

    result: Profile = _with_substitutes(record, model, batch, dtype)
    return result


def _with_substitutes(
    measure: Callable[..., Any], model: torch.nn.Module, batch: Any, dtype: Any = None
) -> Any:
    """Return ``measure(uncompiled model, tensors by name, run)``, without changing the model.

    ``run(progress, ready)`` is :func:`_run` for that model, those tensors and the batch.

    Parameters, buffers and inputs are replaced by meta tensors, which need no computation. If the
    model fails on those, as it does if it reads values, it runs again on real copies.
    Floating-point tensors are cast to ``dtype``, if that is given.
    """
    if not isinstance(model, torch.nn.Module):
        raise ArgumentTypeError(f"model must be a torch.nn.Module, got {type(model).__name__}")
    plain = unwrap_compiled(model)
    tensors = {**dict(plain.named_parameters()), **dict(plain.named_buffers())}

    def attempt(substitute: Callable[[torch.Tensor], torch.Tensor]) -> Any:
        def typed(x: torch.Tensor) -> torch.Tensor:
            return substitute(x).to(dtype) if dtype and x.is_floating_point() else substitute(x)

        def known(x: torch.Tensor) -> torch.Tensor:
            """Substitute an input; keep the values of integer ones, which the model may read."""
            new = typed(x)
            if new.is_meta and not (x.is_meta or x.is_floating_point()):  # tokens and masks
                values.assign(new, x)
            return new

        # Meta tensors have no data, so the values of integer inputs are kept beside them.
        values = MetaValues()
        substitutes = {
            key: typed(tensor).requires_grad_(tensor.requires_grad)
            for key, tensor in tensors.items()
        }
        inputs = map_tensors(known, batch)
        return measure(plain, substitutes, partial(_run, plain, substitutes, inputs, values))

    with torch.enable_grad(), _rng.preserve():
        try:
            return attempt(lambda x: torch.empty_like(x, device="meta"))
        except RuntimeError, TypeError:
            # A model on the meta device has no real weights to fall back on.
            if any(parameter.is_meta for parameter in model.parameters()):
                raise
        # The real run may draw random numbers on these GPUs, as for dropout.
        gpus = {parameter.device for parameter in model.parameters() if parameter.is_cuda}
        with torch.random.fork_rng(list(gpus)):
            return attempt(lambda x: x.detach().clone())


def _run(
    model: torch.nn.Module,
    tensors: dict[str, torch.Tensor],
    batch: tuple[Any, Any],
    values: MetaValues,
    progress: Callable[[], int],
    ready: Callable[[str], None],
) -> int:
    """Run a forward and a backward pass, with ``tensors`` for the parameters and buffers.

    ``ready`` is called with each parameter's name when its gradient is complete. The result is the
    value of the counter ``progress()`` at the end of the forward pass.
    """
    for name, tensor in tensors.items():
        if tensor.requires_grad:
            tensor.register_post_accumulate_grad_hook(lambda _, name=name: ready(name))  # type: ignore[no-untyped-call]
    # The module keeps the substitutes during the backward pass, which may recompute layers.
    passes = _ForwardBackward(model, progress)
    named = {f"model.{name}": tensor for name, tensor in tensors.items()}
    # Within this block, the model can read the values of integer inputs on the meta device.
    with values:
        # The batch is the positional and the keyword arguments of the model.
        forward: int = torch.func.functional_call(passes, named, batch)
    return forward


class _ForwardBackward(torch.nn.Module):
    """Runs a model's forward and backward pass within one ``functional_call``."""

    def __init__(self, model: torch.nn.Module, progress: Callable[[], int]) -> None:
        super().__init__()
        self.model = model
        self._progress = progress

    def forward(self, args: Any, kwargs: Any) -> int:
        """Run the model's forward and backward pass; return the counter's value between them.

        The counter counts FLOPs or operators, so the result is the forward pass's part of them.
        """
        out = self.model(*args, **kwargs)
        forward = self._progress()
        if not (roots := _backward_roots(out)):
            raise ArgumentError(
                f"the model's output, of type {type(out).__name__}, has no tensor that requires a "
                "gradient; unfreeze a parameter, and return tensors or containers of tensors"
            )
        torch.autograd.backward([root.sum() for root in roots])
        return forward


def _backward_roots(output: Any) -> list[torch.Tensor]:
    """Return the tensors of a model's output from which the backward pass starts.

    The first candidate that has differentiable tensors wins: the ``loss`` entry, then each element
    of a tuple, or else the whole output.
    """
    loss = output.get("loss") if isinstance(output, Mapping) else getattr(output, "loss", None)
    for candidate in (loss, *(output if isinstance(output, tuple) else [output])):
        tensors: list[torch.Tensor] = []
        map_tensors(tensors.append, candidate)
        if roots := [tensor for tensor in tensors if tensor.requires_grad]:
            return roots
    return []


def _ready_at(
    trained: Sequence[torch.nn.Parameter],
    names: Mapping[torch.nn.Parameter, str],
    flops: float | Work | None,
) -> list[float]:
    """Return for each parameter the fraction of a pass after which its gradient is ready.

    Without a result of :func:`count_flops` it is estimated: the backward pass visits the parameters
    from last to first, in times proportional to their sizes.

    Example:
        >>> layers = [torch.nn.Parameter(torch.empty(size)) for size in (10, 20, 10)]
        >>> [round(share, 3) for share in _ready_at(layers, {}, None)]
        [1.0, 0.833, 0.5]
    """
    measured: Mapping[str, float] = getattr(flops, "ready", {})
    compiled = any(name.startswith(COMPILED_PREFIX) for name in names.values())
    total = sum(parameter.numel() for parameter in trained)
    remaining_elements = total
    fractions = []
    for parameter in trained:
        # A compiled model's gradients all appear at the fraction COMPILED of the backward pass,
        # which begins after the fraction FORWARD of the whole.
        # The total is 0 if this rank's shards are empty.
        backward_fraction = COMPILED if compiled else remaining_elements / max(1, total)
        name = names.get(parameter, "").removeprefix(COMPILED_PREFIX)
        fractions.append(measured.get(name, FORWARD + (1 - FORWARD) * backward_fraction))
        remaining_elements -= parameter.numel()
    return fractions
