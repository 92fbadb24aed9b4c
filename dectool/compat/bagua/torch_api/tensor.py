"""The methods that BAGUA adds to ``torch.Tensor``, for algorithms that a script defines."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from dectool._utils._patches import BAGUA
from dectool.errors import ContractError


class BaguaTensor:
    """A named tensor whose *effective* tensor, such as its gradient, is communicated."""

    def is_bagua_tensor(self: Any) -> bool:
        """Return whether :meth:`ensure_bagua_tensor` was called."""
        return hasattr(self, "bagua_tensor_name")

    def ensure_bagua_tensor(
        self: Any,
        name: str | None = None,
        module_name: str | None = None,
        getter_closure: Callable[[Any], Any] | None = None,
        setter_closure: Callable[[Any, Any], None] | None = None,
    ) -> Any:
        """Name this tensor, set the functions that access its effective tensor, and return it."""
        self.bagua_tensor_name = name or getattr(self, "bagua_tensor_name", "")
        self.bagua_module_name = module_name
        self._bagua_access = _Access(getter_closure, setter_closure)
        return self

    def to_bagua_tensor(self: Any, *args: Any, **named: Any) -> Any:
        """Return a view with the arguments of :meth:`ensure_bagua_tensor`."""
        return self.view(self.dtype).ensure_bagua_tensor(*args, **named)

    def bagua_getter_closure(self: Any) -> Any:
        """Return the effective tensor."""
        getter = self._bagua_access.getter
        return self if getter is None else getter(self)

    bagua_backend_tensor = bagua_getter_closure

    def bagua_setter_closure(self: Any, tensor: torch.Tensor) -> None:
        """Replace the effective tensor."""
        self._bagua_access.setter(self, tensor)

    def bagua_ensure_grad(self: Any) -> Any:
        """Give this parameter a zero gradient if it has none, and return it."""
        if self.grad is None:
            self.grad = torch.zeros_like(self)
        return self

    def bagua_mark_communication_ready(self: Any) -> None:
        """Let this tensor's bucket run its operations, once it and the earlier ones are ready."""
        ready = getattr(getattr(self, "_bagua_access", None), "ready", None)
        if ready is None:
            raise ContractError(
                "a tensor that is in no bucket was marked ready; return it from init_tensors"
            )
        ready(self)

    bagua_mark_communication_ready_without_synchronization = bagua_mark_communication_ready


class _Access:
    """The functions of a tensor; a copy or a pickle of the tensor has none."""

    def __init__(self, getter: Any = None, setter: Any = None) -> None:
        self.getter, self.setter = getter, setter
        self.ready: Callable[[Any], None] | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return bool, ()


for _name, _method in vars(BaguaTensor).items():
    if "bagua" in _name:
        BAGUA.set(torch.Tensor, _name, _method)
