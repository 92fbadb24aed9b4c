"""Cheap forward and backward passes, with which a restarted rank catches up with the others."""

from __future__ import annotations

from typing import Any, final

import torch

from dectool._utils._torch_compat import pytree

_MOST = 16
"""Number of input shapes whose outputs are kept."""


class _Attach(torch.autograd.Function):
    """Makes a tensor depend on parameters, whose gradients are then zero."""

    @staticmethod
    def forward(ctx: Any, output: torch.Tensor, *parameters: torch.Tensor) -> torch.Tensor:
        ctx.parameters = parameters
        return output.clone()

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> Any:
        return None, *map(torch.zeros_like, ctx.parameters)


@final
class StandIn:
    """Returns what a module has returned before for inputs of the same shapes.

    The results of dry steps are not used, and a rank that computed them would never catch up.
    """

    def __init__(self, module: torch.nn.Module) -> None:
        self._module = module
        self._outputs: dict[str, tuple[list[Any], Any, list[bool]]] = {}

    def clear(self) -> None:
        """Free the outputs."""
        self._outputs.clear()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def __call__(self, inputs: Any, keywords: Any) -> Any:
        """Return the output of the module, or one like it."""
        leaves, structure = pytree.tree_flatten((inputs, keywords))
        shapes = [x.shape if isinstance(x, torch.Tensor) else x for x in leaves]
        key = repr((shapes, structure))
        if key not in self._outputs:
            output = self._module(*inputs, **keywords)
            leaves, structure = pytree.tree_flatten(output)
            # An unknown object could hold tensors of a graph that is freed by the backward pass.
            if all(isinstance(x, (torch.Tensor, int, float, str, type(None))) for x in leaves):
                kept = [x.detach().clone() if isinstance(x, torch.Tensor) else x for x in leaves]
                flags = [isinstance(x, torch.Tensor) and x.requires_grad for x in leaves]
                if len(self._outputs) < _MOST:
                    self._outputs[key] = kept, structure, flags
            return output
        kept, structure, flags = self._outputs[key]
        trained = [p for p in self._module.parameters() if p.requires_grad]
        copies = [
            _Attach.apply(x, *trained) if flag else x.clone() if isinstance(x, torch.Tensor) else x  # type: ignore[no-untyped-call]
            for x, flag in zip(kept, flags, strict=True)
        ]
        return pytree.tree_unflatten(copies, structure)
