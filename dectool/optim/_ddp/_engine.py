"""One instance of a strategy, on parameters of a wrapped module.

Invariant: ``_step_greenlet`` exists only from ``begin_step`` to ``end_step``, while the strategy
waits for the local step. A backward pass in between comes from the optimizer's closure, and its end
starts no average.
"""

from __future__ import annotations

import contextvars
import functools
from collections.abc import Callable, Collection, Sequence
from types import FrameType
from typing import final

import greenlet
import torch

from dectool._utils._greenlets import create_greenlet
from dectool.communicator import Communicator
from dectool.optim._ddp._backward_steps import BackwardSteps
from dectool.optim._ddp._forwards import ForwardPasses
from dectool.optim._engine._fsdp import ShardOptimizer
from dectool.optim._engine._model import ModelTensors
from dectool.optim._engine._module_optimizer import ModuleOptimizer
from dectool.optim._engine._step import StrategyStepper
from dectool.optim._engine._workers import WorkerGroups
from dectool.optim._params._passes import AFTER_END
from dectool.optim._strategy import Strategy


@final
class DDPEngine:
    """Runs a strategy in the backward passes and optimizer steps that a script takes itself.

    As in PyTorch's DDP, a forward pass of the wrapper *arms* it for the next backward pass that
    reaches its parameters. A further pass through such a forward pass arms it again, outside of
    ``no_sync()``. Any other pass is local.

    Args:
        module: The module.
        parameters: The parameters that the strategy communicates.
        strategy: The strategy.
        comm: The ranks that train the module.
        ignored: Names of the module's parameters and buffers that stay local.
        shares_buffers: Whether rank 0's buffers are broadcast.
        forwards: The wrapper's forward passes.
        backward_steps: The steps that optimizers take inside a backward pass.
        after_pass: Called at the end of each armed pass.
        workers: The workers, if FSDP shards the module; then ``comm`` has their peers.

    Attributes:
        local: The parameters, with the script's optimizers for them.
        stepper: Runs the strategy.
        bypassed: Whether there was a local pass since the last forward pass of the wrapper.
    """

    def __init__(
        self,
        module: torch.nn.Module,
        parameters: Sequence[torch.nn.Parameter],
        strategy: Strategy,
        comm: Communicator,
        *,
        ignored: Collection[str],
        shares_buffers: bool,
        forwards: ForwardPasses,
        backward_steps: BackwardSteps,
        after_pass: Callable[[], None],
        workers: WorkerGroups | None = None,
    ) -> None:
        """Set up one instance of a strategy, driven by the script's own passes and steps."""
        # The stepper's stand-in for the script's optimizers.
        self.local = ModuleOptimizer(parameters)
        self._strategy = strategy
        self._forwards = forwards
        self._backward_steps = backward_steps
        self._after_pass = after_pass
        buffers = "first" if shares_buffers else "own"  # rank 0's, or each rank keeps its own
        optimizer: torch.optim.Optimizer = self.local
        if workers is not None:
            # Under FSDP, the strategy sees this rank's shards as the whole model.
            shards = ShardOptimizer(self.local, module, workers)
            optimizer = shards
            module = shards.module
        model = ModelTensors(
            optimizer, comm, strategy, module, broadcast=False, buffers=buffers, ignored=ignored
        )
        # The stepper runs the strategy. As in DDP, gradients are averaged in the backward pass.
        self.stepper = StrategyStepper(model, sync="backward", follows_module=True)
        self._passes = self.stepper.r.passes
        # Backward passes are local until a forward pass of the wrapper arms the engine.
        self._passes.in_no_sync = True
        # Have this engine called for each gradient, and at the end of each backward pass.
        self._passes.report_to(self, end=True)
        self._armed = False  # whether the strategy handles the next backward pass
        self.bypassed = False  # whether a pass has stayed local since the last forward pass
        # The strategy's step, suspended while the script's optimizer takes its own.
        self._step_greenlet: greenlet.greenlet | None = None
        # Parameters and gradients to put back after a step that must not use those.
        self._hidden_gradients: list[tuple[torch.Tensor, torch.Tensor | None]] = []

    @property
    def replaces_update(self) -> bool:
        """Whether ranks apply a common update that is not the optimizer's, as with DeMo."""
        return self.stepper.replicas is not None and not self.stepper.averages

    def retire(self) -> None:
        """Detach this engine for good: complete its pending average, and remove its hooks.

        It starts no communication.
        """
        self.stepper.lifecycle.finish_average()
        self._passes.watch([])
        if (shards := self.stepper.model.shards) is not None:
            shards.release()

    # -- forward and backward passes -------------------------------------------------------------

    def arm(self, *, synchronized: bool) -> None:
        """Let the strategy handle the next backward pass; called before each forward pass.

        That pass averages gradients if any forward pass since the last one was ``synchronized``,
        that is, outside of ``no_sync()``.
        """
        self._armed = True
        self.bypassed = False
        self._passes.in_no_sync &= not synchronized
        # Another engine or optimizer may have taken over the gradient hooks of shared parameters.
        self._passes.claim()

    def send_early(self) -> None:
        """Start the messages that need only the model."""
        # Within a step, the forward pass is that of an optimizer that evaluates its closure again.
        if self._step_greenlet is None:
            self.stepper.lifecycle.overlap.begin()

    def on_pass_start(self, first: torch.Tensor) -> None:
        """Decide at the first gradient whether the strategy handles this backward pass.

        It does if the engine is armed, normally by a forward pass of the wrapper. Then the messages
        that need only the model start too. Any other pass stays local.
        """
        # With FSDP, whether gradients are reduced is known only now, so arm the engine anew.
        if self.stepper.model.shards is not None:
            self._passes.in_no_sync = True
            self.arm(synchronized=bool(self._forwards.is_synchronized()))
            self.send_early()
        elif self._armed:
            self.send_early()
        elif self._forwards.should_communicate(self._passes.find_nodes()):
            # A further pass through an earlier forward pass, as with retain_graph=True.
            self.arm(synchronized=True)
        if self._armed:
            self.stepper.on_pass_start(first)

    def on_gradient_ready(self, parameter: torch.Tensor, backward: object) -> None:
        """Pass the event on, unless the pass is local or its gradients must wait."""
        buffer_sync = self.stepper.buffer_sync
        if buffer_sync is not None and buffer_sync.is_late:
            return
        if self._armed and not self._backward_steps.has_occurred:
            self.stepper.sync.send(parameter, backward)

    def on_pass_end(self) -> None:
        """Complete the average of the gradients, if the ended backward pass was to communicate.

        The engine is then disarmed: passes stay local until the wrapper's next forward pass. A pass
        that was not armed sets :attr:`bypassed`.
        """
        # Put back the gradients of optimizers that were stepped from hooks inside this pass.
        self._backward_steps.restore_gradients()
        if not self._armed:
            self.bypassed = True
            return
        try:
            # Within a step, the pass comes from the optimizer's closure, and starts no average.
            if self._step_greenlet is None and not self._passes.in_no_sync:
                self.stepper.on_pass_end()
                # The script may skip its step if gradients are not finite, so all replicas must see
                # that.
                self.stepper.spread_overflow()
                self._after_pass()
        finally:
            self._armed = False
            self._passes.in_no_sync = True

    def call_after_pass(self, callback: Callable[[], None]) -> None:
        """Call a function once the running pass has ended for all engines."""
        self._passes.call_at_end(torch.compiler.disable(callback), AFTER_END)  # type: ignore[no-untyped-call]

    def report_pass(self) -> None:
        """Handle the start and the end of a finished backward pass that no gradient hook has seen.

        FSDP does not always call the hooks of sharded parameters. The pass counts for the modeled
        time even if it only accumulates gradients.
        """
        self._passes.add()
        if not self._forwards.is_synchronized():  # the gradients are not sharded yet
            return
        self.stepper.read_shards()
        self.on_pass_start(self.stepper.r.trained[0])
        self.on_pass_end()

    # -- the optimizer's step --------------------------------------------------------------------

    def skip_local_step(self, *, overflow: bool) -> None:
        """Run the strategy's whole step now, with a no-op in place of the optimizer's step.

        Other ranks wait for this rank's messages even if its optimizer does not step, as after an
        ``overflow`` in mixed precision. It also serves strategies that only average gradients,
        which need not surround the optimizer's step. Gradients that overflowed are left to the
        script.
        """
        stepper = self.stepper
        if self._strategy.only_averages_gradients and stepper.sync.pending is None:
            stepper.r.compute()  # there was no average, or another optimizer has used it
            return
        self.local.take_step = lambda: None
        self._hidden_gradients = [(p, p.grad) for p in self.local.parameters] if overflow else []
        try:
            stepper.scaled_step(overflow, None)
        finally:
            self.local.take_step = None
            self._restore_gradients()  # the strategy has dropped those that overflowed

    def begin_step(self, caller: FrameType | None, *, overflow: bool) -> None:
        """Run the strategy's step up to the local step, which the script's optimizer then takes.

        A hook cannot call the optimizer, so the strategy waits in a greenlet for :meth:`end_step`.

        Args:
            caller: The frame that has called the optimizer, which reports of deadlocks name.
            overflow: Whether a fused optimizer skips its step.
        """
        if not overflow:
            self.stepper.begin_step()
        # The strategy need not wait for the optimizer in these cases. A dry step (the replay after
        # a restart) does go on below, where its gradients are hidden from the optimizer.
        if overflow or (self._strategy.only_averages_gradients and not self.stepper.is_dry):
            self.skip_local_step(overflow=overflow)
            return
        suspended = create_greenlet(functools.partial(self._run_strategy, caller))
        self._step_greenlet = suspended
        suspended.gr_context = contextvars.copy_context()  # a greenlet starts with an empty one
        # When the strategy asks for the local step, control returns here, and so to the optimizer.
        self.local.take_step = lambda: suspended.parent.switch()
        self._resume_strategy()
        # The greenlet is gone if the strategy has finished without asking for a local step.
        if self._step_greenlet is None:
            # The strategy has applied the update itself. Optimizers skip what has no gradient.
            self._hidden_gradients = [(p, p.grad) for p in self.local.parameters]
            self.local.zero_grad()

    def _run_strategy(self, __continues__: FrameType | None) -> None:
        """Run in the greenlet; a deadlock report finds the caller by this argument's name."""
        self.stepper.step()

    def end_step(self) -> None:
        """Run the rest of the strategy's step."""
        self._restore_gradients()
        if self._step_greenlet is not None:
            self._resume_strategy()

    def abandon_step(self) -> None:
        """Forget a step in which the optimizer has raised an exception."""
        self._hidden_gradients = []
        suspended = self._step_greenlet
        self._step_greenlet = None
        if suspended is not None:
            # Unwind the waiting strategy with GreenletExit, and have control return here.
            suspended.parent = greenlet.getcurrent()
            suspended.throw()

    def _restore_gradients(self) -> None:
        for parameter, gradient in self._hidden_gradients:
            parameter.grad = gradient
        self._hidden_gradients = []

    def _resume_strategy(self) -> None:
        """Switch to the strategy's greenlet, until it waits for the local step or ends."""
        suspended = self._step_greenlet
        assert suspended is not None
        # Control returns to the parent when the strategy waits or ends.
        suspended.parent = greenlet.getcurrent()
        try:
            result = suspended.switch()
        finally:
            if suspended.dead:
                self._step_greenlet = None
                self.local.take_step = None
        if isinstance(result, greenlet.GreenletExit):  # the simulation has ended this rank
            raise result
