"""Which engines a wrapped module has, and which of the script's optimizers drive them.

Invariant: each parameter belongs to at most one engine, and all ranks create, merge and retire the
same engines in the same order, since creating or merging is collective. So no such decision may
depend on when a rank collects its garbage.
"""

from __future__ import annotations

import itertools
import warnings
import weakref
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, final

import numpy as np
import torch

from dectool._training._torch_compat import ignored_by_ddp, list_tensors
from dectool._training.replay._cached_forward import CachedForward
from dectool._utils._torch_compat import graph_task_id
from dectool.communicator import Communicator, _ambient
from dectool.errors import UnsupportedOperation
from dectool.optim._ddp._backward_steps import BackwardSteps
from dectool.optim._ddp._engine import DDPEngine
from dectool.optim._ddp._forwards import ForwardPasses
from dectool.optim._ddp._handle import OptimizerHandle
from dectool.optim._ddp._updates import UpdateWatch
from dectool.optim._engine import _plain_optimizers as plain
from dectool.optim._engine._buffers import copy_inputs
from dectool.optim._engine._checks import describe_tensor
from dectool.optim._engine._fsdp import is_sharded, local
from dectool.optim._engine._workers import WorkerGroups
from dectool.optim._params._collectives import (
    allreduce_survivors,
    broadcast_model,
    check_agreement,
    run_among_survivors,
)
from dectool.optim._params._hooks import bind_weakly
from dectool.optim._params._parameters import parameters_of, same
from dectool.optim._pipeline._deferred import finish_averages
from dectool.optim._recovery._recovery import get_recovery
from dectool.optim._strategy import Strategy

if TYPE_CHECKING:
    from dectool.optim._ddp._optimizer_hooks import StepCall

wrapped_modules: weakref.WeakValueDictionary[int, WrappedModule] = weakref.WeakValueDictionary()
"""The wrapped modules of this process, by number; simulated ranks may share a process."""

on_wrapped: list[Callable[[WrappedModule], None]] = []
"""Called with each new wrapped module; the checks of a script's run subscribe."""

on_first_forward: list[Callable[[WrappedModule], None]] = []
"""Called before a wrapped module's first forward pass that records gradients."""


def find_modules(parameters: Collection[torch.Tensor]) -> list[WrappedModule]:
    """Return the wrapped modules that have any of some parameters, the newest first."""
    return [
        module for module in wrapped_modules.values() if not module.members.isdisjoint(parameters)
    ][::-1]


def _any_trains(parameters: Collection[torch.Tensor]) -> bool:
    """Return whether a step updates any; a script may freeze them after the backward pass."""
    return any(p.requires_grad or p.grad is not None for p in parameters)


@final
class WrappedModule:
    """The state of ``DistributedDataParallel``: a module's parameters and their engines.

    A strategy that only averages gradients has one engine for the whole module. Any other acts
    around an optimizer's step, so each set of parameters that step together has its own: then a
    GAN's critic can take five steps for one of the generator. The first forward pass creates one
    engine for all parameters, and :meth:`register_optimizer` divides them. Optimizers that have
    parameters in common share an engine. Engines belong to the module, so their state outlives an
    optimizer.

    Args:
        module: The module.
        strategy: The strategy.
        comm: The ranks that train it.
        broadcast: Whether parameters and buffers start from those of rank 0.
        shares_buffers: Whether rank 0's buffers are broadcast during training.
        is_synchronized: Returns whether the wrapper exists and is outside of ``no_sync()``.
        workers: The workers, if FSDP shards the module; then ``comm`` has their peers.

    Attributes:
        members: The parameters that are communicated while they require a gradient.
        names: Their names.
        engines: The engines, whose parameters are disjoint.
        handles: One for each optimizer that trains the module now.
        forward_passes: The wrapper's forward passes, from the first after a step on.
        active_step: The optimizer's step that is in progress, if any.
        backward_steps: The steps that optimizers have taken inside the running backward pass.
    """

    _numbers = itertools.count()

    def __init__(
        self,
        module: torch.nn.Module,
        strategy: Strategy,
        comm: Communicator,
        *,
        broadcast: bool,
        shares_buffers: bool,
        is_synchronized: Callable[[], bool | None],
        workers: WorkerGroups | None = None,
    ) -> None:
        """Begin to train a module under a strategy, and replace its earlier wrappers; collective.

        An engine is one instance of the strategy, for some of the parameters. A handle links one of
        the script's optimizers to its engine.
        """
        self.module = module
        self.strategy = strategy
        self.comm = comm
        self.workers = workers
        self._broadcast = broadcast
        self._shares_buffers = shares_buffers
        self._ignored = ignored_by_ddp(module)
        self.engines: list[DDPEngine] = []
        self.handles: list[OptimizerHandle] = []
        self.active_step: StepCall | None = None
        self.backward_steps = BackwardSteps()
        self.updates = UpdateWatch(strategy)  # notices updates without an optimizer
        self.forward_passes = ForwardPasses(is_synchronized)
        self.cached_forward = CachedForward(module)  # replaces passes while a rank catches up
        self._known_optimizers = weakref.WeakKeyDictionary[torch.optim.Optimizer, OptimizerHandle]()
        self._optimized: set[torch.Tensor] = set()  # parameters that have ever had an optimizer
        self._forward_count = 0  # forward passes that recorded gradients
        self._forwards_at_step = 0  # that count at the last optimizer step
        self._backward_count = 0  # backward passes that have communicated
        self._awaits_backward = False  # whether a synchronized forward pass awaits its backward
        # The buffers at the first evaluation since a forward pass that recorded gradients.
        self._evaluated: dict[str, torch.Tensor] | None = None
        self._warned = False  # of gradients that were not communicated
        # Whether dropped gradients may still be those of a trial pass before training. Only the
        # workers of a sharded model count dropped gradients as a step.
        self._may_be_trial = workers is not None and not strategy.only_averages_gradients
        self._all_parameters: list[torch.nn.Parameter] = []  # to notice changes of the module
        # Those that can be communicated: floating-point or complex, and not ignored.
        self.parameters: list[torch.nn.Parameter] = []
        self.members: set[torch.Tensor] = set()  # the same, as a set
        # A wrapper that this one replaces may or may not have been collected, differently on each
        # rank, so nothing may depend on it.
        finish_averages(module)
        own_parameters = set(module.parameters())
        for earlier in find_modules(own_parameters):
            # A wrapper is replaced only if this module has all of its parameters.
            if earlier.members <= own_parameters:
                earlier._retire_engines(earlier.engines)
                # The replaced wrapper must neither claim the next step nor warn about it.
                earlier._forwards_at_step = earlier._forward_count
                earlier._known_optimizers.clear()  # their counts lag after a skipped step
                earlier._warned = True
        # A rank that rejoins waits for a peer here, before the loop whose steps it may skip.
        get_recovery(comm, strategy, workers)
        # DDP's initial broadcast, of parameters and buffers.
        self._adopt_new_tensors(buffers=True)
        # Let the global optimizer hooks find this module; the key only keeps the order.
        wrapped_modules[next(self._numbers)] = self
        for notify in on_wrapped:
            notify(self)

    # -- the module's parameters -----------------------------------------------------------------

    def _adopt_new_tensors(self, *, buffers: bool = False) -> None:
        """Broadcast the parameters that are new to the module, and update the engines' parameters.

        It is collective if there are new ones, and checks that all ranks have the same. Only the
        constructor passes ``buffers``, to include the module's buffers.
        """
        if self.workers is not None and not buffers:
            return  # FSDP swaps whole parameters in and out
        all_parameters = list_tensors(self.module, "parameters")
        if same(all_parameters, self._all_parameters) and not buffers:
            return
        # A tied parameter is ignored if any of its names is.
        named = self.module.named_parameters(remove_duplicate=False)
        left_out = {p for name, p in named if name in self._ignored}
        parameters = {n: p for n, p in self.module.named_parameters() if p not in left_out}
        known = set(self._all_parameters)
        new: dict[str, torch.Tensor] = {n: p for n, p in parameters.items() if p not in known}
        if self.workers is None and any(map(is_sharded, new.values())):
            raise UnsupportedOperation(
                "DistributedDataParallel: the module has sharded parameters (DTensor); for FSDP2, "
                "wrap the optimizer in optim.DistributedOptimizer instead"
            )
        if buffers:
            new |= {n: b for n, b in self.module.named_buffers() if n not in self._ignored}

        # Of a sharded tensor, only this rank's shard is sent.
        new = {name: local(x) for name, x in new.items()}

        def exchange(group: Communicator) -> None:
            check_agreement(group, [describe_tensor(*item) for item in new.items()])
            broadcast_model(group, list(new.values()))

        # The constructor checks even without tensors, since another rank may have some.
        if self._broadcast and (new or buffers):
            with torch.no_grad():
                run_among_survivors(self.comm, exchange)
        self._all_parameters = all_parameters
        self.names = {p: name for name, p in parameters.items()}
        floating = [p for p in parameters.values() if p.is_floating_point() or p.is_complex()]
        if set(floating) != self.members:  # else reparametrization has only changed their order
            self.parameters = floating
            self.members = set(floating)
            for engine in list(self.engines):
                # With gradient averaging, one engine has all parameters. Under other strategies, a
                # new parameter gets an engine only once an optimizer steps it.
                kept = [p for p in engine.local.parameters if p in self.members]
                added = [p for p in floating if p not in known]
                self._set_parameters(
                    engine, kept + added if self.strategy.only_averages_gradients else kept
                )

    def _create_engine(self, parameters: Sequence[torch.nn.Parameter]) -> DDPEngine:
        """Create an engine, an instance of the strategy, for some parameters; collective."""
        with torch.no_grad():
            engine = DDPEngine(
                self.module,
                parameters,
                self.strategy,
                self.comm,
                ignored=self._ignored,
                shares_buffers=self._shares_buffers,
                forwards=self.forward_passes,
                backward_steps=self.backward_steps,
                # Weakly, so that the engine does not keep this object alive.
                after_pass=bind_weakly(self._after_pass),
                workers=self.workers,
            )
        self.engines.append(engine)
        # The report of ``dectool run`` follows the engine, even if it never gets an optimizer.
        if _ambient.script is not None:
            _ambient.script.add(OptimizerHandle(None, engine))
        return engine

    def _set_parameters(self, engine: DDPEngine, parameters: Sequence[torch.nn.Parameter]) -> None:
        """Give an engine other parameters, or retire it if none of them is trained."""
        if _any_trains(parameters):
            # Complete a pending average first: another engine may get the parameters that leave.
            engine.stepper.lifecycle.finish_average()
            engine.local.select(list(parameters))
        else:
            self._retire_engines([engine])

    def _retire_engines(self, engines: Sequence[DDPEngine]) -> None:
        for engine in list(engines):
            engine.retire()
            self.engines.remove(engine)

    # -- forward and backward passes -------------------------------------------------------------

    def prepare(self) -> None:
        """Catch up with changes of the module, and make sure that it has an engine; collective."""
        self._adopt_new_tensors()
        # The strategy's state has the dtype and the device of the parameters, so it restarts.
        self._retire_engines(
            [engine for engine in self.engines if engine.stepper.r.parameters.is_converted()]
        )
        if not self.engines and any(p.requires_grad for p in self.parameters):
            self._create_engine(self.parameters)

    def before_evaluation(self) -> None:
        """Note a forward pass without gradients, which a rank may run alone."""
        is_shared = self._shares_buffers and self.strategy.only_averages_gradients
        if is_shared and self._evaluated is None:
            self._evaluated = copy_inputs(self.module)

    def before_forward(self, *, synchronized: bool) -> None:
        """Prepare for the backward pass of a forward pass that records gradients.

        It makes up for a step that the script took without an optimizer, follows changes of the
        module, starts the messages that can overlap with the pass, and lets the next backward pass
        communicate. ``synchronized`` is false inside ``no_sync()``.
        """
        # Outside of a backward pass, postponed steps can only be left from one that raised.
        if graph_task_id() == -1:
            self.backward_steps.forget()
        # Master weights or a hand-written update: no hook has reported that step.
        if self.updates.has_missed_step():
            with torch.no_grad():
                self.engines[0].skip_local_step(overflow=self.updates.has_overflowed)
            self.engines[0].stepper.forget_step()
        self.prepare()
        if self.engines and (buffer_sync := self.engines[0].stepper.buffer_sync):
            buffer_sync.before_forward(self._evaluated or {})
        self._evaluated = None
        # Listeners are told of the first forward pass only.
        for notify in () if self._forward_count else on_first_forward:
            notify(self)
        # An evaluation may have no backward pass, so nothing is sent ahead for it.
        if self.module.training:
            # Two forward passes in a row; PyTorch's DDP broadcasts buffers before each.
            if self._awaits_backward and self.engines:
                self.engines[0].stepper.share_buffers_again()
            for engine in self.engines:
                engine.send_early()
            # All engines share the rank's clock, so one announcement is enough.
            for engine in self.engines[:1]:
                engine.stepper.r.passes.announce_forward()
        self._awaits_backward = synchronized and self.module.training
        # The first forward pass after a step: earlier graphs belong to that step.
        if self._forward_count == self._forwards_at_step:
            self.forward_passes.clear()
        self.arm(synchronized=synchronized)
        self.forward_passes.begin()

    def arm(self, *, synchronized: bool) -> None:
        """Let the next backward pass communicate."""
        self._forward_count += 1
        for engine in self.engines:
            engine.arm(synchronized=synchronized)

    def _after_pass(self) -> None:
        """Count a backward pass that has communicated, and watch for updates without an optimizer.

        The parameters that no known optimizer trains are sampled, so that the next forward pass can
        tell whether the script has updated them itself. Once there is an optimizer, that is done
        only in the first passes, and only for strategies that act on the parameters.
        """
        self._awaits_backward = False
        self._backward_count += 1
        if not self.handles or (self.updates.is_new and not self.strategy.only_averages_gradients):
            stateful = bool(self.engines[0].stepper.lifecycle.state)
            self.updates.record(
                [p for p in self.parameters if p not in self._optimized], stateful=stateful
            )

    # -- optimizers ------------------------------------------------------------------------------

    def agree_on_first_step(self, *, steps: bool) -> bool:
        """Return whether training has begun on any worker; collective until it has.

        Until then, gradients that all workers drop were those of a trial pass. A worker that drops
        them cannot tell by itself whether it skips a step that the others take.

        Args:
            steps: Whether this worker takes a step.
        """
        if self._may_be_trial:
            self._may_be_trial = not allreduce_survivors(self.comm, np.int8(steps), "max")
        return not self._may_be_trial

    def postpone_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Move the step that an optimizer begins inside a backward pass to the end of the pass.

        Raises:
            UnsupportedOperation: FSDP2 has called the hook in a pass that stays within the worker.
        """
        if self.workers is not None and not self.forward_passes.is_synchronized():
            raise UnsupportedOperation(
                f"{type(optimizer).__name__} steps inside a backward pass after "
                "set_requires_all_reduce(False); under a strategy, FSDP calls the parameters' "
                "hooks in such a pass too, so accumulate with set_requires_gradient_sync(False)"
            )
        if not self.backward_steps.has_occurred:
            for engine in self.engines:
                engine.stepper.sync.discard()  # buckets would read gradients that the hooks drop
        self.backward_steps.begin_call(optimizer)
        # FSDP1's passes end by ``report_pass``.
        if self.workers is None or any(map(is_sharded, parameters_of(optimizer))):
            self.engines[0].call_after_pass(self.take_postponed_steps)

    def take_postponed_steps(self) -> None:
        """Take the steps of the pass that has ended, after its gradients were averaged."""
        self.backward_steps.take(synchronized=bool(self.forward_passes.is_synchronized()))

    def is_wrapper_step(self, optimizer: torch.optim.Optimizer) -> bool:
        """Return whether an optimizer's step belongs to the wrapper's training.

        A step whose gradients did not come through the wrapper is local, as in PyTorch's DDP. The
        script may have dropped the wrapper, and go on with one rank.
        """
        # Whether a backward pass has stayed local since the wrapper's last forward pass.
        bypassed = any(engine.bypassed for engine in self.engines)
        handle = self._known_optimizers.get(optimizer)
        forwards_at_step = self._forwards_at_step if handle is None else handle.forwards
        has_run_forward = self._forward_count > forwards_at_step
        missed_average = bypassed and has_run_forward and self.strategy.only_averages_gradients
        if missed_average or not self._forward_count:
            self._warn_of_local_gradients(optimizer)
        if has_run_forward or (self.engines and not bypassed):
            return True
        # The local step must start from weights whose pending average is complete.
        finish_averages(self.module)
        return False

    def _warn_of_local_gradients(self, optimizer: torch.optim.Optimizer) -> None:
        """Warn once if an optimizer steps the module with gradients that were not communicated."""
        stepped = (p for p in parameters_of(optimizer) if p in self.members)
        if self.comm.size > 1 and not self._warned and any(p.grad is not None for p in stepped):
            self._warned = True
            warnings.warn(
                f"{type(optimizer).__name__} steps with gradients that were not communicated, so "
                "the replicas drift apart, as with PyTorch's DistributedDataParallel; compute "
                "each loss by calling the wrapper, not its module, and run the last backward() "
                "outside of no_sync()",
                RuntimeWarning,
                stacklevel=1,
            )

    def note_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Record the counts of forward and backward passes at an optimizer's step.

        Later steps compare with them, to tell whether the wrapper was used in between.
        """
        self._forwards_at_step = self._forward_count
        self._awaits_backward = False
        if optimizer in self._known_optimizers:
            handle = self._known_optimizers[optimizer]
            handle.forwards = self._forward_count
            handle.passes = self._backward_count

    def awaits_step(self, optimizer: torch.optim.Optimizer) -> bool:
        """Return whether a backward pass has ended since an optimizer's last step."""
        handle = self._known_optimizers.get(optimizer)
        return self._backward_count > (0 if handle is None else handle.passes)

    def find_handle(self, optimizer: torch.optim.Optimizer) -> OptimizerHandle | None:
        """Return an optimizer's handle, if it has ever been registered."""
        return self._known_optimizers.get(optimizer)

    def current_handle(self, optimizer: torch.optim.Optimizer) -> OptimizerHandle | None:
        """Return an optimizer's handle; ``None`` if it has none, or needs to be registered again.

        That is so if its parameters have changed, or if its engine was retired or got other
        parameters.
        """
        handle = self._known_optimizers.get(optimizer)
        if handle is None or not same(parameters_of(optimizer), handle.parameters):
            return None
        engine = handle.engine
        unchanged = engine in self.engines and engine.local.parameters is handle.selected
        return handle if unchanged else None

    def register_optimizer(
        self, optimizer: torch.optim.Optimizer, taken: Collection[torch.Tensor] = ()
    ) -> OptimizerHandle | None:
        """Give an optimizer the engine of its parameters; collective unless it has it.

        Args:
            optimizer: The optimizer.
            taken: Parameters that another wrapper communicates in this step.

        Returns:
            Its handle; ``None`` if it trains nothing of the module.
        """
        handle = self.current_handle(optimizer) or self._assign_engine(optimizer, taken)
        if handle is not None:
            handle.engine.local.bind(optimizer)
            if handle not in self.handles:
                self.handles.append(handle)
        return handle

    def _assign_engine(
        self, optimizer: torch.optim.Optimizer, taken: Collection[torch.Tensor]
    ) -> OptimizerHandle | None:
        """Find or create the engine of an optimizer's parameters, and start its strategy.

        Return the optimizer's handle, or ``None`` if it trains nothing of the module. ``taken`` are
        the parameters that another wrapper communicates in this step.
        """
        # An engine is an instance of the strategy, and a handle links an optimizer to it. The
        # ``members`` of a module or handle are the parameters that it communicates.
        all_parameters = parameters_of(optimizer)
        wanted = self.members.intersection(all_parameters)
        # Two wrappers must not both apply a strategy's update to one parameter.
        if not self.strategy.only_averages_gradients:
            wanted.difference_update(taken)
        if not _any_trains(wanted):
            return None
        self.strategy.check(optimizer)
        handle = self._known_optimizers.get(optimizer)
        is_new = handle is None or wanted != handle.members
        # Gradient averaging needs no optimizer, so one engine serves the whole module.
        if self.strategy.only_averages_gradients:
            engine = self.engines[0] if self.engines else self._create_engine(self.parameters)
        else:
            engine = self.merge_engines(wanted, exactly=is_new)
        # It replaces earlier optimizers of the same parameters, until those step again.
        if is_new:
            self.handles = [h for h in self.handles if h is handle or wanted.isdisjoint(h.members)]
            self._optimized |= wanted
            self.updates.forget(wanted)
        if handle is None:
            handle = OptimizerHandle(optimizer, engine)
            self._known_optimizers[optimizer] = handle
        handle.assign(engine, all_parameters, wanted)
        engine.local.bind(optimizer)
        if not engine.stepper.lifecycle.started:
            with torch.no_grad():
                # It resumes if the optimizer has loaded a strategy's state that is still pending.
                engine.stepper.start(resumes=optimizer in plain.loaded)
        return handle

    def merge_engines(self, wanted: set[torch.Tensor], *, exactly: bool) -> DDPEngine:
        """Return one engine for some parameters, with the state of the first that had any.

        Args:
            wanted: The parameters.
            exactly: Whether it gets no others, as for a new optimizer. Else it gets all those of
                the engines that it replaces, as for optimizers that take turns on a parameter.
        """
        # An engine is an instance of the strategy. Of those that have a wanted parameter, the first
        # is kept and resized, and the others are retired.
        touched = [
            engine for engine in self.engines if not wanted.isdisjoint(engine.local.parameters)
        ]
        if not touched:
            return self._create_engine([p for p in self.parameters if p in wanted])
        first, *others = touched
        chosen = (
            wanted if exactly else wanted.union(*(engine.local.parameters for engine in touched))
        )
        if chosen != wanted and first.replaces_update:
            raise UnsupportedOperation(
                f"{self.strategy.name} applies the update itself, so it cannot serve optimizers "
                "that have parameters in common; give each parameter to one optimizer"
            )
        for engine in others:
            engine.stepper.keep_average()  # the replicas' differences would outlive its state
        self._retire_engines(others)
        if chosen != set(first.local.parameters):
            self._set_parameters(first, [p for p in self.parameters if p in chosen])
        return first
