"""Runs a strategy between the workers of modules that FSDP shards, with the wrapper's engines.

Invariant: each backward pass through the root reaches its engines once, as under the wrapper,
whether or not FSDP calls the hooks of the sharded parameters.

FSDP has no wrapper to replace. So a hook takes the place of the wrapper's ``forward``, on the root:
the outermost sharded module, which the first forward pass shows.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, final

import torch
from torch.utils.hooks import RemovableHandle

from dectool._training import _torch_compat
from dectool._training._script_patches import ZERO_GRAD
from dectool._training._training_events import (
    BackwardPass,
    subscribe_to_backward,
    subscribe_to_steps,
)
from dectool._utils._torch_compat import graph_task_id
from dectool.communicator import Communicator, _ambient
from dectool.optim._ddp import _optimizer_hooks, _saved_state, _worker_state
from dectool.optim._ddp._module import WrappedModule, find_modules
from dectool.optim._engine import _dcp, _plain_optimizers as plain
from dectool.optim._engine._checks import describe_tensor
from dectool.optim._engine._fsdp import check_strategy, local
from dectool.optim._engine._registry import get_registry
from dectool.optim._engine._workers import WorkerGroups
from dectool.optim._engine._wrapping import find_innermost
from dectool.optim._params._collectives import (
    broadcast_model,
    check_agreement,
    find_differing,
    run_among_survivors,
)
from dectool.optim._params._parameters import parameters_of
from dectool.optim._recovery._recovery import get_recovery
from dectool.optim._strategy import Strategy

_ATTRIBUTE = "_dectool_root"
"""The attribute by which a root keeps its engines alive."""


def _watch_zero_grad() -> None:
    """Patch ``zero_grad``, so that dropping unused gradients still runs the strategy's step.

    A script may skip ``step()`` on one worker only, as after a spike of the gradient norm. The
    other workers would then wait for its messages forever.
    """
    drop = torch.optim.Optimizer.zero_grad
    drop_of_module = torch.nn.Module.zero_grad

    def skip_if_due(optimizer: torch.optim.Optimizer) -> None:
        """Run the strategy's step if the optimizer has not used the last pass's gradients."""
        parameters = parameters_of(optimizer)
        modules = [module for module in find_modules(parameters) if module.workers is not None]
        is_due = any(
            module.awaits_step(optimizer) and module.active_step is None for module in modules
        )
        has_gradients = is_due and any(p.grad is not None for p in parameters)
        if not has_gradients or _torch_compat.is_initializing_state():
            return
        # Before any worker's first step, dropped gradients are those of a trial pass.
        # A list, not a generator: each call may be collective, so any() must skip none.
        votes = [module.agree_on_first_step(steps=False) for module in modules]
        if any(votes):
            _optimizer_hooks.skip_step(optimizer)

    @ZERO_GRAD.replace(torch.optim.Optimizer, "zero_grad")
    def zero_grad(optimizer: torch.optim.Optimizer, *args: Any, **named: Any) -> None:
        for inner in find_innermost(optimizer):
            skip_if_due(inner)
        drop(optimizer, *args, **named)

    @ZERO_GRAD.replace(torch.nn.Module, "zero_grad")
    def zero_grad_of_module(module: torch.nn.Module, *args: Any, **named: Any) -> None:
        module_parameters = set(module.parameters())
        inner = (
            optimizer for optimizer in plain.created if find_innermost(optimizer) == [optimizer]
        )
        # Use only the newest optimizer of the same parameters: an older one may be garbage that
        # only some ranks have collected.
        newest = {
            id(parameters[0]): optimizer
            for optimizer in inner
            if (parameters := parameters_of(optimizer)) and module_parameters >= {*parameters}
        }
        for optimizer in newest.values():
            skip_if_due(optimizer)
        drop_of_module(module, *args, **named)


def _list_shards(module: Any) -> set[torch.Tensor]:
    """Return the parameters that FSDP manages in a module, which then holds only their shards."""
    # FSDP2 lists the sharded parameters only while a module is resharded.
    for inner in module.modules() if hasattr(module, "reshard") else ():
        if hasattr(inner, "unshard"):
            inner.reshard()
    return _torch_compat.list_fsdp_parameters(module)


def _is_resumed(shards: set[torch.Tensor]) -> bool:
    """Return whether the workers have loaded their own state, and so may differ."""
    return any(not shards.isdisjoint(parameters_of(optimizer)) for optimizer in plain.loaded)


def _copy_from_worker_0(module: torch.nn.Module, peers: Communicator) -> None:
    """Broadcast those of a module's shards and buffers that differ between workers; collective."""
    shards = _list_shards(module)
    named = [(name, p) for name, p in module.named_parameters() if p in shards]
    tensors = {name: local(x) for name, x in (*named, *module.named_buffers())}

    def exchange(group: Communicator) -> None:
        check_agreement(group, [describe_tensor(*item) for item in tensors.items()])
        broadcast_model(group, find_differing(group, [*tensors.values()]))

    # The script may evaluate in inference mode, whose tensors cannot be trained later.
    with torch.inference_mode(False), torch.no_grad():
        run_among_survivors(peers, exchange)


@final
class ShardedTraining:
    """The sharded modules of a process; creating it waits for a peer if the rank has restarted.

    Args:
        strategy: The strategy.
        workers: The workers.
    """

    def __init__(self, strategy: Strategy, workers: WorkerGroups) -> None:
        """Install the hooks that run a strategy between the workers of FSDP models.

        A worker is a group of ranks that together hold one replica. ``workers.peers`` are the ranks
        that hold the same shard in all workers.
        """
        check_strategy(strategy)
        self.strategy = strategy
        self.workers = workers
        self._hooks: dict[int, RemovableHandle] = {}  # forward pre-hooks, by id of the module
        # Ordered set of the models whose next backward pass will call no gradient hooks.
        self._unreported: dict[_Root, None] = {}
        # Modules that the script has asked to shard over several workers.
        self._divided = weakref.WeakSet[torch.nn.Module]()
        self._shared = weakref.WeakSet[torch.nn.Module]()  # those that have got worker 0's weights
        self._has_stepped = False  # whether any optimizer has taken a real step
        _optimizer_hooks.install()
        # Hooks for all optimizers, checkpoints and backward passes, since the script has no wrapper
        # object through which they would go.
        subscribe_to_steps(before=_optimizer_hooks.await_first_forward, after=self._note_step)
        _dcp.load_saved_entries()
        _worker_state.install(workers, may_differ=not strategy.only_averages_gradients)
        subscribe_to_backward(self._follow_pass)
        # Such a strategy communicates in step(), which a worker may skip while others wait.
        if not strategy.only_averages_gradients:
            _watch_zero_grad()
        # Warnings about an object that a restarted rank did not get end with this advice.
        get_registry(workers.peers).advice = (
            "call optimizer.register(name=...) with it, for which the optimizer of an FSDP model "
            "must be a dectool.optim.DistributedOptimizer (see docs/scripts.md)"
        )
        get_recovery(workers.peers, strategy, workers)  # a restarted rank waits for a peer here

    def watch(self, module: torch.nn.Module, *, divided: bool) -> None:
        """Follow a module that FSDP has sharded over the mesh of this rank's worker.

        Args:
            module: The module.
            divided: Whether the script has asked to shard it over several workers. Then it expects
                one model, and all of them run each forward pass.
        """
        # FSDP1, which has no reshard(), flattens the parameters; not every strategy allows that.
        check_strategy(self.strategy, flat=not hasattr(module, "reshard"))
        if divided:
            self._divided.add(module)
        hook = torch.compiler.disable(self._before_forward)  # type: ignore[no-untyped-call]
        self._hooks[id(module)] = module.register_forward_pre_hook(hook, prepend=True)

    def share(self, module: torch.nn.Module) -> None:
        """Give all workers the shards and buffers of worker 0; collective."""
        _copy_from_worker_0(module, self.workers.peers)
        self._shared.add(module)

    def _note_step(self, optimizer: torch.optim.Optimizer) -> None:
        if not self._has_stepped:
            self._has_stepped = not _torch_compat.is_initializing_state()

    def _before_forward(self, module: torch.nn.Module, inputs: object) -> None:
        """Do the work of the DDP wrapper's ``forward``, as a pre-hook of a module that FSDP shards.

        The first module whose hook runs is the outermost, and becomes the *root* that holds the
        engines.
        """
        root: _Root | None = vars(module).get(_ATTRIBUTE)
        is_first = root is None
        if root is None:
            # Only the root keeps its hook; the nested sharded modules are part of it.
            for inner in module.modules():
                if inner is not module and id(inner) in self._hooks:
                    self._hooks.pop(id(inner)).remove()
            root = _Root(module, self.strategy, self.workers)
            vars(module)[_ATTRIBUTE] = root
        if graph_task_id() != -1:  # activation checkpointing recomputes the pass
            return
        _ambient.begin_pass(trains=torch.is_grad_enabled())
        if torch.is_grad_enabled() and root.before_forward(was_shared=module in self._shared):
            # FSDP will call no gradient hooks, so _follow_pass must report the backward pass.
            if not root.reports_gradients:
                self._unreported[root] = None
        # A frozen model, or an evaluation before training: the script expects one model on all
        # workers, so copy worker 0's. Not after a step or a resume, when a model may derive from a
        # worker's own weights.
        elif (
            is_first
            and module in self._divided
            and not self._has_stepped
            and not _is_resumed(_list_shards(module))
        ):
            self.share(module)

    @contextmanager
    def _follow_pass(self, backward: BackwardPass) -> Iterator[None]:
        """After a backward pass, report it to the roots whose parameters' hooks are not called."""
        yield
        roots = self._unreported
        self._unreported = {}
        for root in roots:
            root.report_pass()


@final
class _Root:
    """A module that is sharded as a whole."""

    def __init__(self, module: torch.nn.Module, strategy: Strategy, workers: WorkerGroups) -> None:
        """Follow an outermost FSDP module, for which this does the work of the DDP wrapper."""
        self._module = module
        self._strategy = strategy
        self._workers = workers
        self._wrapped: WrappedModule | None = None  # created in the first training forward pass
        self._is_fsdp2 = hasattr(module, "reshard")  # FSDP1 has no such method

    @functools.cached_property
    def _reduction_flags(self) -> Callable[[], tuple[bool, bool]]:
        return _torch_compat.follow_fsdp_reductions(self._module)

    @property
    def reports_gradients(self) -> bool:
        """Whether FSDP will call the hooks of the sharded parameters."""
        return self._is_fsdp2 and self._reduction_flags()[0]

    def _is_synchronized(self) -> bool:
        return all(self._reduction_flags())

    def before_forward(self, *, was_shared: bool) -> bool:
        """Do what the wrapper does before a forward pass; return whether anything trains.

        Args:
            was_shared: Whether the workers have got worker 0's weights before.
        """
        if not any(p.requires_grad for p in self._module.parameters()):
            return False
        # load_state_dict(assign=True) replaces the shards, which then need new engines.
        wrapped = self._wrapped
        shards = _torch_compat.list_fsdp2_shards(self._module)
        if wrapped is None or any(p not in wrapped.names for p in shards):
            wrapped = self._start(was_shared=was_shared)
            self._wrapped = wrapped
        _optimizer_hooks.abandon_failed_step(wrapped)
        # Apply what the script has loaded from a checkpoint since the last forward pass.
        _worker_state.restore_records(wrapped.members, self._workers)
        _saved_state.register_loaded_optimizers(wrapped)
        wrapped.before_forward(synchronized=True)
        return True

    def _start(self, *, was_shared: bool) -> WrappedModule:
        """Wrap the module's sharded parameters; collective."""
        module: Any = self._module
        sharded = _list_shards(module)
        # As in FSDP, the parameters that it ignores stay local.
        module._ddp_params_and_buffers_to_ignore = [
            name for name, p in module.named_parameters() if p not in sharded
        ]
        # Apply what this rank has loaded from a checkpoint besides worker 0's shards.
        _worker_state.restore_records(sharded, self._workers)
        # Workers that have loaded their own weights must not be overwritten by worker 0's.
        is_resumed = _is_resumed(sharded)
        # After an earlier broadcast, only the tensors that differ now are sent.
        if was_shared and not is_resumed:
            _copy_from_worker_0(module, self._workers.peers)
        return WrappedModule(
            module,
            self._strategy,
            self._workers.peers,
            broadcast=not (is_resumed or was_shared),
            shares_buffers=False,
            is_synchronized=self._is_synchronized,
            workers=self._workers,
        )

    def report_pass(self) -> None:
        """Report a finished backward pass to the engines, unless FSDP has called their hooks.

        Optimizer steps that were postponed from inside the pass are then taken.
        """
        assert self._wrapped is not None
        if self.reports_gradients:
            return
        self._wrapped.backward_steps.restore_gradients()
        for engine in self._wrapped.engines:
            engine.report_pass()
        self._wrapped.take_postponed_steps()
