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

from dectool._training import _torch_compat
from dectool._training._training_events import (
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
        """Create the state that follows a script which all-reduces its gradients without DDP."""
        # Finds out which tensors were computed from gradients.
        self._tracker = GradientTracker()
        # The substitutes for a DDP wrapper, which run the strategy on the reduced parameters.
        self._modules: list[WrappedModule] = []
        # The parameters for which it is settled whether they are shared or stay local.
        self._decided: set[torch.Tensor] = set()
        # The ids of the parameters whose gradients the script has reduced in this update.
        self._reduced: set[int] = set()
        # Whether a call marked `# dectool: gradient` makes all gradients count as reduced.
        self._is_declared = False
        # The elements that collectives of unknown content have sent in this update, by line.
        self._unexplained: dict[str, int] = {}
        # The parameters whose optimizer has begun its step in this update.
        self._stepped: set[torch.Tensor] = set()
        # Whether the latest step had parameters that were not yet decided.
        self._is_first_step = False
        # Whether the script has ever reduced gradients between the steps of two optimizers.
        self._reduces_between_steps = False
        # Whether gradients are being tracked, as they are from a backward pass until the step.
        self.is_watching = False

    # -- what the script's collectives carry -----------------------------------------------------

    def holds_gradients(self, tensors: Sequence[torch.Tensor]) -> bool:
        """Return whether the input of a collective is a gradient."""
        return self.is_watching and bool(self._find_held(tensors))

    def _find_held(self, tensors: Sequence[torch.Tensor]) -> set[int]:
        """Return the ids of the parameters whose gradients these tensors contain."""
        held = self._tracker.find_held(tensors)
        # A parameter's hook gets the gradient before it is stored in `grad`, so the tracker has not
        # seen it. Within such a hook, tensors of the parameter's shape are taken for it.
        parameter = _torch_compat.find_accumulating_parameter()
        if parameter is not None and all(x.shape == parameter.shape for x in tensors):
            held.add(id(parameter))
        return held

    def note_reduction(self, tensors: Sequence[torch.Tensor]) -> None:
        """Record which parameters' gradients the script all-reduces in these tensors.

        If none can be traced, the call was marked with ``# dectool: gradient``, and all parameters
        count as reduced. A reduction after one optimizer's step shows that tracking must continue
        between the steps of several optimizers.
        """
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
        """Return whether the script may still reduce gradients itself, without a DDP wrapper.

        If it has a wrapper or no process group, this also drops the modules of :meth:`_wrap` whose
        parameters a later wrapper has taken over, and stops tracking if none remain.
        """
        if dist.is_initialized() and not has_wrapper(rank):
            return True
        # Each module finds itself; a second match is a wrapper that has the same parameters.
        self._modules = [
            module for module in self._modules if len(find_modules(module.members)) == 1
        ]
        if not self._modules:
            self._stop()
        return bool(self._modules)

    def on_backward(self, backward: BackwardPass) -> AbstractContextManager[None] | None:
        """Return a context that tracks gradients in a backward pass; ``None`` with a DDP wrapper.

        Without a wrapper no forward pass is seen. So what the wrapper does around a forward pass is
        done here, for the parameters that are already under the strategy.
        """
        rank = _state.rank
        if rank is None or not self._applies(rank):
            return None
        _optimizer_hooks.install()
        # The first pass after an optimizer's step begins a new update.
        if self._stepped:
            self._forget()
        # A pass of torch.autograd.grad does not accumulate into `grad`, and is no training pass.
        for module in self._modules if backward.accumulates else ():
            _ambient.begin_pass(trains=True)
            _optimizer_hooks.abandon_failed_step(module)
            # Gradients are averaged in the step, when the script has finished with them.
            module.before_forward(synchronized=not averages_gradients(module.strategy))
            # `before_forward` has opened a forward pass, but the real one is already over.
            module.forward_passes.end()
        return self._watch(backward)

    @contextmanager
    def _watch(self, backward: BackwardPass) -> Iterator[None]:
        """Track gradients during a backward pass, and afterwards until the optimizer's step."""
        # PyTorch removes the tracker, a function mode, while it handles a call such as backward(),
        # and puts it back afterwards. If it is missing for that reason, it is added for this pass
        # only, or it would be active twice.
        was_set_aside = self._tracker.start() and self.is_watching
        self.is_watching = True
        try:
            yield
        finally:
            if was_set_aside:
                self._tracker.stop()
        # The strategy must count the pass even if none of its parameters got a gradient.
        passes = [engine.stepper.r.passes for module in self._modules for engine in module.engines]
        if backward.accumulates and passes and not any(counter.any for counter in passes):
            passes[0].add()  # the optimizer has master weights, which no pass reaches

    def _stop(self) -> None:
        self.is_watching = False
        self._tracker.stop()

    def _forget(self) -> None:
        """Discard what is known about the gradients and collectives of the previous update."""
        self._tracker.forget()
        self._reduced.clear()
        self._unexplained.clear()
        self._stepped.clear()
        self._is_declared = False

    def before_step(
        self, optimizer: torch.optim.Optimizer, arguments: StepArguments
    ) -> StepArguments | None:
        """Prepare an optimizer's step in a script that all-reduces gradients itself; a step hook.

        At the first step, the parameters whose gradients were reduced are put under the strategy. A
        strategy that averages gradients does so here. Returns new arguments for ``step`` if its
        closure had to be called early to get the gradients, and otherwise ``None``.
        """
        rank = _state.rank
        if rank is None or not self._applies(rank):
            return None
        # Skip steps that the strategy itself calls, and optimizers that only wrap another.
        if id(optimizer) in stepping or find_innermost(optimizer) != [optimizer]:
            return None
        # torch.distributed.checkpoint takes a dummy step to create the optimizer's state.
        if _torch_compat.is_initializing_state():
            return None
        # The closure may run the backward pass and the reduction, so tracking stops only after it.
        # `after_step` resumes it if another optimizer has yet to step.
        new_arguments = _evaluate_closure(optimizer, arguments)
        self._stop()
        parameters = parameters_of(optimizer)
        self._stepped.update(parameters)
        # A parameter is decided once it is known to be either shared or local to the rank.
        self._is_first_step = not self._decided.issuperset(parameters)
        with torch.no_grad():
            if self._is_first_step:
                self._adopt(rank, optimizer, [p for p in parameters if p not in self._decided])
            for module in self._modules:
                # `members` is the module's set of parameters; skip those of other optimizers.
                if averages_gradients(module.strategy) and not module.members.isdisjoint(
                    parameters
                ):
                    _average_gradients(module)
        return new_arguments

    def after_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Resume tracking gradients after a step, if another optimizer has yet to use its own.

        The script may all-reduce them between the two steps. Tracking slows every call of PyTorch,
        so after the first step it resumes only if the script has been seen to do that.
        """
        # A step that is nested in another optimizer's step is not the end of that one.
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
        """Put parameters under the strategy if the script reduces their gradients; collective.

        It is called before an optimizer's step with the parameters that are still undecided. Those
        with a gradient that was not reduced stay local to the rank. If no gradient was reduced,
        nothing is decided, and the next step tries again.
        """
        if find_modules(parameters):  # a wrapper has them
            return
        scope = find_scope(optimizer)
        with_gradients = [p for p in parameters if p.grad is not None]
        unreduced = [p for p in with_gradients if not self._is_reduced(p)]
        # An optimizer with reductions in its own code will reduce the gradients during the step.
        if scope is not None and scope.reduces and len(unreduced) == len(with_gradients):
            unreduced = []
        # Collectives of unknown content were large enough to have carried these gradients.
        if unreduced and sum(self._unexplained.values()) >= sum(p.numel() for p in unreduced):
            line = max(self._unexplained, key=self._unexplained.__getitem__)
            raise ContractError(
                f"cannot tell whether {line} sends gradients or a metric: no reduction was seen "
                f"for {len(unreduced)} parameters of {type(optimizer).__name__}, and the tensor "
                f"was not visibly computed from their gradients; {ASK}"
            )
        if len(unreduced) == len(with_gradients):
            return
        self._decided.update(parameters)
        excluded = set(unreduced)
        shared = [p for p in parameters if p not in excluded]
        # The script's all-reduce already is the strategy, so the parameters are only recorded.
        if keeps_own_reduction(rank):
            earlier = rank.plain_ddp.parameters if rank.plain_ddp else []
            # The replicas are compared by these at the end. The 0 is the byte count, which is used
            # only for PyTorch's DDP.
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
        """Wrap some parameters, as if they were a module whose forward pass had just run.

        This gives a script without DDP the machinery that runs the strategy for a wrapped model. It
        is called in the optimizer's first step, and is collective.
        """
        # Let torch.distributed.checkpoint load the strategy's state, if a checkpoint has one.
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
        # Set the module up by an empty forward pass, as in no_sync(), since the backward pass is
        # over.
        module.before_forward(synchronized=False)
        module.forward_passes.end()
        return module

    @functools.cached_property
    def _peers(self) -> Any:
        """The communicator of the ranks that have this rank's place in each worker.

        A worker is the set of consecutive ranks that train one model replica. The strategy averages
        over this communicator.
        """
        rank = _state.current()
        ranks_per_worker = len(list_worker_ranks(rank))
        if ranks_per_worker == 1:
            return rank.comm
        if rank.comm._operations.survives:
            raise UnsupportedOperation(
                f"with its own gradient reduction, a worker of {ranks_per_worker} ranks cannot "
                "survive the loss of one; omit --ranks-per-worker, or pass --missing error"
            )
        peers = range(rank.comm.rank % ranks_per_worker, rank.comm.size, ranks_per_worker)
        return divide(rank.comm, peers, find_worker_topology(rank, len(peers))).peers


def _evaluate_closure(
    optimizer: torch.optim.Optimizer, arguments: StepArguments
) -> StepArguments | None:
    """Call the closure of one of PyTorch's optimizers early; they all begin with that call.

    The gradients then exist before the step. Returns the arguments for ``step``, or ``None`` if
    nothing was called. Their closure returns the stored loss the first time, and calls the original
    after that, as L-BFGS needs.
    """
    args, named = arguments
    closure: Callable[[], Any] | None = args[1] if len(args) > 1 else named.get("closure")
    if closure is None or not type(optimizer).step.__module__.startswith("torch.optim"):
        return None
    with torch.enable_grad():
        losses = [closure()]
    return args[:1], {**named, "closure": lambda: losses.pop() if losses else closure()}


def _average_gradients(module: WrappedModule) -> None:
    """Average a module's gradients between workers now, unless that is done for this step.

    A DDP wrapper does so during the backward pass. Without one it happens just before the step, by
    sending each engine the events of a whole pass.
    """
    for engine in module.engines:
        if not engine.stepper.sync.done:
            # An engine runs the strategy for a set of parameters. Arming lets it handle the next
            # pass, and any trained parameter can stand for the first one that the pass reaches.
            engine.arm(synchronized=True)
            engine.on_pass_start(engine.stepper.r.trained[0])
            engine.on_pass_end()


own = OwnReduction()


def install() -> None:
    """Follow backward passes and steps."""
    subscribe_to_backward(own.on_backward)
    subscribe_to_steps(before=own.before_step, after=own.after_step)
