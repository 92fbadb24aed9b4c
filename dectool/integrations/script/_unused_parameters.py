"""Lets PyTorch's DDP finish a backward pass that has not reached all parameters.

``find_unused_parameters=True`` would cost every script a graph search and an all-reduce per step.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any, final

import torch
from torch.utils.hooks import RemovableHandle, unserializable_hook

from dectool._training import _torch_compat


@final
class UnusedParameters:
    """Gives a wrapper's reducer zeros for the gradients that it still waits for."""

    def __init__(self, wrapper: Any, parameters: Sequence[Any]) -> None:
        self._wrapper = weakref.ref(wrapper)
        self._parameters = parameters
        reached = set[int]()  # the hooks must not refer to self
        self._reached = reached
        self._late_hooks: list[RemovableHandle] = []
        for parameter in parameters:
            hook = parameter.register_post_accumulate_grad_hook(lambda p: reached.add(id(p)))
            weakref.finalize(self, hook.remove)

    def begin_pass(self) -> None:
        """Forget which parameters earlier backward passes have reached."""
        self._reached.clear()

    def finish_pass(self) -> None:
        """Complete a reduction that has begun; a parameter that no rank used gets no gradient."""
        if len(self._reached) == len(self._parameters):
            return
        self.remove_late_hooks()
        unused = [p for p in self._parameters if id(p) not in self._reached]
        without_gradient = [p for p in unused if p.grad is None]
        frozen = [p for p in unused if not p.requires_grad]
        for parameter in frozen:
            parameter.requires_grad_(True)
        # A sum is -0.0 only if all of its terms are, so the mean tells whether any rank had more.
        _torch_compat.accumulate_gradients({p: torch.full_like(p, -0.0) for p in unused})
        for parameter in without_gradient:
            mean = parameter.grad
            if mean is not None and not mean.any() and mean.real.signbit().all():
                parameter.grad = None
        self._late_hooks = [p.register_hook(self._reduce_again) for p in unused]
        for parameter in frozen:
            parameter.requires_grad_(False)

    @unserializable_hook  # type: ignore[untyped-decorator]
    def _reduce_again(self, gradient: torch.Tensor) -> None:
        """Average a further pass of the same forward pass, which has the remaining gradients."""
        self.remove_late_hooks()
        if (wrapper := self._wrapper()) is not None:
            self._reached.clear()  # the reducer has ignored those so far
            _torch_compat.expect_backward(wrapper)

    def remove_late_hooks(self) -> None:
        """Stop waiting for the gradients that the last pass has left out."""
        while self._late_hooks:
            self._late_hooks.pop().remove()
