"""Calls the hooks of an algorithm that a script defines, in BAGUA's order."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch

from dectool._training._torch_compat import at_end_of_backward
from dectool.compat.bagua.torch_api.bucket import BaguaBucket
from dectool.compat.bagua.torch_api.env import get_default_bucket_size


class BaguaDistributedDataParallel:
    """What the methods of an ``AlgorithmImpl`` receive as ``bagua_ddp``.

    Args:
        module: The model.
        optimizers: Its optimizers.
        algorithm: The algorithm, with a method ``reify``.
        process_group: The ranks that train the model.

    Attributes:
        bagua_algorithm: The ``AlgorithmImpl``.
        bagua_buckets: Its buckets.
        bagua_train_step_counter: Number of forward passes in training mode.
        wrapper: Returns the model's wrapper, within whose ``no_sync()`` no hooks are called.
    """

    def __init__(
        self,
        module: torch.nn.Module,
        optimizers: Sequence[torch.optim.Optimizer],
        algorithm: Any,
        process_group: Any,
    ) -> None:
        self.module, self.process_group = module, process_group
        self.bagua_module_name, self.bagua_optimizers = type(module).__name__, list(optimizers)
        self.bagua_algorithm = algorithm.reify(process_group)
        self.bagua_train_step_counter = 0
        self.wrapper: Callable[[], Any] = lambda: None
        self._bagua_backend = self
        self._reached: set[str] = set()
        self._handles: list[Any] = [module.register_forward_pre_hook(self._before_forward)]
        self._handles += [one.register_step_post_hook(self._after_step) for one in optimizers]
        self._gradient_handles: list[Any] = []
        self._build()

    def remove(self) -> None:
        """Remove all hooks."""
        for handle in (*self._handles, *self._gradient_handles):
            handle.remove()

    def bagua_build_params(self) -> list[tuple[str, Any]]:
        """Return the trained parameters with their names."""
        return [(name, p) for name, p in self.module.named_parameters() if p.requires_grad]

    def _build(self) -> None:
        impl, groups, size = self.bagua_algorithm, list[list[Any]](), 0
        for tensor in impl.init_tensors(self):
            x = tensor.bagua_getter_closure()
            size += (nbytes := x.numel() * x.element_size())
            last = groups[-1][-1].bagua_getter_closure() if groups else None
            if last is None or last.dtype != x.dtype or size > get_default_bucket_size():
                groups.append([])
                size = nbytes
            groups[-1].append(tensor)
        self.bagua_buckets: list[BaguaBucket] = impl.tensors_to_buckets(groups, True)
        self._ready, self._next = set[int](), 0
        for bucket in self.bagua_buckets:
            impl.init_operations(self, bucket)
            for tensor in bucket.tensors:
                tensor._bagua_access.ready = self._mark_ready
        for handle in self._gradient_handles:
            handle.remove()
        self._gradient_handles = [
            p.register_post_accumulate_grad_hook(functools.partial(self._after_gradient, name))
            for name, p in self.bagua_build_params()
        ]
        self._step_hook = impl.init_post_optimizer_step_hook(self)

    def _mark_ready(self, tensor: Any) -> None:
        """Run the buckets that are ready; all ranks run them in the same order."""
        self._ready.add(id(tensor))
        while self._ready >= (ids := {*map(id, self.bagua_buckets[self._next].tensors)}):
            bucket = self.bagua_buckets[self._next]
            self._ready -= ids
            self._next = (self._next + 1) % len(self.bagua_buckets)
            bucket.run()

    def wait_pending_comm_ops(self) -> None:
        """Do nothing: a bucket's operations are complete when it has been marked ready."""

    def _before_forward(self, module: torch.nn.Module, inputs: Any) -> None:
        if module.training and module is self.module:
            self.bagua_train_step_counter += 1
            if self.bagua_algorithm.need_reset():
                self._build()
            self.bagua_algorithm.init_forward_pre_hook(self)(inputs)

    def _after_gradient(self, name: str, parameter: torch.Tensor) -> None:
        if getattr(self.wrapper(), "require_backward_grad_sync", True):
            if not self._reached:
                at_end_of_backward(self._after_backward)
            self._reached.add(name)
            self.bagua_algorithm.init_backward_hook(self)(name, parameter)

    def _after_backward(self) -> None:
        reached, self._reached = self._reached, set()
        for name, parameter in reversed(self.bagua_build_params()):
            if name not in reached:  # other ranks may have used it
                self.bagua_algorithm.init_backward_hook(self)(name, parameter.bagua_ensure_grad())
        self.bagua_algorithm.init_post_backward_hook(self)()

    def _after_step(self, optimizer: torch.optim.Optimizer, *arguments: Any) -> None:
        with torch.no_grad():
            self._step_hook(optimizer)

    def __reduce__(self) -> tuple[Any, ...]:
        """Copy as an object without a model, so that a copy of the model trains alone."""
        state: dict[str, Any] = {"module": None, "_handles": [], "_gradient_handles": []}
        return object.__new__, (type(self),), state
