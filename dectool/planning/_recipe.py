"""The recipe: how one worker trains, which ``plan`` and ``compare`` take in the same words."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from fractions import Fraction
from numbers import Integral
from typing import Any, NamedTuple, final

import torch

from dectool._training._torch_compat import allows_tf32
from dectool._utils._checks import check_flag, check_int
from dectool._utils._text import nearest
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.sim import Fabric

Factory = Callable[[Iterable[torch.nn.Parameter]], torch.optim.Optimizer]


def _fused_adamw(parameters: Iterable[torch.nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.AdamW(parameters, fused=True)


OPTIMIZERS: dict[str, Factory] = {
    "adamw": torch.optim.AdamW,
    "fused-adamw": _fused_adamw,
    "adam": torch.optim.Adam,
    "sgd": functools.partial(torch.optim.SGD, lr=0.1, momentum=0.9),
}

SHARDINGS = (None, "optimizer", "node", "all")
CHECKPOINTINGS = (None, "selective", "full")
FUSED_LOSSES = (None, "softmax", "linear")

_DTYPES = {name: getattr(torch, name) for name in ("float32", "bfloat16", "float16", "float64")}
_DTYPES |= {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}


class Passes(NamedTuple):
    """The part of a recipe that determines the operators of the forward and backward pass.

    Attributes:
        dtype: Of the parameters and gradients; ``None`` for the model's own.
        half: Of autocast; ``None`` for none.
        gathered: Whether the passes see parameters in ``half``, as under FSDP2's mixed precision.
    """

    dtype: torch.dtype | None = None
    half: torch.dtype | None = None
    gathered: bool = False
    tf32: bool = False
    compile: bool = False
    fused_attention: bool = True
    checkpointing: str | float | None = None
    lora: int | None = None
    fused_loss: str | None = None


@final
@dataclass(frozen=True)
class Recipe:
    """The arguments of :func:`dectool.plan` that describe a worker's training, checked.

    Raises:
        ArgumentError: A value is invalid.
        ArgumentTypeError: A value has the wrong type.
    """

    shard: Any = None
    checkpointing: Any = None
    accumulate: int = 1
    dtype: Any = None
    autocast: bool = True
    master_weights: bool = True
    tf32: bool | None = None
    compile: bool = False
    fused_attention: bool = True
    lora: int | None = None
    optimizer: Any = "adamw"
    fused_loss: Any = None
    reduce_dtype: Any = None

    def __post_init__(self) -> None:
        for name in ("autocast", "master_weights", "compile", "fused_attention"):
            check_flag(name, getattr(self, name))
        if self.tf32 is not None:
            check_flag("tf32", self.tf32)
        vars(self).update(
            shard=_check_shard(self.shard),
            checkpointing=_check_checkpointing(self.checkpointing),
            accumulate=check_int("accumulate", self.accumulate, 1),
            dtype=_check_dtype("dtype", self.dtype),
            tf32=allows_tf32(convolution=False) if self.tf32 is None else self.tf32,
            lora=None if self.lora is None else check_int("lora", self.lora, 1),
            optimizer=_check_optimizer(self.optimizer),
            fused_loss=_check_fused_loss(self.fused_loss),
            reduce_dtype=_check_dtype("reduce_dtype", self.reduce_dtype),
        )

    def replace(self, changes: Mapping[str, Any]) -> Recipe:
        """Return the recipe with other values, whose names come from the user."""
        names = [one.name for one in dataclasses.fields(self)]
        for name in changes.keys() - names:
            raise ArgumentError(f"a recipe has no {name!r}; {nearest(name, names)}")
        return dataclasses.replace(self, **changes)

    def count_shards(self, fabric: Fabric) -> int:
        """Return the number of ranks that form one worker.

        Raises:
            ArgumentError: The cluster cannot be divided into such workers.
        """
        shard, sizes = self.shard, fabric.node_sizes
        if shard is None:
            return 1
        if len(set(sizes)) > 1 or (shard == "node" and sizes[0] == 1):
            raise ArgumentError(
                f"shard={shard!r} needs nodes of the same size"
                f"{', with several ranks each' if shard == 'node' else ''}, but "
                f"ranks_per_node={fabric.ranks_per_node}; set ranks_per_node (--ranks-per-node)"
            )
        if isinstance(shard, str):
            return sizes[0] if shard == "node" else fabric.size
        if shard % sizes[0] or fabric.size % shard:
            raise ArgumentError(
                f"shard={shard} must be a multiple of the {sizes[0]} ranks of a node, and divide "
                f"the cluster's {fabric.size}; for smaller workers, lower ranks_per_node"
            )
        return int(shard)

    def uses_fsdp(self, fabric: Fabric) -> bool:
        """Return whether the parameters are sharded."""
        return self.shard != "optimizer" and self.count_shards(fabric) > 1

    def get_passes(self, fabric: Fabric) -> Passes:
        """Return how the passes run; autocast uses bfloat16 if all GPUs have it."""
        gpus = set(fabric._gpus())
        halves = [one for one in ("bfloat16", "float16") if all(one in gpu.flops for gpu in gpus)]
        return Passes(
            self.dtype,
            _DTYPES[halves[0]] if self.autocast and halves else None,
            self.uses_fsdp(fabric),
            bool(self.tf32),
            self.compile,
            self.fused_attention,
            self.checkpointing,
            self.lora,
            self.fused_loss,
        )


def _check_shard(value: Any) -> str | int | None:
    if isinstance(value, str):
        value = value.strip().lower()
        value = int(value) if value.isdecimal() else None if value == "none" else value
    if type(value) is not bool and isinstance(value, Integral):
        return None if value == 1 else check_int("shard", value, 1)
    if value not in SHARDINGS:
        raise ArgumentError(
            f"shard={value!r} must be 'none', 'optimizer' (ZeRO-1), 'node' (FSDP2 within each "
            "node), 'all' (FSDP2 over the cluster), or the number of ranks in a worker"
        )
    return value  # type: ignore[no-any-return]


def _check_checkpointing(value: Any) -> str | float | None:
    if isinstance(value, bool):
        return "full" if value else None
    name = str(value).lower()
    if name == "none" or name in CHECKPOINTINGS:
        return None if name == "none" else name
    with contextlib.suppress(ValueError, ZeroDivisionError):
        if 0 <= (fraction := Fraction(name)) <= 1:
            return "full" if fraction == 1 else float(fraction) or None
    raise ArgumentError(
        f"checkpointing={value!r} must be 'none', 'selective', 'full', or the fraction of the "
        "blocks that are recomputed, as 0.5 or '1/3'"
    )


def _check_fused_loss(value: Any) -> str | None:
    if isinstance(value, bool):
        return "softmax" if value else None
    name = str(value).lower()
    if name != "none" and name not in FUSED_LOSSES:
        raise ArgumentError(
            f"fused_loss={value!r} must be 'none', 'softmax' (no float32 copies of the logits) or "
            "'linear' (the logits exist only in chunks)"
        )
    return None if name == "none" else name


def _check_dtype(key: str, value: Any) -> torch.dtype | None:
    name = str(value).removeprefix("torch.").lower()
    if value is not None and name not in _DTYPES:
        is_tf32 = key == "dtype" and name == "tf32"
        advice = "pass tf32=True (--tf32)" if is_tf32 else nearest(name, _DTYPES)
        advice = "8-bit training is not modeled; use bfloat16" if "8" in name else advice
        raise ArgumentError(f"{key}={value!r} is not supported; {advice}")
    return _DTYPES.get(name)


def _check_optimizer(value: Any) -> Any:
    if isinstance(value, str):
        if (name := value.lower().replace("_", "-")) not in OPTIMIZERS:
            raise ArgumentError(f"optimizer={value!r} is unknown; {nearest(value, OPTIMIZERS)}")
        return OPTIMIZERS[name]
    if not callable(value):
        raise ArgumentTypeError(
            f"optimizer={value!r:.60} must be a name, or a function from parameters to an optimizer"
        )
    return value
