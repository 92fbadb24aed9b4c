"""Migration of format 1 checkpoints, in memory."""

from __future__ import annotations

import ast
import re
from typing import Any

from dectool.errors import ArgumentError
from dectool.optim._checkpoint._manifest import Manifest
from dectool.optim._engine import _serialization
from dectool.optim._optimizer import DistributedOptimizer


def migrate(
    tree: dict[str, Any], manifest: Manifest, rank: int, optimizer: DistributedOptimizer
) -> dict[str, Any]:
    """Return the content of a rank's file in the current form.

    Format 1 has the model's parameters and buffers instead of its ``state_dict``, the strategy's
    state next to the optimizer's, and only PyTorch's RNG.

    Raises:
        ArgumentError: It was saved with another strategy.
    """
    strategy = optimizer._strategy
    if not same_strategy(manifest.strategy, repr(strategy)):
        raise ArgumentError(
            f"the checkpoint was saved with {manifest.strategy}, but the optimizer has "
            f"{strategy!r}; use the same strategy"
        )
    # The strategy's state, in the form in which an optimizer's state_dict now holds it.
    entry = {
        "format": 1,
        "strategy": _serialization.identity(strategy),
        "step": manifest.step,
        "rank": rank,
        "world_size": manifest.ranks,
        "state": _serialization.encode(tree["strategy"], "strategy"),
        "windows": _serialization.encode(tree["windows"], "windows"),
    }
    return {
        "tensors": tree["model"],
        "optimizer": {**tree["optimizer"], _serialization.KEY: entry},
        "optimizers": {},
        "others": tree["others"],
        "rng": {"torch": tree["random"], "device": tree.get("random on the GPU"), "comm": {}},
    }


def same_strategy(saved: str, current: str) -> bool:
    """Compare two ``repr`` strings by class names and by the fields that both have.

    Example:
        >>> same_strategy("PowerSGD(rank=1)", "PowerSGD(rank=1, warmup=0)")
        True
        >>> same_strategy("DGD(lr=<function <lambda> at 0x1>)", "DGD(lr=<function f at 0x2>)")
        True
        >>> same_strategy("PerNode(between=DiLoCo(every=4))", "PerNode(between=DiLoCo(every=5))")
        False
    """
    try:
        return _same(_parse(saved), _parse(current))
    except SyntaxError:
        return saved == current


def _parse(text: str) -> ast.expr:
    """Parse a ``repr``, with a placeholder for each ``<object at 0x...>``."""
    # Repeat from the inside out, since they nest, as in "<function <lambda> at 0x1>".
    replaced = 1
    while replaced:
        text, replaced = re.subn(r"<[^<>]*>", "_", text)
    return ast.parse(text, mode="eval").body


def _same(a: ast.expr, b: ast.expr) -> bool:
    """Compare two expressions, ignoring keyword arguments that only one of them has."""
    if not (isinstance(a, ast.Call) and isinstance(b, ast.Call)):
        return ast.dump(a) == ast.dump(b)
    fields = {keyword.arg: keyword.value for keyword in b.keywords}
    return all(map(_same, [a.func, *a.args], [b.func, *b.args], strict=False)) and all(
        _same(keyword.value, fields[keyword.arg]) for keyword in a.keywords if keyword.arg in fields
    )
