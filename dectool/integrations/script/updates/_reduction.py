"""Runs the strategy for a script that has no wrapper, and reduces its gradients itself.

Its all-reduces of gradients stay within the worker. At the first step of an optimizer whose
gradients were reduced, or that reduces them itself, its parameters get the engines of the wrapper.
Parameters whose gradients the script leaves local stay local.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, final

import torch
import torch.distributed as dist

from dectool._utils import _torch_compat
from dectool._utils._training_events import (
    BackwardPass,
    StepArguments,
    subscribe_to_backward,
    subscribe_to_steps,
)
from dectool.communicator import _ambient
from dectool.errors import ContractError, UnsupportedOperation
from dectool.integrations.script import _state
from dectool.integrations.script._plain_ddp import ReducedParameters
from dectool.integrations.script._sharding import find_worker_topology
from dectool.integrations.script.updates._optimizers import find_scope
from dectool.integrations.script.updates._provenance import GradientTracker
from dectool.integrations.script.updates._workers import (
    OptimizerParameters,
    has_wrapper,
    keeps_own_reduction,
    list_worker_ranks,
)
from dectool.optim._ddp import _optimizer_hooks, _saved_state
from dectool.optim._ddp._module import WrappedModule, find_modules
from dectool.optim._engine import _dcp, _plain_optimizers as plain
from dectool.optim._engine._module_optimizer import stepping
from dectool.optim._engine._workers import divide
from dectool.optim._engine._wrapping import find_innermost
from dectool.optim._params._parameters import parameters_of
from dectool.optim._strategy import averages_gradients

ASK = (
    "end the line with the comment `# dectool: gradient` if it reduces gradients, or with "
    "`# dectool: metric` if it does not"
)


@final
class OwnReduction:
    """Follows each update of a script without a wrapper, from the backward pass to the steps."""

    def __init__(self) -> None:
        self._tracker = GradientTracker()
        self._modules: list[WrappedModule] = []
        self._decided: set[torch.Tensor] = set()
        self._reduced: set[int] = set()
        self._is_declared = False
        self._unexplained: dict[str, int] = {}
        self._stepped: set[torch.Tensor] = set()
        self._is_first_step = False
        self._reduces_between_steps = False
        self.is_watching = False

    # -- what the script's collectives carry -----------------------------------------------------

    def holds_gradients(self, tensors: Sequence[torch.Tensor]) -> bool:
        """Return whether the input of a collective is a gradient."""
        return self.is_watching and bool(self._find_held(tensors))

    def _find_held(self, tensors: Sequence[torch.Tensor]) -> set[int]:
        held = self._tracker.find_held(tensors)
        # A hook of a parameter gets its gradient before `grad` does.
        parameter = _torch_compat.find_accumulating_parameter()
        if parameter is not None and all(x.shape == parameter.shape for x in tensors):
            held.add(id(parameter))
        return held

    def note_reduction(self, tensors: Sequence[torch.Tensor]) -> None:
        """Record an all-reduce of gradients; one that only a comment declares may hold any."""
        held = self._find_held(tensors)
        self._reduced |= held
        self._is_declared |= not held
        self._reduces_between_steps |= bool(self._stepped)

    def note_unexplained(self, line: str, tensors: Sequence[torch.Tensor]) -> None:
        """Record a collective between workers that is not known to carry gradients."""
        count = sum(x.numel() for x in tensors)
        self._unexplained[line] = self._unexplained.get(line, 0) + count

    # -- events ----------------------------------------------------------------------------------

    def _applies(self, rank: _state.RankContext) -> bool:
        """Return whether the script may reduce gradients itself; a later wrapper takes over."""
        if dist.is_initialized() and not has_wrapper(rank):
            return True
        self._modules = [
            module for module in self._modules if len(find_modules(module.members)) == 1
        ]
        if not self._modules:
            self._stop()
        return bool(self._modules)

    def on_backward(self, backward: BackwardPass) -> AbstractContextManager[None] | None:
        """Return the block that watches a backward pass, unless the script has a wrapper."""
        rank = _state.rank
        if rank is None or not self._applies(rank):
            return None
        _optimizer_hooks.install()
        if self._stepped:
            self._forget()
        for module in self._modules if backward.accumulates else ():
            _ambient.begin_pass(trains=True)
            _optimizer_hooks.abandon_failed_step(module)
            # Gradients are averaged in the step, when the script has finished with them.
            module.before_forward(synchronized=not averages_gradients(module.strategy))
            module.forward_passes.end()
        return self._watch(backward)

    @contextmanager
    def _watch(self, backward: BackwardPass) -> Iterator[None]:
        # PyTorch sets a mode aside while it handles a call such as backward(), and restores it.
        is_restored = self._tracker.start() and self.is_watching
        self.is_watching = True
        try:
            yield
        finally:
            if is_restored:
                self._tracker.stop()
        passes = [engine.stepper.r.passes for module in self._modules for engine in module.engines]
        if backward.accumulates and passes and not any(counter.any for counter in passes):
            passes[0].add()  # the optimizer has master weights, which no pass reaches

    def _stop(self) -> None:
        self.is_watching = False
        self._tracker.stop()

    def _forget(self) -> None:
        self._tracker.forget()
        self._reduced.clear()
        self._unexplained.clear()
        self._stepped.clear()
        self._is_declared = False

    def before_step(
        self, optimizer: torch.optim.Optimizer, arguments: StepArguments
    ) -> StepArguments | None:
        """Give a new optimizer the strategy; return other arguments if a closure was evaluated."""
        rank = _state.rank
        if rank is None or not self._applies(rank):
            return None
        if id(optimizer) in stepping or find_innermost(optimizer) != [optimizer]:
            return None
        if _torch_compat.is_initializing_state():
            return None
        evaluated = _evaluate_closure(optimizer, arguments)
        self._stop()
        parameters = parameters_of(optimizer)
        self._stepped.update(parameters)
        self._is_first_step = not self._decided.issuperset(parameters)
        with torch.no_grad():
            if self._is_first_step:
                self._adopt(rank, optimizer, [p for p in parameters if p not in self._decided])
            for module in self._modules:
                if averages_gradients(module.strategy) and not module.members.isdisjoint(
                    parameters
                ):
                    _average_gradients(module)
        return evaluated

    def after_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Go on watching if gradients may be reduced before the step of another optimizer."""
        if not self._stepped or len([*_torch_compat.optimizer_step_frames()]) > 1:
            return
        if self._is_first_step or self._reduces_between_steps:
            others = (p for other in plain.created for p in parameters_of(other))
            if any(p not in self._stepped and p.grad is not None for p in others):
                self.is_watching = True
                self._tracker.start()

    # -- the first step --------------------------------------------------------------------------

    def _adopt(
        self,
        rank: _state.RankContext,
        optimizer: torch.optim.Optimizer,
        parameters: list[torch.nn.Parameter],
    ) -> None:
        """Put parameters under the strategy if the script reduces their gradients; collective."""
        if find_modules(parameters):  # a wrapper has them
            return
        scope = find_scope(optimizer)
        with_gradients = [p for p in parameters if p.grad is not None]
        local = [p for p in with_gradients if not self._is_reduced(p)]
        if scope is not None and scope.reduces and len(local) == len(with_gradients):
            local = []
        if local and sum(self._unexplained.values()) >= sum(p.numel() for p in local):
            line = max(self._unexplained, key=self._unexplained.__getitem__)
            raise ContractError(
                f"cannot tell whether {line} sends gradients or a metric: no reduction was seen "
                f"for {len(local)} parameters of {type(optimizer).__name__}, and the tensor was "
                f"not visibly computed from their gradients; {ASK}"
            )
        if len(local) == len(with_gradients):
            return
        self._decided.update(parameters)
        excluded = set(local)
        shared = [p for p in parameters if p not in excluded]
        if keeps_own_reduction(rank):
            earlier = rank.plain_ddp.parameters if rank.plain_ddp else []
            rank.plain_ddp = ReducedParameters([*earlier, *shared], rank.comm.size, 0)
            return
        self._modules.append(self._wrap(rank, optimizer, shared))

    def _is_reduced(self, parameter: torch.nn.Parameter) -> bool:
        assert parameter.grad is not None
        held = self._tracker.find_held([parameter.grad]) | {id(parameter)}
        return self._is_declared or not held.isdisjoint(self._reduced)

    def _wrap(
        self,
        rank: _state.RankContext,
        optimizer: torch.optim.Optimizer,
        parameters: list[torch.nn.Parameter],
    ) -> WrappedModule:
        """Wrap some parameters, as if they were a module whose forward pass had just run."""
        _dcp.load_saved_entries()
        strategy = rank.options.strategy
        module = WrappedModule(
            OptimizerParameters(parameters),
            strategy,
            self._peers,
            # Workers that have loaded their own state differ, as they should.
            broadcast=optimizer not in plain.loaded,
            shares_buffers=False,
            is_synchronized=lambda: not averages_gradients(strategy),
        )
        _saved_state.register_loaded_optimizers(module)
        module.before_forward(synchronized=False)
        module.forward_passes.end()
        return module

    @functools.cached_property
    def _peers(self) -> Any:
        """The communicator of the ranks that have this rank's place in each worker."""
        rank = _state.current()
        count = len(list_worker_ranks(rank))
        if count == 1:
            return rank.comm
        if rank.comm._operations.survives:
            raise UnsupportedOperation(
                f"with its own gradient reduction, a worker of {count} ranks cannot survive the "
                "loss of one; omit --ranks-per-worker, or pass --missing error"
            )
        peers = range(rank.comm.rank % count, rank.comm.size, count)
        return divide(rank.comm, peers, find_worker_topology(rank, len(peers))).peers


def _evaluate_closure(
    optimizer: torch.optim.Optimizer, arguments: StepArguments
) -> StepArguments | None:
    """Call the closure of one of PyTorch's optimizers early; they all begin with that call."""
    args, named = arguments
    closure: Callable[[], Any] | None = args[1] if len(args) > 1 else named.get("closure")
    if closure is None or not type(optimizer).step.__module__.startswith("torch.optim"):
        return None
    with torch.enable_grad():
        losses = [closure()]
    return args[:1], {**named, "closure": lambda: losses.pop() if losses else closure()}


def _average_gradients(module: WrappedModule) -> None:
    """Do for a strategy on gradients what the end of a wrapper's backward pass does."""
    for engine in module.engines:
        if not engine.stepper.sync.done:
            engine.arm(synchronized=True)
            engine.on_pass_start(engine.stepper.r.trained[0])
            engine.on_pass_end()


own = OwnReduction()


def install() -> None:
    """Follow backward passes and steps."""
    subscribe_to_backward(own.on_backward)
    subscribe_to_steps(before=own.before_step, after=own.after_step)
