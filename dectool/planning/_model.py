"""What the planner needs to know of a model: its tensors, and the operators of its passes."""

from __future__ import annotations

import functools
import itertools
import json
import math
import os
import re
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple, final

import torch

from dectool._utils._optional import require
from dectool._utils._text import nearest
from dectool._utils._torch_compat import unwrap_compiled
from dectool._utils._work import Operator
from dectool.errors import ArgumentError, ArgumentTypeError, DataError, DectoolError
from dectool.optim.flops import Profile, _map_tensors, profile, ready_at
from dectool.planning._architectures import ARCHITECTURES

_TOKENS = 1024
"""Length of a text for a Hugging Face configuration, if no batch is given."""


class Tensor(NamedTuple):
    """A parameter."""

    name: str
    shape: tuple[int, ...]
    dtype: torch.dtype


class Precision(NamedTuple):
    """How a model computes.

    Attributes:
        dtype: Of the parameters and gradients; ``None`` for the model's own.
        half: Of autocast; ``None`` for none.
        gathered: Whether the passes see parameters in ``half``, as under FSDP2's mixed precision.
    """

    dtype: torch.dtype | None = None
    half: torch.dtype | None = None
    gathered: bool = False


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

    def count_layers(self, *, frozen: bool) -> list[int]:
        """Return the elements of each numbered block, and of each tensor outside of any."""
        sizes = Counter[str]()
        for one in self.tensors + self.frozen * frozen:
            sizes[re.sub(r"(^|\.)(\d+)\..*", r"\1\2", one.name, count=1)] += math.prod(one.shape)
        return list(sizes.values())

    def ready(self, cost: Callable[[Operator], float]) -> list[float]:
        """Return for each tensor the fraction of the passes' cost before its gradient is ready."""
        sizes = [torch.empty(one.shape, device="meta") for one in self.tensors]
        shares = ready_at(sizes, {}, None)  # type: ignore[arg-type]
        if self.profile is None:
            return shares
        done, counts = (
            [0.0, *itertools.accumulate(map(cost, self.profile.operators))],
            self.profile.ready,
        )
        if not done[-1]:
            return shares
        return [done[counts.get(one.name, -1)] / done[-1] for one in self.tensors]

    def with_typical_batch(self) -> ModelSpec:
        """Return the model with the batch of its profile as the one to plan."""
        if self.has_batch or self.profile is None:
            return self
        size = (
            f"{self.samples} x {self.length} tokens" if self.length else f"{self.samples} samples"
        )
        note = f"Assumed: a batch of {size} per GPU; set it with batch= (--batch)."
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


def describe(
    model: Any, inputs: Any, batch: tuple[int, ...] | None, precision: Precision
) -> ModelSpec:
    """Return the description of a module, a name, or a Hugging Face configuration or its file."""
    if isinstance(model, torch.nn.Module):
        found = _of_module(unwrap_compiled(model), inputs, precision)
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
    if isinstance(model, (str, os.PathLike)):
        return _of_text(os.fspath(model), inputs, batch, precision)
    if hasattr(model, "model_type") and hasattr(model, "to_dict"):
        return _of_config(model, inputs, batch, precision)
    raise ArgumentTypeError(
        f"model is {model!r:.60}; pass a torch.nn.Module, a name such as 'bert-large', or a "
        "Hugging Face configuration"
    )


def _of_text(
    text: str, inputs: Any, batch: tuple[int, ...] | None, precision: Precision
) -> ModelSpec:
    def key(name: str) -> str:
        return re.sub(r"[-_\s]", "", name.lower())

    for name in ARCHITECTURES:
        if key(name) == key(text):
            if inputs is not None:
                raise ArgumentError(
                    "inputs applies only to a torch.nn.Module or a Hugging Face configuration, "
                    f"but model is {text!r}; pass batch= instead"
                )
            return _of_name(name, batch, precision)
    path = Path(text).expanduser()
    if path.is_dir() or path.suffix == ".json":
        config = _read_config(path / "config.json" if path.is_dir() else path)
        return _of_config(config, inputs, batch, precision)
    raise ArgumentError(
        f"model {text!r} is neither a known name nor a Hugging Face config.json or its directory; "
        + nearest(text, ARCHITECTURES)
    )


@functools.lru_cache(maxsize=16)
def _of_name(name: str, batch: tuple[int, ...] | None, precision: Precision) -> ModelSpec:
    kind = ARCHITECTURES[name]
    samples, length = (*(batch or [kind.samples]), kind.length)[:2]
    if kind.images and length < 32:
        raise ArgumentError(f"batch has images of side {length}, but {name} needs at least 32")
    with torch.device("meta"):
        module = kind.build()
    found = _of_module(module, kind.batch(samples, length), precision)
    if found.obstacle:
        raise ArgumentError(f"{name} does not accept batch={batch!r} ({found.obstacle})")
    return replace(found, name=name, has_batch=batch is not None)


def _read_config(path: Path) -> Any:
    try:
        entries = json.loads(path.read_bytes())
    except ValueError as error:
        raise DataError(f"{path} is not valid JSON: {error}") from None
    transformers = require("transformers", extra="transformers", purpose="a Hugging Face config")
    kind = entries.get("model_type") if isinstance(entries, dict) else None
    if not isinstance(kind, str) or kind not in transformers.CONFIG_MAPPING:
        raise DataError(
            f"{path} has model_type={kind!r}, which transformers does not define; pass the "
            "config.json of a built-in architecture, or build the model in a function"
        )
    return transformers.CONFIG_MAPPING[kind].from_dict(entries)


def _of_config(
    config: Any, inputs: Any, batch: tuple[int, ...] | None, precision: Precision
) -> ModelSpec:
    """Build the configuration's architecture on the meta device, in float32."""
    transformers = require("transformers", extra="transformers", purpose="a Hugging Face config")
    kind = getattr(transformers, (config.architectures or [""])[0], None)
    with torch.device("meta"):
        module = (
            transformers.AutoModel.from_config(config) if kind is None else kind(config)
        ).float()
    typical = min(_TOKENS, getattr(config, "max_position_embeddings", None) or _TOKENS)
    tokens = torch.zeros((*(batch or [1]), typical)[:2], dtype=torch.int64)
    texts: dict[str, Any] = {"input_ids": tokens}
    if re.search("ForCausalLM|LMHead|MaskedLM|ConditionalGeneration", type(module).__name__):
        texts["labels"] = tokens
    if inputs is not None:
        found = describe(module.train(), inputs, batch, precision)
    elif (found := _of_module(module.train(), texts, precision)).profile is not None:
        found = replace(found, has_batch=batch is not None)
    elif batch is not None:  # it takes no text, or needs values
        found = replace(found, samples=len(tokens), length=tokens.shape[1])
    if kind is None:
        note = (
            f"The configuration names no known class in `architectures`, so {found.name} is "
            "planned without an output head."
        )
        found = replace(found, notes=(*found.notes, note))
    return found


def _of_module(module: torch.nn.Module, inputs: Any, precision: Precision) -> ModelSpec:
    trained = {name: p for name, p in module.named_parameters() if p.requires_grad}
    if any(map(torch.nn.parameter.is_lazy, module.parameters())):
        raise ArgumentError("model has uninitialized lazy parameters; run one forward pass first")
    if not sum(p.numel() for p in trained.values()):
        raise ArgumentError("model has no parameter that requires a gradient; unfreeze some")
    dtype, half, gathered = precision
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
    found = ModelSpec(type(module).__name__, tensors, others, frozen, half=half)
    note = "Assumed: the backward pass of a tensor takes a time proportional to its size."
    if inputs is None:
        return replace(found, notes=(note,))
    if isinstance(inputs, Mapping):
        batch: Any = (), dict(inputs)
    else:
        batch = tuple(inputs) if isinstance(inputs, (tuple, list)) else (inputs,), {}
    try:
        passes = profile(module, batch, *((None, half) if gathered and half else (half, dtype)))
    except (AttributeError, RuntimeError, TypeError, ValueError) as error:
        if isinstance(error, DectoolError) or not any(p.is_meta for p in module.parameters()):
            raise
        reason = f"{type(error).__name__}: {error}".partition("\n")[0][:200]
        notes = (f"The model's operators are unknown ({reason}).", note)
        return replace(found, notes=notes, obstacle=reason)
    given = _find_inputs(inputs)
    texts = [x for x in given if x.dim() == 2 and not x.is_floating_point()]
    samples, length = len(given[0]) or None, texts[0].shape[1] if texts else None
    return replace(found, profile=passes, samples=samples, length=length, has_batch=True)


def _find_inputs(inputs: Any) -> list[torch.Tensor]:
    """Return the tensors of a batch that are not scalars, or else an empty one."""
    given: list[torch.Tensor] = []
    _map_tensors(given.append, inputs)
    return [x for x in given if x.dim()] or [torch.empty(0)]
