"""Applies LoRA and activation checkpointing to a copy of a module."""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import nn
from torch.utils import checkpoint

from dectool._training._torch_compat import FUSED_ATTENTION
from dectool.errors import ArgumentError

_PRODUCTS = ("mm", "addmm", "convolution", "_grouped_mm")


def rewrite(module: nn.Module, lora: int | None, checkpointing: str | float | None) -> nn.Module:
    """Return the module as a recipe trains it; it shares the original's memory.

    Raises:
        ArgumentError: The module has no layers to which the recipe applies.
    """
    if lora is None and checkpointing is None:
        return module
    shared: dict[int, Any] = {id(one): one for one in module.buffers()}
    for one in module.parameters():
        shared[id(one)] = nn.Parameter(one.detach(), one.requires_grad and lora is None)
    module = copy.deepcopy(module, shared)
    blocks = list(_find_blocks(module))
    blocks = [one for one in blocks if any(one.children())] or blocks
    if lora is not None:
        inner = [layer for block in blocks or [module] for layer in block.modules()]
        # Hugging Face's Conv1D is a linear layer with a transposed weight.
        layers = [one for one in inner if type(one).__name__ in ("Linear", "Conv1D")]
        if not layers:
            raise ArgumentError(
                f"lora={lora} needs linear layers, but the blocks of the model have none; pass a "
                "module with adapters of its own, and its other parameters frozen"
            )
        for layer in dict.fromkeys(layers):
            _add_adapter(layer, lora)
    if checkpointing is not None:
        if not blocks:
            raise ArgumentError(
                f"checkpointing={checkpointing!r} applies to the blocks in a ModuleList or "
                "Sequential, but the model has none; call torch.utils.checkpoint in its forward()"
            )
        for block in _spread(blocks, 1.0 if isinstance(checkpointing, str) else checkpointing):
            block.forward = _checkpoint(block.forward, selective=checkpointing == "selective")
        for config in (getattr(one, "config", None) for one in module.modules()):
            if getattr(config, "use_cache", False):  # a recomputation would extend the cache
                config.use_cache = False  # type: ignore[union-attr]
    return module


def _find_blocks(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the outermost members of containers that have parameters."""
    members = [one for one in module.children() if any(True for _ in one.parameters())]
    is_container = isinstance(module, nn.ModuleList | nn.Sequential)
    for one in members:
        is_stage = type(one) in (nn.ModuleList, nn.Sequential) and any(
            any(inner.children()) for inner in one.children()
        )
        if is_container and not is_stage and not isinstance(one, nn.ModuleList):
            yield one
        else:
            yield from _find_blocks(one)


def _spread(blocks: list[nn.Module], fraction: float) -> list[nn.Module]:
    """Return a fraction of the blocks, at least one; they are evenly spaced, up to the last."""
    count = max(1, round(fraction * len(blocks)))
    return [blocks[k * len(blocks) // count - 1] for k in range(1, count + 1)]


def _add_adapter(layer: Any, rank: int) -> None:
    """Add B A x to the layer's output (E. Hu et al., LoRA, ICLR 2022)."""
    outputs, inputs = layer.weight.shape[:: 1 if isinstance(layer, nn.Linear) else -1]
    layer.lora_A = nn.Parameter(layer.weight.new_zeros(rank, inputs))
    layer.lora_B = nn.Parameter(layer.weight.new_zeros(outputs, rank))

    def adapt(layer: Any, args: Any, out: torch.Tensor) -> torch.Tensor:
        linear = nn.functional.linear
        return out + linear(linear(args[0], layer.lora_A), layer.lora_B) * 2.0

    layer.register_forward_hook(adapt)


def _checkpoint(forward: Callable[..., Any], *, selective: bool) -> Callable[..., Any]:
    options: dict[str, Any] = {"context_fn": _keep_selected} if selective else {}

    def run(*args: Any, **named: Any) -> Any:
        bound = functools.partial(forward, **named)
        return checkpoint.checkpoint(
            bound, *args, use_reentrant=False, preserve_rng_state=False, **options
        )

    return run


def _keep_selected() -> Any:
    """Keep the results of attention and of every second product, as torchtitan does."""
    counts = {False: 0, True: 0}

    def decide(context: Any, op: Any, *args: Any, **named: Any) -> Any:
        is_product = op.overloadpacket.__name__ in _PRODUCTS
        counts[context.is_recompute] += is_product
        keeps = counts[context.is_recompute] % 2 if is_product else op is FUSED_ATTENTION
        policies = checkpoint.CheckpointPolicy
        return policies.MUST_SAVE if keeps else policies.PREFER_RECOMPUTE

    # Blocks change results in place, which is harmless without values.
    create: Any = checkpoint.create_selective_checkpoint_contexts
    return create(decide, allow_cache_entry_mutation=True)
