"""A user's function and its gradient: both in NumPy, or in PyTorch with autograd."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast, final

import numpy as np
from scipy import sparse

from dectool._device_arrays._placement import is_device_array
from dectool._utils._optional import is_tensor, require
from dectool._utils._warnings import advise
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.problems._hessian_products import backward_twice
from dectool.problems._overrides import checked_result


@final
class Differentiable:
    """A scalar function of one point and further arguments.

    Args:
        name: Name of the argument that the function was given as, for messages.
        function: The function; it may also return one value per sample, which are averaged.
        grad: Its gradient, or ``None`` for autograd.
        tensors: Whether the functions take PyTorch tensors even though ``grad`` is given.

    Raises:
        ArgumentTypeError: A function is not callable.
        MissingDependencyError: ``grad`` is ``None``, and PyTorch is not installed.
    """

    def __init__(
        self,
        name: str,
        function: Callable[..., Any],
        grad: Callable[..., Any] | None,
        *,
        tensors: bool = False,
    ) -> None:
        given: dict[str, object] = {name: function} | ({} if grad is None else {"grad": grad})
        for argument, value in given.items():
            if not callable(value):
                raise ArgumentTypeError(f"{argument} is {value!r}; expected a function")
        if grad is None:
            require("torch", extra="torch", purpose=f"differentiating {name} without grad=")
        self._name, self._function, self._grad = name, function, grad
        self.takes_tensors = tensors or grad is None

    def call(self, function: Callable[..., Any], x: Any, arguments: Sequence[Any]) -> Any:
        """Return a function's result at a copy of x, which it may therefore modify."""
        if not self.takes_tensors:
            return function(x.copy(), *arguments)
        result = self._call_in_torch(function, _copy_to_tensor(x), arguments)
        return _to_array(result.detach(), x) if is_tensor(result) else result

    def _call_in_torch(self, function: Callable[..., Any], x: Any, arguments: Sequence[Any]) -> Any:
        """Call a function of tensors, whose new tensors are then on the device of x."""
        if x.is_cpu:
            return function(x, *arguments)
        try:
            with x.device:
                return function(x, *arguments)
        except (RuntimeError, TypeError) as error:
            if "device" not in str(error):
                raise
            raise ArgumentError(
                f"{self._name} cannot run on {x.device}: {error}. Pass its tensors as a part of "
                "data=, move them with tensor.to(x.device), or omit device="
            ) from error

    def value(self, x: Any, arguments: Sequence[Any] = ()) -> Any:
        """Return the value at x."""
        result = self.call(self._function, x, arguments)
        return checked_result(self._name, np.mean(result) if np.ndim(result) == 1 else result, ())

    def gradient(self, x: Any, arguments: Sequence[Any] = (), v: Any = None) -> Any:
        """Return the gradient at x, in its shape; autograd may instead give the Hessian times v."""
        if self._grad is not None:
            return checked_result("grad", self.call(self._grad, x, arguments), x.shape)
        import torch

        with torch.enable_grad():
            point = _copy_to_tensor(x).requires_grad_()
            loss = partial(self._call_in_torch, self._function, point, arguments)
            if v is None:
                (point.grad,) = torch.autograd.grad(loss().mean(), point)
            else:
                backward_twice(loss, [point], [_copy_to_tensor(v.reshape(x.shape))])
        return _to_array(point.grad, x)

    def check(
        self, shape: tuple[int, ...], arguments: Sequence[Any] = (), *, compare: bool = True
    ) -> None:
        """Evaluate both functions once, and ``compare`` the gradient with finite differences.

        Raises:
            ArgumentError: Autograd fails, a result has the wrong shape, or ``grad`` is wrong.
        """
        x, v = np.random.default_rng(0).uniform(0.1, 0.5, (2, *shape))
        with np.errstate(all="ignore"):
            try:
                g = self.gradient(x, arguments)
            except (AttributeError, RuntimeError, TypeError) as error:
                if self._grad is not None:
                    raise
                raise ArgumentError(
                    f"PyTorch cannot differentiate {self._name}: {error}. Without grad=, it "
                    "receives float64 tensors and must use PyTorch operations; for a NumPy "
                    "function, pass its gradient as grad="
                ) from error
            value = float(self.value(x, arguments))
            if self._grad is None or not np.array_equal(g, self.gradient(x, arguments)):
                return  # autograd is right, and a random gradient cannot be checked
            slopes = [
                float(self.value(x + h * v, arguments) - self.value(x - h * v, arguments)) / (2 * h)
                for h in (1e-3, 1e-6)  # one of them is accurate despite kinks and rounding
            ]
        claimed = float(np.vdot(g, v))
        allowed = 1e-3 * float(np.abs(g * v).sum()) + 1e-9 * abs(value)
        deviation = min(abs(slope - claimed) for slope in slopes)
        if not (compare and deviation > allowed):
            return
        found = (
            f"along a random direction it gives the slope {claimed:.6g}, but finite differences "
            f"give {slopes[0]:.6g}; correct it, or pass check=False if that is intended"
        )
        # The differences of a noisy, rounded or flat function prove nothing.
        if abs(slopes[0] - slopes[1]) < 0.1 * min(deviation, abs(slopes[0])):
            raise ArgumentError(f"grad is not the gradient of {self._name}: {found}")
        advise(f"grad may not be the gradient of {self._name}: {found}")


def _copy_to_tensor(x: Any) -> Any:
    import torch

    return x.copy().read() if is_device_array(x) else torch.tensor(x)


def _to_array(tensor: Any, like: Any) -> Any:
    return like.owner.wrap(tensor.to(like.device)) if is_device_array(like) else tensor.numpy()


def to_tensor(value: Any, dtype: np.dtype[Any], device: Any = "cpu") -> Any:
    """Return a numeric array as a dense tensor, with floats in ``dtype``; other values as is."""
    import torch

    if sparse.issparse(value):
        value = cast(Any, value).toarray()
    if isinstance(value, np.ndarray) and value.dtype.kind in "fiub":
        value = torch.tensor(np.ascontiguousarray(value)).reshape(value.shape)
    if is_tensor(value):
        return value.to(device, getattr(torch, dtype.name) if value.is_floating_point() else None)
    return value
