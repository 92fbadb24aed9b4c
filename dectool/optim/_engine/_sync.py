"""Decides when gradients are averaged, and commits the resulting state only with a step.

Invariant: an average changes only ``pending``. The strategy's state changes in ``commit``, so a
step that is skipped or whose gradients are dropped leaves no trace in error feedback.
"""

from __future__ import annotations

from typing import Any, final

import numpy as np
import torch

from dectool._utils._torch_compat import version
from dectool.algorithms import State
from dectool.communicator.arrays._devices import device_arrays
from dectool.errors import UnsupportedOperation
from dectool.optim._engine._lifecycle import Lifecycle
from dectool.optim._engine._scaling import LossScale
from dectool.optim._params._checksums import ChangeGuard, sum_of_bits
from dectool.optim._params._parameters import parameters_of
from dectool.optim._pipeline._float16 import is_float16, scale_errors, sends_float16_gradients
from dectool.optim._replica import Replica
from dectool.optim._strategy import Strategy, averages_gradients


@final
class GradientSync:
    """Calls a strategy's ``synchronize`` and holds the new state until a step commits it.

    Args:
        r: The replica.
        strategy: The strategy.
        lifecycle: Owner of the committed state.
        loss_scale: The optimizer's loss scale.
        refuses_edits: Whether it is an error to modify gradients before their average.
    """

    def __init__(
        self,
        r: Replica,
        strategy: Strategy,
        lifecycle: Lifecycle,
        loss_scale: LossScale,
        *,
        refuses_edits: bool,
    ) -> None:
        """Track whether the gradients are averaged, and whether the program edits them before."""
        self._r = r
        self._loss_scale = loss_scale
        self._strategy = strategy
        self._lifecycle = lifecycle
        # Whether the gradients are averaged, and no backward pass has added to them since.
        self.done = False
        # The strategy's state after the averages since the last step, until a step commits it.
        self.pending: State | None = None
        # To detect edits such as clipping: the address and checksum of each gradient as the
        # backward pass left it, and the version counter of each gradient storage, by its address.
        self._baselines: dict[torch.Tensor, tuple[int, Any]] = {}
        self._versions: dict[int, int] = {}
        self._guard = ChangeGuard()
        self._averages = 0
        self._has_average = averages_gradients(strategy)
        # Edits matter only if the average comes at the step. Buckets check for them on their own.
        self._watches_edits = (
            refuses_edits and self._has_average and r.comm.size > 1 and not r.has_buckets
        )

    @property
    def _state(self) -> State:
        return self._lifecycle.state if self.pending is None else self.pending

    def _match_scales(self) -> float:
        """Return the factor that brings the gradients to the loss scale of the strategy's state.

        That is the first scale. Float16 messages might overflow at it forever, so they and their
        errors take the current scale while that is lower. Without state, or if gradients are
        averaged only after unscaling, the factor is 1.
        """
        scaled = self._r.sync == "backward" or self._r.has_buckets
        # Buckets that start before a loaded state takes effect are sent again afterwards.
        if not (scaled and self._state) or self._lifecycle.awaits_resume:
            return 1.0
        loss_scale = self._loss_scale
        factor = loss_scale.factor
        reduction = factor if factor > 1.0 and self._sends_float16() else 1.0
        if reduction != loss_scale.reduction:
            change = loss_scale.reduction / reduction
            # The committed errors too: this is no part of the step, which may still be skipped.
            scale_errors(self._lifecycle.state, change)
            if self.pending is not None:
                scale_errors(self.pending, change)
            loss_scale.reduction = reduction
        return factor / reduction

    def _sends_float16(self) -> bool:
        """Return whether gradients travel in float16; the answer is the same on all ranks."""
        if (buckets := self._r.pipeline.buckets) is not None:
            return is_float16(buckets.options.compressor)
        return sends_float16_gradients(self._strategy)

    def average(self) -> None:
        """Average the gradients by the strategy's ``synchronize``; collective.

        The strategy's new state stays in ``pending`` until a step commits it.
        """
        r = self._r
        # The baselines end here, since the average itself changes the gradients.
        self.check_edits()
        self._baselines.clear()
        self._versions.clear()
        self._averages += 1
        r.select_graph(r.k)
        # A simulation starts the strategy's model exchange here, to overlap with the backward pass.
        self._lifecycle.overlap.before_gradient_average()
        # Error feedback has its own loss scale, so convert the gradients to it and back.
        factor = self._match_scales()
        if r.pipeline.buckets is not None:  # they apply it while they add the error feedback
            r.pipeline.buckets.factor = factor
            factor = 1.0
        if factor != 1.0:
            self.scale(factor)
        with np.errstate(invalid="ignore", over="ignore"):  # mixed precision overflows routinely
            self.pending = self._strategy.synchronize(r, self._state)
        if factor != 1.0:
            self.scale(1.0 / factor)
        self.done = True

    def commit(self) -> None:
        """Make the state from the gradient averages the strategy's, since a step is now taken.

        Until then it is only ``pending``, so that a skipped step leaves error feedback unchanged.
        """
        if self.pending is not None:
            self._lifecycle.state = self.pending
        self.done = False
        self.pending = None

    def discard(self) -> None:
        """Forget the current gradients, as if they had never been averaged."""
        self.done = False
        self.pending = None
        self._baselines.clear()
        self._versions.clear()
        self._r.pipeline.discard()

    def scale(
        self, factor: float | torch.Tensor, optimizer: torch.optim.Optimizer | None = None
    ) -> None:
        """Multiply the gradients of an optimizer by a number; default: the replica's."""
        for parameter in parameters_of(optimizer or self._r.optimizer):
            if parameter.grad is not None:
                parameter.grad.mul_(factor)

    def begin_pass(self, first: torch.Tensor) -> None:
        """Start a backward pass, whose first gradient is that of ``first``.

        If the program has reset the gradients without a step, the average of the old ones is
        discarded, with its pending state and any buckets that have started.
        """
        self.done = False
        if self._baselines:  # the new pass would hide an edit since the last one
            self._record_baseline(first)
            self.check_edits()
        buckets = self._r.pipeline.buckets
        # model.zero_grad() bypasses the optimizer, so dropped gradients show only here. An empty
        # pending state matters only inside join(), where idle ranks are told that there is one.
        has_pending = self.pending is not None and (self.pending or self._r.passes.joining)
        if (has_pending or (buckets is not None and buckets.begun)) and self._was_cleared(first):
            self.discard()

    def send(self, parameter: torch.Tensor, backward: object) -> None:
        """Hand a gradient that is ready to its bucket, which starts when it is full.

        ``backward`` identifies the running backward pass. Nothing is sent inside ``no_sync()`` or
        ``averaged()``, or if the strategy has no buckets.
        """
        if self._watches_edits:
            self._record_baseline(parameter)
        if self._r.passes.in_no_sync or self._lifecycle.overlap.paused:
            return
        pipeline = self._r.pipeline
        if pipeline.speculation is not None:
            pipeline.speculation.mark_ready(parameter)
        if not self._has_average or (buckets := pipeline.buckets) is None:
            return
        if not buckets.has_seen(backward):
            # Error feedback has its own loss scale; the factor converts gradients to it.
            buckets.factor = self._match_scales()
            buckets.prepare_backward(backward, self._state)
        buckets.mark_ready(parameter)

    def _was_cleared(self, first: torch.Tensor) -> bool:
        """Return whether gradients were reset before this pass, as by ``model.zero_grad()``.

        It is called when only ``first`` has its new gradient, so any other nonzero gradient is left
        from an earlier pass.
        """
        other_gradients = [p.grad for p in self._r.trained if p is not first and p.grad is not None]
        if other_gradients:
            return not any(gradient.is_meta or gradient.any() for gradient in other_gradients)
        # No other gradient exists. They were set to None if the previous pass had several, or if
        # this one is a new tensor, to which nothing was added in place.
        return first.grad is None or version(first.grad) == 0 or self._r.passes.gradients > 1

    # -- edits before the average ----------------------------------------------------------------

    def _record_baseline(self, parameter: torch.Tensor) -> None:
        """Note a parameter's gradient, so that :meth:`check_edits` can tell if it changes."""
        gradient = parameter.grad
        if gradient is None or gradient.is_meta or gradient.layout != torch.strided:
            self._baselines.pop(parameter, None)
            return
        checksum = sum_of_bits(gradient) if self._reads_values() else None
        self._baselines[parameter] = gradient.data_ptr(), checksum
        # Views of one buffer share a version, which each of their accumulations increments.
        self._versions[gradient.untyped_storage().data_ptr()] = version(gradient)

    def _reads_values(self) -> bool:
        """Return whether checksums are taken, which also show an edit through ``.data``.

        On a GPU they cost kernel launches, so there it happens after 0, 1, 2, 4, ... averages.
        """
        if not self._r.on_device:
            return True
        return self._averages.bit_count() <= 1 and not device_arrays().is_capturing("torch")

    def _was_edited(self, gradient: torch.Tensor, address: int, checksum: Any) -> bool:
        """Return whether a gradient's address, version or checksum on a CPU has changed."""
        if gradient.layout != torch.strided or gradient.data_ptr() != address:
            return True
        if self._versions.get(gradient.untyped_storage().data_ptr()) != version(gradient):
            return True
        return not self._r.on_device and sum_of_bits(gradient) != checksum

    def _compare_on_device(self) -> None:
        """Start to compare the checksums on a GPU, and raise if an earlier comparison failed."""
        sums = []
        gradients = []
        for parameter, (_, checksum) in self._baselines.items():
            if (gradient := parameter.grad) is not None and isinstance(checksum, torch.Tensor):
                # A gradient that was only zeroed has the checksum of its zeros.
                sums.append(torch.where(gradient.any(), checksum, sum_of_bits(gradient)))
                gradients.append(gradient)
        self._guard.check(sums, gradients, lambda _: self._describe_edit())

    def _describe_edit(self) -> str:
        return (
            f"gradients were modified before {self._strategy.name} averaged them, for example by "
            "clip_grad_norm_. To modify the mean, as DistributedDataParallel does, call "
            'optimizer.synchronize() first, or pass sync="backward" to DistributedOptimizer; to '
            'modify each rank\'s own gradient, pass sync="step"'
        )

    def accept_edits(self) -> None:
        """Record the current gradients as the baseline of :meth:`check_edits`."""
        for parameter in [*self._baselines]:
            self._record_baseline(parameter)

    def check_edits(self) -> None:
        """Raise if a gradient has changed since its backward pass, other than to zero.

        The edit has acted on the rank's own gradient, whereas under DDP it acts on the mean.

        Raises:
            UnsupportedOperation: A gradient was edited, and the user has not chosen ``sync``.
        """
        for parameter, baseline in self._baselines.items():
            gradient = parameter.grad
            if gradient is not None and self._was_edited(gradient, *baseline) and gradient.any():
                raise UnsupportedOperation(self._describe_edit())
        if self._baselines and self._r.on_device and not device_arrays().is_capturing("torch"):
            self._compare_on_device()
