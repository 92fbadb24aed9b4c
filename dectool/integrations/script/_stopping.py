"""Lets a script that is asked to stop end its optimizer step first, with its loaders alive."""

from __future__ import annotations

import gc
import time
import traceback
from contextlib import suppress
from typing import Any, cast, final

import torch
import torch.distributed as dist
from torch.optim import Optimizer

from dectool._training import _torch_compat, _training_events
from dectool._utils._processes import flush_files
from dectool.communicator import _stop
from dectool.communicator._step_counts import get_counter

_ALONE = 5.0
"""Time after which a rank stops although others in its native group have not been asked to [s]."""


@final
class _StepWatch:
    """Tells `_stop.py` where steps begin and end.

    Args:
        has_native_groups: Whether gradients go through Gloo or NCCL, without an agreement of the
            backend. Nothing can unwind a rank in these, so all must stop after the same step.
    """

    def __init__(self, *, has_native_groups: bool) -> None:
        """Follow training steps, so that a requested stop takes effect between two of them."""
        self._has_native_groups = has_native_groups
        self._has_stepped = False  # whether any optimizer has stepped
        self._has_gradients = False  # whether a pass has written gradients since the last step
        self._iterations = 0  # steps that followed such a pass
        # The monotonic time at which this rank has published its stop in the store [s].
        self._announced_at: float | None = None

    def before_backward(self, backward: _training_events.BackwardPass) -> None:
        """Stop here if a stop is due; otherwise defer any stop until this step has ended."""
        _stop.check()
        self._has_gradients |= backward.accumulates
        # A script that updates its parameters itself would never end the step.
        if self._has_stepped and backward.accumulates:
            _stop.expect_step()

    def before_step(self, optimizer: Optimizer, arguments: object) -> None:
        _stop.expect_step()

    def after_step(self, optimizer: Optimizer) -> None:
        """Let a requested stop take effect after an optimizer step.

        With Gloo or NCCL, the ranks must first agree on the last step, or one would wait forever.
        """
        if len([*_torch_compat.optimizer_step_frames()]) > 1:  # another optimizer has called it
            return
        self._has_stepped = True
        # Several optimizers that step after one backward pass make one iteration.
        self._iterations += self._has_gradients
        self._has_gradients = False
        is_native = self._has_native_groups and dist.is_initialized()
        if not is_native or (_stop.is_requested() and self._is_last_step()):
            _stop.end_step()

    def _is_last_step(self) -> bool:
        """Return whether this rank, which was asked to stop, may do so after the current step.

        Each rank publishes in the store the iteration in which it noticed the request, and all stop
        one iteration after the latest. That iteration's gradients need every rank, so whoever has
        ended it sees all keys. If some rank was never asked, this one stops after ``_ALONE``
        seconds.
        """
        _synchronize_gpu()  # the host may be steps ahead of the collectives
        store = cast(Any, dist.group.WORLD).get_group_store()
        keys = [f"dectool stop {rank}" for rank in range(dist.get_world_size())]
        if self._announced_at is None:
            self._announced_at = time.monotonic()
            store.set(keys[dist.get_rank()], str(self._iterations))
            return False
        if not store.check(keys):
            return time.monotonic() > self._announced_at + _ALONE
        return self._iterations > max(int(store.get(key)) for key in keys)


@final
class _OwnGroups:
    """The process groups of a script on GPUs, as ``_stop.NativeGroups``."""

    def exist(self) -> bool:
        return dist.is_initialized()

    def synchronize(self) -> None:
        _synchronize_gpu()

    def keep_in_step(self) -> bool:
        counter = get_counter()
        return counter is not None and counter.count() is not None


def _synchronize_gpu() -> None:
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        torch.cuda.synchronize()


def close_groups(error: BaseException) -> None:
    """Destroy the process groups of a script that an exception has ended."""
    with suppress(Exception):  # the script may have done so
        dist.destroy_process_group()
    # Gloo closes its sockets only with the last reference, which the script's model may hold.
    flush_files()  # the garbage collector may close a file before its buffer
    traceback.clear_frames(error.__traceback__)
    error.__traceback__ = None
    gc.collect()


def install(*, keeps_ddp: bool, own_group: bool) -> None:
    """Follow the steps of all optimizers.

    Args:
        keeps_ddp: Whether PyTorch's DDP stands in for the strategy.
        own_group: Whether the script keeps PyTorch's own process group, as it does on GPUs.
    """
    has_native_groups = keeps_ddp
    if own_group and not keeps_ddp:
        has_native_groups = not _stop.add_native_groups(_OwnGroups())
    watch = _StepWatch(has_native_groups=has_native_groups)
    _training_events.subscribe_to_backward(watch.before_backward)
    _training_events.enclose_steps(before=watch.before_step, after=watch.after_step)
