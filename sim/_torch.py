"""PyTorch's process-wide and thread-local state, separate for each simulated rank.

Modes (grad, inference, autocast, default device and so on) are saved when a rank blocks and
restored when it resumes. A few cheap checks detect the common case that no mode is active.
PyTorch's default generator object cannot be replaced, so its RNG state is copied, but only when a
different rank resumes (3 us per switch).

Leaving ``inference_mode`` by its context manager restores all modes that held on entry, which is
wrong once another rank has entered it. So a waiting rank is taken out of the mode by a second
context manager.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from dectool._seeds._seed_use import is_watched, note_seed_use
from dectool.communicator import process_seed
from dectool.errors import BackendError
from dectool.sim._global_rng import RNGState

_AUTOCAST = ("cpu", "cuda", "mps", "xpu")


@dataclass(eq=False, repr=False, slots=True)
class SavedTorchState:
    """Saved modes of a suspended rank."""

    casts: Any
    depth: int
    device: Any
    dispatched: list[Any]
    dtype: Any
    functions: list[Any]
    grad: bool
    hooks: list[Any]
    inference: Any


class TorchModes:
    """Switches PyTorch's modes per rank; the caller's modes apply while no rank is running.

    Args:
        torch: The module.
    """

    def __init__(self, torch: Any) -> None:
        from dectool._utils import _torch_compat

        self._torch = torch
        self._compat = _torch_compat
        self._backward = _torch_compat.graph_task_id()
        self._grad = torch.is_grad_enabled()
        self._inference = torch.is_inference_mode_enabled()
        self._dtype = torch.get_default_dtype()
        self._nesting = self._depth()
        self._autocast = self._casts()
        self._stack = _torch_compat.function_modes()
        self._device = _torch_compat.default_device_state()
        self._generator = torch.default_generator
        self._caller = self._generator.get_state()
        self._seeded: list[tuple[RNGState, Any]] = []
        self._drawing: RNGState | None = None
        self._settings = [(read(), write) for read, write in self._process_wide()]

    def _process_wide(self) -> list[tuple[Callable[[], Any], Callable[[Any], Any]]]:
        """Return (getter, setter) pairs of the settings that are restored only after the run."""
        torch = self._torch

        def deterministic() -> tuple[bool, bool]:
            return (
                torch.are_deterministic_algorithms_enabled(),
                torch.is_deterministic_algorithms_warn_only_enabled(),
            )

        def matmul_precision() -> str | None:
            try:
                return str(torch.get_float32_matmul_precision())
            except RuntimeError:  # the newer setting, fp32_precision, contradicts it
                return None

        return [
            (torch.get_num_threads, torch.set_num_threads),
            (
                deterministic,
                lambda both: torch.use_deterministic_algorithms(both[0], warn_only=both[1]),
            ),
            (torch.is_anomaly_enabled, torch.autograd.set_detect_anomaly),
            (matmul_precision, torch.set_float32_matmul_precision),
        ]

    # -- modes ---------------------------------------------------------------------------------

    def save(self) -> SavedTorchState | None:
        """Restore the caller's modes; return those of the rank, if it has any.

        Raises:
            BackendError: The rank is inside a backward pass, or a function that ``torch.func``
                transforms.
        """
        torch, compat = self._torch, self._compat
        if compat.graph_task_id() != self._backward:
            raise BackendError(
                "on backend 'sim', a hook or an autograd.Function cannot wait for other ranks in a "
                "backward pass; call the operation itself inside comm.differentiable(), pass "
                "use_reentrant=False to activation checkpointing, or use backend='sim-processes'"
            )
        if (
            torch.is_grad_enabled() is self._grad
            and torch.is_inference_mode_enabled() is self._inference
            and compat.FUNCTION_MODES.active() == len(self._stack)
            and not compat.DISPATCH_MODES.active()
            and torch.get_default_dtype() is self._dtype
            and self._depth() == self._nesting
            and not compat.SAVED_TENSOR_HOOKS.active()
            and compat.transform_level() is None
            and (not self._stack or compat.function_modes() == self._stack)
        ):
            return None
        if compat.transform_level() is not None:
            raise BackendError(
                "a simulated rank cannot block inside a function that torch.func transforms "
                "(grad, vmap, ...), because the transform's state cannot be isolated per rank; "
                "communicate outside of it"
            )
        saved = SavedTorchState(
            grad=torch.is_grad_enabled(),
            dtype=torch.get_default_dtype(),
            casts=self._casts(),
            depth=self._depth(),
            functions=compat.function_modes(),
            device=compat.default_device_state(),
            dispatched=compat.DISPATCH_MODES.swap([]),
            hooks=compat.SAVED_TENSOR_HOOKS.swap([]),
            inference=torch.inference_mode(self._inference),
        )
        self._put_functions(self._stack, self._device)
        # Leaving this mode restores all modes that held on entry; see the module's docstring.
        saved.inference.__enter__()
        self._put_casts(self._autocast, self._nesting)
        torch.set_grad_enabled(self._grad)
        torch.set_default_dtype(self._dtype)
        return saved

    def restore(self, saved: SavedTorchState) -> None:
        """Restore the saved modes of a rank."""
        torch = self._torch
        self._put_casts(saved.casts, saved.depth)
        saved.inference.__exit__(None, None, None)
        torch.set_grad_enabled(saved.grad)
        torch.set_default_dtype(saved.dtype)
        self._put_functions(saved.functions, saved.device)
        self._compat.DISPATCH_MODES.swap(saved.dispatched)
        self._compat.SAVED_TENSOR_HOOKS.swap(saved.hooks)

    def drop(self, saved: SavedTorchState) -> None:
        """Discard the saved modes of a terminated rank without changing the current modes."""
        # Otherwise the context manager would restore its modes when it is garbage collected.
        with self._torch.inference_mode(self._torch.is_inference_mode_enabled()):
            saved.inference.__exit__(None, None, None)

    def _put_functions(self, stack: list[Any], device: tuple[Any, Any]) -> None:
        """Set the stack of torch-function modes, one of which is a default device."""
        self._compat.FUNCTION_MODES.swap(stack)
        self._compat.set_default_device_state(device)

    def _depth(self) -> int:
        """Return the thread's autocast nesting depth."""
        self._torch.autocast_increment_nesting()
        return self._torch.autocast_decrement_nesting()  # type: ignore[no-any-return]

    def _casts(self) -> tuple[list[tuple[str, bool, Any]], bool]:
        torch = self._torch
        kinds = []
        for kind in _AUTOCAST:
            with suppress(RuntimeError):  # older versions know fewer device types
                enabled = torch.is_autocast_enabled(kind)
                kinds.append((kind, enabled, torch.get_autocast_dtype(kind)))
        return kinds, torch.is_autocast_cache_enabled()

    def _put_casts(self, casts: tuple[list[tuple[str, bool, Any]], bool], depth: int) -> None:
        torch = self._torch
        for kind, enabled, dtype in casts[0]:
            torch.set_autocast_enabled(kind, enabled)
            torch.set_autocast_dtype(kind, dtype)
        torch.set_autocast_cache_enabled(casts[1])
        # Leaving the outermost autocast block clears its cache of cast weights.
        now = self._depth()
        for _ in range(now, depth):
            torch.autocast_increment_nesting()
        for _ in range(depth, now):
            torch.autocast_decrement_nesting()

    # -- the default generator -----------------------------------------------------------------

    def use_rng_state(self, rng_state: RNGState) -> None:
        """Switch the default generator to a rank's state."""
        before = self._drawing
        if before is rng_state:
            return
        if before is not None:
            before.torch = self._generator.get_state()
        if rng_state.torch is None:
            self._generator.manual_seed(process_seed(rng_state.seed, rng_state.rank, "torch"))
            if is_watched():
                self._seeded.append((rng_state, self._generator.get_state()))
        else:
            self._generator.set_state(rng_state.torch)
        self._drawing = rng_state

    def end(self) -> None:
        """Restore the caller's settings and generator."""
        for rng_state, first in self._seeded:
            last = self._generator.get_state() if rng_state is self._drawing else rng_state.torch
            if not first.equal(last):
                note_seed_use()
        self._generator.set_state(self._caller)
        for (before, write), (read, _) in zip(self._settings, self._process_wide(), strict=True):
            if before is not None and read() != before:
                write(before)
