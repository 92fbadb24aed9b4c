"""Reads a script's training loss: the scalars from which its backward passes start.

Invariant: reading changes neither the results nor the simulated time of a script, and does not wait
for a GPU.
"""

from __future__ import annotations

import functools
from typing import Any, Protocol

import torch

from dectool._training._script_patches import LOSS_SCALE
from dectool._training._training_events import (
    BackwardPass,
    subscribe_to_backward,
    subscribe_to_steps,
)
from dectool.integrations.script import _state
from dectool.integrations.script.clock import _clock
from dectool.optim._params._timing import DryStep, costs_of

PENDING = 256
"""Steps after which a reader copies losses from a GPU, which waits for it."""


class LossReader(Protocol):
    """Follows the losses and the steps of a rank."""

    def record_losses(self, losses: list[torch.Tensor]) -> None:
        """Take the unscaled losses of a backward pass, as float32 scalars on their device."""

    def end_step(self, optimizer: torch.optim.Optimizer | None) -> None:
        """End a step; without an optimizer, one that a ``GradScaler`` may have skipped."""

    def restart(self, position: int) -> None:
        """Forget all losses so far: a dry step has ended, which is the run's step ``position``."""


readers: list[LossReader] = []
_last_dry_step: DryStep | None = None


def forget_dry_steps() -> None:
    """Make the readers discard their losses, if a dry step has ended since the last call.

    A resumed rank runs such steps without effect to catch up, so their losses are meaningless.
    """
    global _last_dry_step
    dry = None if _state.rank is None else costs_of(_state.rank.comm).last_dry_step
    if dry is not None and dry is not _last_dry_step:
        _last_dry_step = dry
        for reader in readers:
            reader.restart(dry.position)


def _end_step(optimizer: torch.optim.Optimizer | None) -> None:
    for reader in readers:
        reader.end_step(optimizer)


@functools.cache
def install() -> None:
    """Report the loss of each backward pass and the end of each step to :data:`readers`.

    ``GradScaler`` is patched too, so that the losses are unscaled and skipped steps still end.
    """
    factor: torch.Tensor | None = None  # which a GradScaler applies to the next pass

    def before_backward(backward: BackwardPass) -> None:
        """Give the readers the unscaled losses of a backward pass that writes ``.grad``."""
        nonlocal factor
        if not (readers and backward.accumulates):
            return
        with _clock.pause_timing():
            forget_dry_steps()
            # Copies, since a script may go on to reduce its loss in place.
            losses = [
                root.detach().reshape(()).to(torch.float32, copy=True)
                for root in backward.roots
                if isinstance(root, torch.Tensor) and root.numel() == 1 and not root.is_meta
            ]
            losses = losses if factor is None else [loss / factor for loss in losses]
        factor = None
        for reader in readers:
            reader.record_losses(losses)

    scaler = torch.amp.GradScaler
    scale = scaler.scale
    update = scaler.update

    @LOSS_SCALE.replace(scaler, "scale")
    def scaled(self: torch.amp.GradScaler, outputs: torch.Tensor) -> torch.Tensor:
        """Scale a loss, and note the factor; scaling a one gives it without waiting for the GPU."""
        nonlocal factor
        if readers and isinstance(outputs, torch.Tensor):
            with _clock.pause_timing():
                factor = scale(self, torch.ones((), device=outputs.device))
        return scale(self, outputs)

    @LOSS_SCALE.replace(scaler, "update")
    def updated(self: torch.amp.GradScaler, *args: Any, **named: Any) -> None:
        # GradScaler skips the optimizer after an overflow, but the script still calls this.
        _end_step(None)
        return update(self, *args, **named)

    subscribe_to_backward(before_backward)
    subscribe_to_steps(after=_end_step)
