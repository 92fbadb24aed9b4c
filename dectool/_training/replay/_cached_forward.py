"""Cheap forward and backward passes, with which a restarted rank catches up with the others.

Invariant: a cached output has the structure and shapes of the real one, and gives every trained
parameter a gradient of zero. If the shapes cannot be inferred, the module is called.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, final

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from dectool._utils._torch_compat import version

_MAX_OUTPUTS = 16
"""Most outputs that are kept."""
_MIN_EXAMPLES = 4
"""Number of input sizes from whose outputs the shapes for other sizes are inferred."""


class _Anchor(torch.autograd.Function):
    """A scalar that depends on parameters, whose gradients come from a function."""

    @staticmethod
    def forward(ctx: Any, zeros: Callable[[Tensor], Tensor], *parameters: Tensor) -> Tensor:
        ctx.zeros = zeros
        ctx.parameters = parameters
        return torch.zeros(())

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        return None, *map(ctx.zeros, ctx.parameters)


class _Attach(torch.autograd.Function):
    """Makes a tensor depend on an anchor and on inputs, with gradients of zero."""

    @staticmethod
    def forward(ctx: Any, output: Tensor, anchor: Tensor, *inputs: Tensor) -> Tensor:
        ctx.anchor = anchor
        ctx.inputs = inputs
        return output.clone()

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        zeros = map(torch.zeros_like, ctx.inputs)
        # A gradient penalty differentiates these again.
        return None, torch.zeros(()), *(_attach(x, ctx.anchor) for x in zeros)


_attach: Callable[..., Tensor] = _Attach.apply


@final
class _ConvertOnCopy(TorchFunctionMode):
    """Lets ``copy.deepcopy`` convert each tensor, in whatever object it finds one."""

    def __init__(self, convert: Callable[[Tensor], Tensor]) -> None:
        self._convert = convert

    def __torch_function__(
        self, func: Any, types: object, args: Any = (), kwargs: Any = None
    ) -> Any:
        if func is Tensor.__deepcopy__:
            return self._convert(args[0])
        return func(*args, **(kwargs or {}))


def _find_leaves(value: object, path: str = "", depth: int = 0) -> Iterator[tuple[str, object]]:
    """Yield what the arguments of a call contain, each with its place."""
    if isinstance(value, (Tensor, torch.nn.Module)) or depth > 6:
        yield path, value
    elif isinstance(value, (list, tuple)):
        for index, item in enumerate(value):
            yield from _find_leaves(item, f"{path}[{index}]", depth + 1)
    elif isinstance(value, Mapping) or getattr(value, "__dict__", None):
        for key, item in (value if isinstance(value, Mapping) else vars(value)).items():
            yield from _find_leaves(item, f"{path}.{key}", depth + 1)
    elif isinstance(value, str) and depth > 2:  # data such as a caption, and no option
        yield path, str
    else:
        yield path, value


class _CachedOutput(NamedTuple):
    """An output, with the sizes of the inputs and its own tensors; those require no gradient."""

    sizes: tuple[int, ...]
    output: object
    tensors: list[Tensor]
    differentiable: list[bool]


def _infer_shapes(
    examples: Sequence[_CachedOutput], sizes: Sequence[int]
) -> list[list[int]] | None:
    """Return the shapes of the output's tensors, if the examples leave no doubt.

    Each dimension is constant, or a size of the inputs or the product of two, plus a constant.
    """
    # A column has one input size in each example and, last, in the present call.
    columns = [*zip(*(example.sizes for example in examples), sizes, strict=True)]
    varies_for_first_time = any(len(set(column[:-1])) == 1 < len(set(column)) for column in columns)
    if (
        varies_for_first_time
        or len({tuple(x.dim() for x in example.tensors) for example in examples}) > 1
    ):
        return None
    terms = {(1,) * (len(examples) + 1), *columns}
    terms |= {tuple(map(int.__mul__, a, b, strict=False)) for a in terms for b in terms}
    shapes: list[list[int]] = []
    for tensors in zip(*(example.tensors for example in examples), strict=True):
        shapes.append([])
        for seen in zip(*(x.shape for x in tensors), strict=True):
            # A term fits if the dimension differs from it by the same constant in all examples.
            fits = (
                term for term in terms if len({*map(int.__sub__, seen, term, strict=False)}) == 1
            )
            candidates = {term[-1] + seen[0] - term[0] for term in fits}
            if len(candidates) != 1 or min(candidates) < 0:
                return None
            shapes[-1] += candidates
    return shapes


def _resize(x: Tensor, shape: Sequence[int]) -> Tensor:
    """Repeat or cut a tensor, so that its values stay in their range."""
    if not x.numel():
        return x.new_zeros(shape)
    for dim, size in enumerate(shape):
        if size != x.shape[dim]:
            x = x.index_select(dim, torch.arange(size, device=x.device) % x.shape[dim])
    return x


@final
class CachedForward:
    """Returns what a module has returned before, in the shapes that it would have now.

    The results of dry steps are not used, and a rank that computed them would never catch up.

    Args:
        module: The module.
        compute: Computes its output; default: the module itself.
    """

    def __init__(self, module: torch.nn.Module, compute: Callable[..., Any] | None = None) -> None:
        self._module = module
        self._compute = module if compute is None else compute
        self._examples: dict[str, list[_CachedOutput]] = {}
        self._zeros: dict[Tensor, tuple[Tensor, int]] = {}

    def clear(self) -> None:
        """Free the outputs and the gradients."""
        self._examples.clear()
        self._zeros.clear()

    def _zero_gradient(self, parameter: Tensor) -> Tensor:
        """Return zeros without allocating them again; scripts and scalers expect a gradient."""
        zeros, cleared = self._zeros.get(parameter) or (torch.empty_like(parameter), -1)
        # The script may have written to the gradient, which shares this memory.
        if version(zeros) != cleared:
            self._zeros[parameter] = zeros.zero_(), version(zeros)
        return zeros.detach()  # autograd copies a gradient that has another reference

    def _copy(self, output: object, convert: Callable[[Tensor], Tensor]) -> object:
        """Deep-copy an output and convert its tensors; modules and parameters are shared."""
        shared = {
            id(member): member for member in (*self._module.modules(), *self._module.parameters())
        }
        with _ConvertOnCopy(convert):
            return copy.deepcopy(output, shared)

    def _record_example(self, output: object, sizes: tuple[int, ...]) -> _CachedOutput:
        """Return a detached copy of an output, for inputs of the given sizes."""
        tensors = []
        differentiable = []

        def keep(x: Tensor) -> Tensor:
            tensors.append(x.detach().clone())
            differentiable.append(x.requires_grad)
            return tensors[-1]

        return _CachedOutput(sizes, self._copy(output, keep), tensors, differentiable)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def __call__(self, inputs: Sequence[object], keywords: Mapping[str, object]) -> object:
        """Return the output of the module, or one like it."""
        kinds = list[object]()
        numbers = list[int]()
        sources = list[Tensor]()
        for path, x in _find_leaves((inputs, keywords)):
            if isinstance(x, Tensor):
                kinds.append((path, x.dim(), x.dtype))
                numbers += () if x.is_nested else x.shape
                sources += [x] if x.requires_grad else []
            else:
                kinds.append((path, x if isinstance(x, (bool, str)) else type(x)))
                numbers += [x] if type(x) is int else []
        key = repr(kinds)
        sizes = tuple(numbers)
        examples = self._examples.get(key, [])
        shapes = None
        example = next((known for known in examples if known.sizes == sizes), None)
        if example is None and len(examples) >= _MIN_EXAMPLES:
            shapes = _infer_shapes(examples, sizes)
            example = None if shapes is None else examples[-1]
        if example is not None:
            return self._replay_example(example, shapes, sources)
        output = self._compute(*inputs, **keywords)
        if sum(map(len, self._examples.values())) < _MAX_OUTPUTS:
            with suppress(TypeError, RuntimeError, copy.Error):  # it holds a lock or a generator
                self._examples[key] = [*examples, self._record_example(output, sizes)]
        return output

    def _replay_example(
        self, example: _CachedOutput, shapes: list[list[int]] | None, sources: Sequence[Tensor]
    ) -> object:
        """Return a copy of a recorded output, attached to the parameters and to ``sources``."""
        trained = [p for p in self._module.parameters() if p.requires_grad]
        anchor = _Anchor.apply(self._zero_gradient, *trained)
        places = {id(x): index for index, x in enumerate(example.tensors)}

        def renew(x: Tensor) -> Tensor:
            index = places[id(x)]
            x = x if shapes is None else _resize(x, shapes[index])
            return _attach(x, anchor, *sources) if example.differentiable[index] else x.clone()

        return self._copy(example.output, renew)
