"""A replacement for ``DistributedDataParallel`` under which plain optimizers follow a strategy.

Invariant: the class inherits from PyTorch's only so that frameworks recognize it. PyTorch's
constructor never runs, so there is no reducer, and all communication goes through ``_wrapped``. A
copy or pickle has no ``_wrapped``, and does not communicate until it is trained.
"""

from __future__ import annotations

import types
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple, Self

import torch

from dectool._training import _torch_compat
from dectool.algorithms import Algorithm
from dectool.communicator import Communicator, _ambient
from dectool.errors import ArgumentError, ArgumentTypeError, UnsupportedOperation
from dectool.optim._ddp import _optimizer_hooks, _saved_state
from dectool.optim._ddp._handle import OptimizerHandle
from dectool.optim._ddp._module import WrappedModule
from dectool.optim._engine import _dcp, _plain_optimizers
from dectool.optim._engine._registry import get_registry, register
from dectool.optim._engine._step import StrategyStepper
from dectool.optim._engine._wrapping import find_innermost
from dectool.optim._optimizer import DistributedOptimizer
from dectool.optim._params._hooks import bind_weakly
from dectool.optim._params._parameters import parameters_of
from dectool.optim._strategy import Strategy
from dectool.optim.strategies._from_algorithm import as_strategy

_WITHOUT_EFFECT = {
    *("bucket_cap_mb", "bucket_cap_mb_list", "gradient_as_bucket_view", "batched_grad_copy"),
    *("find_unused_parameters", "skip_all_reduce_unused_params", "static_graph"),
    *("output_device", "dim", "check_reduction"),
}
"""Arguments of PyTorch's class that only tune its own reducer."""


class _Origin(NamedTuple):
    """The ranks of a wrapper. A deep copy shares the communicator, and a pickle omits it."""

    comm: Communicator | None
    size: int

    def __deepcopy__(self, memo: object) -> _Origin:
        return self

    def __reduce__(self) -> tuple[object, ...]:
        return tuple, ((None, self.size),)


class DistributedDataParallel(torch.nn.parallel.DistributedDataParallel):
    """Wraps a model as PyTorch's class of this name does, and trains it with any strategy.

    The wrapper communicates the module's trainable parameters, except those that its attribute
    ``_ddp_params_and_buffers_to_ignore`` names. All other parameters stay local. A backward pass
    communicates if it is the first after a forward pass of the wrapper, as in PyTorch, or if it
    goes through such a forward pass again, outside of ``no_sync()``.

    The script keeps its plain optimizers, created before or after this wrapper. ``AllReduce`` and
    ``PowerSGD`` finish in ``backward()``, and work with any optimizer or none. Other strategies
    act around each ``step()``, on the module's parameters that the optimizer has. Their state
    belongs to the wrapper, so it survives a new optimizer, and ``optimizer.state_dict()`` holds a
    copy of it.

    A further backward pass inside ``no_sync()``, or through ``module`` only, leaves its gradients
    local until the next average. If an optimizer steps with them, the replicas drift apart, with a
    warning. ``torch.autograd.grad`` never communicates.

    Several wrappers may share an optimizer, and a wrapper may have several. The parameters of each
    optimizer then have their own rounds, so a GAN's critic may step more often than its generator.
    Optimizers that have a parameter in common share their rounds, and each of their steps counts.
    If one optimizer is replaced by several, the first to step keeps the strategy's state.

    Layers may be unfrozen or added later. A new wrapper, a copy of this one, or a cast or move of
    the module restarts the strategy. ``join()`` and PyTorch's ``Join`` allow uneven inputs.

    Args:
        module: The model. Rank 0's parameters and buffers are broadcast.
        strategy: A strategy, such as ``AllReduce()`` or ``DiLoCo()``.
        comm: The rank's communicator; default: that of :func:`dectool.init` or ``dectool run``.
        device_ids: A list of one GPU, to which inputs are moved.
        broadcast_buffers: Whether rank 0's buffers are broadcast: in each step that averages
            gradients, or at the end of each round of a periodic strategy. With gossip, each rank
            keeps its own.
        optimizers: Optimizers to check and set up at once, instead of at their first step.
        **options: Other arguments of PyTorch's class. Those that tune its reducer have no effect.

    Attributes:
        module: The model.

    Raises:
        ArgumentError: There is no communicator.
        UnsupportedOperation: An option is not supported. At the first step: the strategy acts on
            parameters that the script overwrites, from master weights or by an optimizer that
            divides them among the ranks, such as ``ZeroRedundancyOptimizer``.

    Notes:
        **Buffers** are never broadcast in an evaluation, so a rank may evaluate alone, under
        ``no_grad()`` or after ``eval()``. ``AllReduce`` and ``PowerSGD`` broadcast them before each
        training pass. Running statistics, and all buffers inside ``join()``, are broadcast after
        the backward pass instead, so a model with both kinds has two broadcasts per step. On GPUs
        and in elastic runs, a script that communicates between a forward pass and its backward pass
        must call ``train()`` on all ranks or on none.

        **Optimizers.** ``DeMo``, ``OneBitAdam`` and ``QAdam`` replace the optimizer's step, and
        accept only the class that they name. With a periodic strategy, Lookahead's period must be a
        multiple of the round. With gossip or a periodic strategy, schedule-free optimizers and
        MADGRAD are refused, and ``ZeroRedundancyOptimizer`` works only under ``dectool run``. A
        step inside the backward pass is postponed to the end of the pass, so it saves no memory,
        ``AllReduce`` does not overlap, and each optimizer has its own instance of the strategy.

        **torch.distributed.checkpoint** stores only rank 0's model. It keeps the strategy's state
        only through ``get_state_dict``, and ``flatten_optimizer_state_dict=True`` works only with a
        stateless all-reduce.

    Example:
        >>> import torch, dectool
        >>> from dectool import optim
        >>> def train(comm):
        ...     linear = torch.nn.Linear(1, 1, bias=False)
        ...     model = optim.DistributedDataParallel(linear, optim.AllReduce(), comm)
        ...     optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        ...     model(torch.tensor([2.0 * comm.rank])).backward()
        ...     optimizer.step()
        ...     return linear.weight.grad.item()
        >>> dectool.run(train, n=2).values
        [1.0, 1.0]
    """

    find_unused_parameters = False
    static_graph = False

    def __init__(
        self,
        module: torch.nn.Module,
        strategy: Strategy | Algorithm,
        comm: Communicator | None = None,
        *,
        device_ids: Any = None,
        broadcast_buffers: bool | None = True,
        optimizers: Sequence[torch.optim.Optimizer] = (),
        **options: Any,
    ) -> None:
        torch.nn.Module.__init__(self)  # PyTorch's reducer is never created
        if not isinstance(module, torch.nn.Module):
            raise ArgumentTypeError(f"module is a {type(module).__name__}; pass a torch.nn.Module")
        self.module = module
        self.device_ids = device_ids
        # PyTorch's DDP has these two attributes, which frameworks read and set.
        self.require_backward_grad_sync = True
        self.require_forward_param_sync = True
        self._strategy = as_strategy(strategy)
        self.process_group = select_group(options)
        self._comm: Communicator | None = select_communicator(comm, self.process_group)
        self.broadcast_buffers = broadcast_buffers is not False
        # Either of PyTorch's two options can turn off the broadcast of buffers.
        self._shares_buffers = (
            options.pop("forward_sync_buffers", None) is not False and self.broadcast_buffers
        )
        init_sync = options.pop("init_sync", True)
        # Accept DDP's other options only if they are unset, or make no difference here.
        for name, value in options.items():
            if name not in _WITHOUT_EFFECT and value is not None:
                raise UnsupportedOperation(f"DistributedDataParallel: {name}= is not supported")
        self.parameters_to_ignore = _torch_compat.ignored_by_ddp(module)
        self._wrapped: WrappedModule | None = None
        self._origin: _Origin | None = None
        self._start(self._comm, broadcast=init_sync)
        # Start the strategy for these now, instead of at their first step.
        for optimizer in optimizers:
            if not (hasattr(optimizer, "param_groups") and self._register_optimizer(optimizer)):
                raise ArgumentError(
                    f"optimizers has a {type(optimizer).__name__} that trains no parameter of the "
                    "model; pass a list of the model's torch.optim.Optimizer objects"
                )

    def _start(self, comm: Communicator, *, broadcast: bool) -> WrappedModule:
        """Install the hooks, and begin to train the module among some ranks; collective."""
        _optimizer_hooks.install()
        # Patch torch.distributed.checkpoint to load the strategy's state, and Join to call join().
        _dcp.load_saved_entries()
        _torch_compat.replace_join(DistributedDataParallel)
        self._comm = comm
        self._origin = _Origin(comm, comm.size)  # lets a copy of the wrapper start on these ranks
        # Warnings about an object that a restarted rank did not get end with this advice.
        get_registry(comm).advice = "call model.register(name=...) with it on the DDP wrapper"
        self._wrapped = WrappedModule(
            self.module,
            self._strategy,
            comm,
            broadcast=broadcast,
            shares_buffers=self._shares_buffers,
            is_synchronized=bind_weakly(self._is_synchronized),
        )
        return self._wrapped

    def _is_synchronized(self) -> bool:
        return self.require_backward_grad_sync

    def _start_copy(self) -> WrappedModule | None:
        """Start the strategy of a copied or unpickled wrapper, once it is trained; collective then.

        Until then return ``None``, since such a copy may exist on one rank only, as an EMA model
        does. The result is also ``None`` if there is no communicator.
        """
        trains = self.module.training and any(p.requires_grad for p in self.module.parameters())
        if self._origin is None or not trains:
            return None
        script = _ambient.script
        comm, size = self._origin
        # A pickle has no communicator, so use that of the running program or script.
        comm = comm or _ambient.program.get() or (script.comm if script else None)
        if comm is not None and comm.size != size:
            raise ArgumentError(
                f"this DistributedDataParallel was pickled on {size} ranks, and the job has "
                f"{comm.size}; wrap its attribute module again"
            )
        return None if comm is None else self._start(comm, broadcast=False)

    # -- training --------------------------------------------------------------------------------

    # Dynamo must find the wrapper active when it compiles the model, so it starts below this frame.
    @torch.compiler.disable(recursive=False)  # type: ignore[no-untyped-call, untyped-decorator]
    def forward(self, *inputs: Any, **keywords: Any) -> Any:
        """Call the model."""
        inputs, keywords = self._before_forward(inputs, keywords)
        try:
            # A restarted rank that is catching up needs no real output.
            if self._skips_computing():
                assert self._wrapped is not None
                return self._wrapped.cached_forward(inputs, keywords)
            if not self._splits_graph():
                return self._call_module(*inputs, **keywords)
            # Dynamo splits the graph at bucket boundaries only under an active DDP wrapper.
            outer = _torch_compat.set_active_ddp(self)
            try:
                return self._call_module(*inputs, **keywords)
            finally:
                _torch_compat.set_active_ddp(outer)
        finally:
            self._after_forward()

    def _call_module(self, *inputs: Any, **keywords: Any) -> Any:
        return self.module(*inputs, **keywords)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _before_forward(self, inputs: Any = (), keywords: Any = None) -> tuple[Any, Any]:
        """Prepare the strategy for the backward pass, if gradients are enabled.

        Return the inputs, moved to the device of ``device_ids``.
        """
        _ambient.begin_pass(trains=torch.is_grad_enabled())
        wrapped = (self._wrapped or self._start_copy()) if torch.is_grad_enabled() else None
        if wrapped is not None:
            _optimizer_hooks.abandon_failed_step(wrapped)
            _saved_state.register_loaded_optimizers(wrapped)
            wrapped.before_forward(synchronized=self.require_backward_grad_sync)
        elif self._wrapped is not None:
            self._wrapped.before_evaluation()
        # Without CUDA, a script's device_ids name GPUs that do not exist.
        if self.device_ids and (inputs or keywords) and torch.cuda.is_available():
            return _torch_compat.move_inputs(inputs, keywords, self.device_ids[0])
        return inputs, keywords

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _after_forward(self) -> None:
        if self._wrapped is not None:
            self._wrapped.forward_passes.end()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _skips_computing(self) -> bool:
        """Return whether a cached output may replace the forward pass.

        That is so for training passes while a restarted rank replays its loop without effect, far
        behind the others. Once it is no longer far behind, the cache is freed.
        """
        if any(stepper.can_skip_computing for stepper in self._steppers):
            # Evaluations are computed, since a script may keep the result, as its best loss so far.
            return self.module.training and torch.is_grad_enabled()
        if self._wrapped is not None:
            self._wrapped.cached_forward.clear()
        return False

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _splits_graph(self) -> bool:
        """Return whether ``torch.compile`` should split the graph at bucket boundaries.

        In a single graph all gradients appear at the end, so none could be sent during the backward
        pass. If the answer is yes, this also sets the bucket size for the split.
        """
        for stepper in self._steppers:
            if stepper.r.has_buckets and stepper.r.overlaps:
                # Dynamo reads this attribute of the active wrapper.
                self.bucket_bytes_cap = stepper.r.auto_bytes
                return True
        return False

    @contextmanager
    def join(self, *args: Any, **options: Any) -> Iterator[None]:
        """Let ranks take different numbers of steps; see :meth:`DistributedOptimizer.join`.

        It takes the arguments of PyTorch's method, and ``Join([model])`` calls it too.

        Raises:
            UnsupportedOperation: On all ranks, when one has run out of batches before the others,
                with ``throw_on_early_termination=True`` or ``divide_by_initial_world_size=False``.
        """
        names = ("divide_by_initial_world_size", "enable", "throw_on_early_termination")
        options.update(zip(names, args, strict=False))
        if not options.get("enable", True):
            yield
            return
        refusal = None
        if options.get("throw_on_early_termination"):
            refusal = "throw_on_early_termination=True"
        elif not options.get("divide_by_initial_world_size", True):
            refusal = "divide_by_initial_world_size=False"
        # A rank without batches never steps, so its optimizers must be known beforehand.
        self._register_newest_optimizers()
        with ExitStack() as stack:
            # One stepper per instance of the strategy. At the block's end, each takes idle steps
            # until all ranks are done.
            for stepper in self._steppers:
                stack.enter_context(stepper.join.block(refusal))
            yield

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Replace the model by the mean over all ranks within the block; every rank must enter it.

        Floating-point buffers are averaged too. After the block, the previous values are restored.
        """
        with ExitStack() as stack:
            for stepper in self._steppers:
                stack.enter_context(stepper.averaged())
            yield

    def register(self, **objects: Any) -> None:
        """Add objects to the run's state; see :meth:`DistributedOptimizer.register`."""
        if self._wrapped is not None:
            register(self._wrapped.comm, objects)

    # -- optimizers ------------------------------------------------------------------------------

    @property
    def optimizers(self) -> list[DistributedOptimizer]:
        """The model's optimizers as distributed ones, for :func:`save` and :func:`load`.

        These are the optimizers that have stepped or were passed to the constructor. If there is
        none yet, they are the newest that have the model's parameters; then every rank must read
        this attribute.
        """
        if self._wrapped is None:
            return []
        if not self._wrapped.handles:
            self._register_newest_optimizers()
        return list(self._wrapped.handles)

    @property
    def _steppers(self) -> list[StrategyStepper]:
        return [] if self._wrapped is None else [engine.stepper for engine in self._wrapped.engines]

    def _register_optimizer(self, optimizer: torch.optim.Optimizer) -> list[OptimizerHandle]:
        """Return the handles of an optimizer, or of those that it wraps; collective."""
        wrapped = self._wrapped
        if wrapped is None:
            return []
        handles = [
            _optimizer_hooks.register_optimizer(wrapped, inner)
            for inner in find_innermost(optimizer)
        ]
        return [handle for handle in handles if handle is not None]

    def _register_newest_optimizers(self) -> None:
        """Register the newest optimizer of each parameter before its first step; collective."""
        wrapped = self._wrapped
        if wrapped is None:
            return
        wrapped.prepare()
        # Skip older optimizers of the same parameters: they may be garbage that only some ranks
        # have collected, and all ranks must register the same ones.
        seen = set[torch.Tensor]()
        newest = []
        for optimizer in reversed(list(_plain_optimizers.created)):
            # ``members`` are the parameters that the wrapper communicates.
            trained = wrapped.members.intersection(parameters_of(optimizer))
            if trained and seen.isdisjoint(trained):
                newest.append(optimizer)
                seen |= trained
        # In the order of their creation.
        for optimizer in reversed(newest):
            self._register_optimizer(optimizer)

    # -- the rest of PyTorch's interface ---------------------------------------------------------

    def register_comm_hook(self, state: object, hook: object) -> None:
        """Raise an ``UnsupportedOperation``: the strategy decides how gradients are sent."""
        raise UnsupportedOperation(
            f"{self._strategy.name} replaces communication hooks; remove register_comm_hook, and "
            "use a strategy such as AllReduce(compressor='cast:float16') or PowerSGD()"
        )

    def train(self, mode: bool = True) -> Self:
        """Set the training mode."""
        return torch.nn.Module.train(self, mode)

    def __getstate__(self) -> dict[str, Any]:
        """Return the state of a copy, whose strategy starts anew if it is trained."""
        return {**vars(self), "_comm": None, "_wrapped": None, "process_group": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        torch.nn.Module.__setstate__(self, {"_wrapped": None, "_origin": None, **state})  # type: ignore[no-untyped-call]

    def _set_static_graph(self) -> None:
        """Do nothing: unused parameters and recomputed layers need no option."""

    def _get_ddp_logging_data(self) -> dict[str, object]:
        return {}

    @property
    def reducer(self) -> types.SimpleNamespace:  # type: ignore[override]
        """A stand-in for PyTorch's reducer, which Lightning calls in manual optimization.

        Its ``prepare_for_backward`` makes the next backward pass communicate.
        """

        def prepare_for_backward(outputs: object) -> None:
            if self._wrapped is not None:
                self._wrapped.arm(synchronized=True)

        return types.SimpleNamespace(
            _rebuild_buckets=lambda: None, prepare_for_backward=prepare_for_backward
        )


def select_group(options: dict[str, Any]) -> Any:
    """Remove ``process_group`` and ``device_mesh`` from some arguments; return their group."""
    group = options.pop("process_group", None)
    mesh = options.pop("device_mesh", None)
    if mesh is None:
        return group
    if group is not None or mesh.ndim != 1:
        raise ArgumentError(
            f"DistributedDataParallel got device_mesh={mesh} and process_group={group}; pass "
            "either a mesh of one dimension or a group"
        )
    return mesh.get_group()


def select_communicator(comm: Communicator | None, group: Any) -> Communicator:
    """Return the communicator of a process group, else ``comm``, else the script's."""
    if comm is None and _ambient.script is None:
        raise ArgumentError(
            "DistributedDataParallel has no communicator; call dectool.init() first, or pass comm"
        )
    comm = comm or _ambient.script.comm  # type: ignore[union-attr]
    if group is None or group.size() == comm.size:
        return comm
    # The process groups that dectool run creates have a communicator; PyTorch's do not.
    if not isinstance(getattr(group, "comm", None), Communicator):
        raise UnsupportedOperation(
            "DistributedDataParallel: process_group is a subset of the ranks; pass "
            "comm=comm.split(...) instead"
        )
    return group.comm  # type: ignore[no-any-return]
