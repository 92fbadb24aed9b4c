"""What the planner needs to know of a model: its tensors, and the operators of its passes."""

from __future__ import annotations

import functools
import math
import os
import re
import textwrap
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple, final

import torch

from dectool._io._paths import expand_home
from dectool._training._tensors import map_tensors
from dectool._training._torch_compat import unwrap_compiled
from dectool._utils._text import nearest
from dectool.errors import ArgumentError, ArgumentTypeError, DectoolError
from dectool.optim.flops import Profile, _profile, _ready_at
from dectool.planning import _configs
from dectool.planning._architectures import ARCHITECTURES
from dectool.planning._model_transforms import rewrite
from dectool.planning._recipe import Passes


class Tensor(NamedTuple):
    """A parameter."""

    name: str
    shape: tuple[int, ...]
    dtype: torch.dtype


class Layer(NamedTuple):
    """What FSDP gathers at once: its weights as they are used, and its gradients as sent [byte]."""

    weights: int
    gradients: int


@final
@dataclass(frozen=True)
class ModelSpec:
    """The description of a model.

    Attributes:
        name: Name for titles.
        tensors: The trained parameters.
        frozen: The other parameters.
        frozen_bytes: Size of the other parameters and the buffers [byte].
        profile: The operators of its passes, if they are known.
        half: The dtype of mixed precision, if it applies.
        samples: Samples of the batch, if known.
        length: Tokens of a sample, if known.
        has_batch: Whether the profile is that of the batch to plan, and not of a typical one.
        notes: What is assumed.
        obstacle: Why the passes could not be profiled, if that was tried.
        order: Names of all parameters, as the module lists them.
    """

    name: str
    tensors: tuple[Tensor, ...]
    frozen: tuple[Tensor, ...] = ()
    frozen_bytes: int = 0
    profile: Profile | None = None
    half: torch.dtype | None = None
    samples: int | None = None
    length: int | None = None
    has_batch: bool = False
    notes: tuple[str, ...] = ()
    obstacle: str = ""
    order: tuple[str, ...] = ()

    @property
    def parameters(self) -> int:
        """Number of trained elements."""
        return sum(math.prod(one.shape) for one in self.tensors)

    @property
    def nbytes(self) -> int:
        """Size of the trained parameters [byte]."""
        return sum(math.prod(one.shape) * one.dtype.itemsize for one in self.tensors)

    @property
    def itemsize(self) -> int:
        """Size of a parameter as the passes use it [byte]."""
        return (self.half or self.tensors[0].dtype).itemsize

    def list_layers(self, reduced: torch.dtype | None = None) -> list[Layer]:
        """Return each numbered block, and each tensor outside of any, in the module's order.

        Args:
            reduced: The dtype in which gradients are sent; default: that of their parameters.
        """
        trained, tensors = set(self.tensors), {one.name: one for one in self.tensors + self.frozen}
        elements, gradients = Counter[str](), Counter[str]()
        for one in map(tensors.__getitem__, self.order or tensors):
            layer = re.sub(r"(^|\.)(\d+)\..*", r"\1\2", one.name, count=1)
            elements[layer] += math.prod(one.shape)
            if one in trained:
                gradients[layer] += math.prod(one.shape) * (reduced or one.dtype).itemsize
        return [Layer(count * self.itemsize, gradients[name]) for name, count in elements.items()]

    def ready(self, done: Sequence[float]) -> list[float]:
        """Return for each tensor the fraction of the passes before its gradient is ready.

        Args:
            done: 0, and the cost of the profile's operators up to each.
        """
        sizes = [torch.empty(one.shape, device="meta") for one in self.tensors]
        shares = _ready_at(sizes, {}, None)  # type: ignore[arg-type]
        if self.profile is None or not done[-1]:
            return shares
        return [done[self.profile.ready.get(one.name, -1)] / done[-1] for one in self.tensors]

    @property
    def shape(self) -> str:
        """The batch in words."""
        return (
            f"{self.samples} x {self.length} tokens" if self.length else f"{self.samples} samples"
        )

    def with_typical_batch(self) -> ModelSpec:
        """Return the model with the batch of its profile as the one to plan."""
        if self.has_batch or self.profile is None:
            return self
        note = f"Assumed: a batch of {self.shape} per GPU; set it with batch= (--batch)."
        return replace(self, has_batch=True, notes=(*self.notes, note))

    def sharded(self, shards: int) -> ModelSpec:
        """Return the first shard of each tensor, as FSDP2 cuts the first axis."""
        tensors = [
            one._replace(shape=(-(-one.shape[0] // shards), *one.shape[1:])) if one.shape else one
            for one in self.tensors
        ]
        return replace(self, tensors=tuple(tensors))

    def merged(self, width: int | None = None) -> ModelSpec:
        """Return the model with few tensors, which is faster to simulate.

        Args:
            width: If given, only matrices that consist of square tiles of this side are merged, and
                vectors that consist of such runs.
        """
        sizes, kept = Counter[tuple[torch.dtype, bool]](), []
        for one in self.tensors:
            if width and (len(one.shape) > 2 or any(n % width for n in one.shape or (1,))):
                kept.append(one)
            else:
                sizes[one.dtype, bool(width) and len(one.shape) == 2] += math.prod(one.shape)
        joined = [
            Tensor("", (n // width, width) if width and matrix else (n,), dtype)
            for (dtype, matrix), n in sizes.items()
        ]
        return replace(self, tensors=(*joined, *kept))


@final
@dataclass(frozen=True, eq=False)
class Source:
    """A model as the user gave it, with its inputs or the size of its batch."""

    model: Any
    inputs: Any = None
    batch: tuple[int, ...] | None = None

    @functools.cached_property
    def _loaded(self) -> Any:
        """A module, a configuration, or a key of ``ARCHITECTURES``."""
        model = self.model
        if isinstance(model, (str, os.PathLike)):
            return _look_up(os.fspath(model))
        if isinstance(model, torch.nn.Module) or {"model_type", "to_dict"} <= {*dir(model)}:
            return model
        raise ArgumentTypeError(
            f"model is {model!r:.60}; pass a torch.nn.Module, a name such as 'bert-large', or a "
            "Hugging Face configuration"
        )

    def describe(self, passes: Passes) -> ModelSpec:
        """Return the description of the model under a recipe."""
        model, inputs, batch = self._loaded, self.inputs, self.batch
        if isinstance(model, torch.nn.Module):
            return _of_given(model, inputs, batch, passes)
        if not isinstance(model, str):
            found = _of_config(model, inputs, batch, passes)
            is_named = isinstance(self.model, str) and not os.path.exists(self.model)
            return replace(found, name=self.model) if is_named else found
        if inputs is not None:
            raise ArgumentError(
                "inputs applies only to a torch.nn.Module or a Hugging Face configuration, "
                f"but model is {self.model!r}; pass batch= instead"
            )
        return _of_name(model, batch, passes)

    def resized(self, batch: tuple[int, ...]) -> Source:
        """Return the source with other samples, and if that is given, another size of each."""
        inputs = self.inputs
        if inputs is not None:
            samples, length = _measure_inputs(inputs)

            def resize(x: torch.Tensor) -> torch.Tensor:
                if x.dim() and len(x) == samples:
                    x = x[torch.arange(batch[0]) % samples]
                if batch[1:] and x.dim() > 1 and x.shape[1] == length:
                    x = x[:, torch.arange(batch[1]) % length]
                return x

            inputs = map_tensors(resize, inputs)
        new = Source(self.model, inputs, (*batch, *(self.batch or ())[len(batch) :]))
        vars(new)["_loaded"] = self._loaded
        return new


def _look_up(text: str) -> Any:
    def key(name: str) -> str:
        return re.sub(r"[-_\s]", "", name.lower())

    for name in ARCHITECTURES:
        if key(name) == key(text):
            return name
    path = Path(expand_home(text))
    if path.is_dir() or path.suffix == ".json":
        return _configs.read_config(path / "config.json" if path.is_dir() else path)
    if _configs.HUB_NAME.fullmatch(text) and not path.exists():
        return _configs.read_config(_configs.download_config(text))
    raise ArgumentError(
        f"model {text!r} is neither a known name, a name on the Hugging Face Hub such as "
        "'google/flan-t5-base', nor a config.json or its directory; " + nearest(text, ARCHITECTURES)
    )


def _of_given(
    module: torch.nn.Module, inputs: Any, batch: tuple[int, ...] | None, passes: Passes
) -> ModelSpec:
    plain = unwrap_compiled(module)
    found = _of_module(
        plain, inputs, passes._replace(compile=passes.compile or plain is not module)
    )
    if found.obstacle:
        raise ArgumentError(
            f"{found.name} does not run with these inputs on meta tensors ({found.obstacle}); "
            "if it needs values, pass a model with real weights, or step_time without inputs"
        )
    # Recurrent layers take the time first.
    if batch and inputs is not None and batch[0] not in _find_inputs(inputs)[0].shape[:2]:
        raise ArgumentError(
            f"batch has {batch[0]} samples, but inputs has {found.samples}; for a module, the "
            "inputs determine the batch"
        )
    if batch is None:
        return found
    return replace(found, samples=batch[0], length=batch[1] if batch[1:] else found.length)


@functools.lru_cache(maxsize=16)
def _of_name(name: str, batch: tuple[int, ...] | None, passes: Passes) -> ModelSpec:
    kind = ARCHITECTURES[name]
    samples, length = (*(batch or [kind.samples]), kind.length)[:2]
    if kind.images and length < 32:
        raise ArgumentError(f"batch has images of side {length}, but {name} needs at least 32")
    with torch.device("meta"):
        module = kind.build()
    found = _of_module(module, kind.batch(samples, length), passes)
    if found.obstacle:
        raise ArgumentError(f"{name} does not accept batch={batch!r} ({found.obstacle})")
    notes = found.notes
    if batch and not batch[1:] and not kind.images:
        notes += (f"Assumed: {length} tokens per sample; set it as in batch='{samples}x{length}'.",)
    return replace(found, name=name, has_batch=batch is not None, notes=notes)


def _of_config(
    config: Any, inputs: Any, batch: tuple[int, ...] | None, passes: Passes
) -> ModelSpec:
    module, notes = _configs.build_model(config, fused_attention=passes.fused_attention)
    if inputs is not None:
        found = _of_given(module, inputs, batch, passes)
    else:
        example, tokens, assumed = _configs.make_example(module, batch)
        found = _of_module(module, example, passes)
        if found.profile is not None:
            found = replace(found, has_batch=batch is not None, length=tokens)
            notes += assumed
        elif batch is not None:  # it takes other inputs, or needs values
            found = replace(found, samples=batch[0], length=tokens)
    return replace(found, notes=(*found.notes, *notes))


def _of_module(module: torch.nn.Module, inputs: Any, passes: Passes) -> ModelSpec:
    if any(map(torch.nn.parameter.is_lazy, module.parameters())):
        raise ArgumentError("model has uninitialized lazy parameters; run one forward pass first")
    module = rewrite(module, passes.lora, passes.checkpointing if inputs is not None else None)
    trained = {name: p for name, p in module.named_parameters() if p.requires_grad}
    if not sum(p.numel() for p in trained.values()):
        raise ArgumentError("model has no parameter that requires a gradient; unfreeze some")
    dtype, half = passes.dtype, passes.half
    every = [
        Tensor(name, tuple(p.shape), dtype or p.dtype) for name, p in module.named_parameters()
    ]
    tensors = tuple(one for one in every if one.name in trained)
    if not any(one.dtype == torch.float32 for one in tensors):
        half = None
    frozen = sum(
        one.numel() * (dtype if dtype and one.is_floating_point() else one.dtype).itemsize
        for one in (*module.parameters(), *module.buffers())
        if not one.requires_grad
    )
    others = tuple(one for one in every if one.name not in trained)
    order = tuple(one.name for one in every)
    found = ModelSpec(type(module).__name__, tensors, others, frozen, half=half, order=order)
    note = "Assumed: the backward pass of a tensor takes a time proportional to its size."
    if inputs is None:
        return replace(found, notes=(note,))
    if isinstance(inputs, Mapping):
        batch: Any = (), dict(inputs)
    else:
        batch = tuple(inputs) if isinstance(inputs, (tuple, list)) else (inputs,), {}
    try:
        recorded = _profile(
            module,
            batch,
            *((None, half) if passes.gathered and half else (half, dtype)),
            tf32=passes.tf32,
            compile=passes.compile,
            fused_attention=passes.fused_attention,
            fused_loss=passes.fused_loss,
        )
    except (AttributeError, RuntimeError, TypeError, ValueError) as error:
        if isinstance(error, DectoolError) or not any(p.is_meta for p in module.parameters()):
            raise
        reason = f"{type(error).__name__}: {error}".partition("\n")[0]
        reason = textwrap.shorten(reason, 200, placeholder=" ...")
        return replace(
            found, notes=(f"The model's operators are unknown ({reason}).", note), obstacle=reason
        )
    samples, length = _measure_inputs(inputs)
    found = replace(found, profile=recorded, samples=samples, length=length, has_batch=True)
    idle = [one for one in tensors if one.name not in recorded.ready]
    if (count := sum(math.prod(one.shape) for one in idle)) < 0.01 * found.parameters:
        return found
    note = (
        f"{count:,} trained parameters, such as {idle[0].name}, get no gradient from this batch; "
        "they count in memory and traffic, but not in the time of the passes."
    )
    return replace(found, notes=(note,))


def _measure_inputs(inputs: Any) -> tuple[int | None, int | None]:
    """Return the samples of a batch, and the tokens of each."""
    given = _find_inputs(inputs)
    texts = [x for x in given if x.dim() == 2 and not x.is_floating_point()]
    return len(given[0]) or None, texts[0].shape[1] if texts else None


def _find_inputs(inputs: Any) -> list[torch.Tensor]:
    """Return the tensors of a batch that are not scalars, or else an empty one."""
    given: list[torch.Tensor] = []
    map_tensors(given.append, inputs)
    return [x for x in given if x.dim()] or [torch.empty(0)]
