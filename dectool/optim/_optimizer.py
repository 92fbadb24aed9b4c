"""A PyTorch optimizer whose steps include communication with other ranks."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Literal

import torch

from dectool._training._torch_compat import optimizer_hooks, report_unscaling
from dectool._utils._scopes import set_attribute
from dectool.algorithms import Algorithm, State
from dectool.communicator import Communicator, _ambient, _stop
from dectool.errors import ArgumentError, ArgumentTypeError, UnsupportedOperation
from dectool.optim._engine import _plain_optimizers, _serialization
from dectool.optim._engine._checks import (
    check_arguments,
)
from dectool.optim._engine._first_batch import check_for_ddp
from dectool.optim._engine._fsdp import ShardOptimizer, check_strategy, is_sharded
from dectool.optim._engine._lifecycle import Lifecycle
from dectool.optim._engine._model import ModelTensors
from dectool.optim._engine._registry import get_registry, register
from dectool.optim._engine._step import FoundInf, StrategyStepper
from dectool.optim._engine._weight_copies import check_weight_copies
from dectool.optim._engine._workers import find_workers
from dectool.optim._params._collectives import allreduce_survivors
from dectool.optim._params._parameters import parameters_of
from dectool.optim._replica import Replica
from dectool.optim._strategy import Strategy
from dectool.optim.strategies._from_algorithm import as_strategy
from dectool.topology import Schedule, Topology


def _unscale(optimizer: DistributedOptimizer, *arguments: Any) -> FoundInf:
    return optimizer._unscale(*arguments)


class DistributedOptimizer(torch.optim.Optimizer):
    r"""Wraps a PyTorch optimizer, so that ranks train a common model.

    The loop is unchanged: forward, ``backward()``, ``step()``, ``zero_grad()``. Schedulers and
    :class:`torch.amp.GradScaler` work as usual. Attributes that this class lacks, such as a
    schedule-free optimizer's ``train()``, are those of the wrapped optimizer.

    You may load weights, freeze or unfreeze layers and add parameter groups between any two steps,
    provided all ranks do so. Loading weights restarts the strategy from them, unless its state is
    loaded too; a small edit, such as clamping, counts as part of the local step. Calls that replace
    or cast the parameters, such as ``load_state_dict(assign=True)``, must come before wrapping.

    The strategy extends its state to new or unfrozen parameters, except that algorithms and
    asynchronous strategies restart. Parameters that you freeze are averaged once, and then no
    longer sent. Trained parameters share one flat buffer per dtype, so views of them stay valid
    only until their set changes. If no rank has a gradient for a parameter, its ``.grad`` stays
    ``None``.

    Forwarded methods that update the parameters, such as SAM's ``first_step``, bypass the strategy.

    If FSDP2 shards the parameters, the ranks of its mesh form one worker, and the strategy runs
    between the workers; see :doc:`/scripts`.

    If ``run`` was given a schedule, step k uses graph k. In a simulation each backward pass takes
    one computation of the compute model; that time passes when the gradients are used.

    Args:
        optimizer: Optimizer for the local step: any that needs no closure.
        comm: The rank's communicator.
        strategy: A strategy such as ``AllReduce()`` or ``DiLoCo()``, or any algorithm of
            :mod:`dectool.algorithms` that uses gradients. An algorithm gets the optimizer's step,
            x - step(x), as its gradient: with ``SGD(lr=0.2)``, ``EXTRA(lr=1.0)`` is EXTRA with step
            size 0.2.
        model: The model, for its buffers, for names in error messages, and to notice every
            ``load_state_dict``. Without it, only a load that changes weights by more than a tenth
            is told from an edit.
        broadcast: Whether all ranks start from the parameters and buffers of rank 0. Frozen
            parameters that are already equal are not sent.
        buffers: What happens after each step to the model's floating-point buffers, such as
            BatchNorm statistics: "own": nothing; "mean": they are averaged; "first": rank 0's are
            broadcast, as in ``DistributedDataParallel``. The last two need ``model``.
        flops: Floating-point operations of a forward and backward pass, such as
            :func:`count_flops` returns, for a simulation with ``compute=sim.FlopRate(...)``.
        check: Whether to raise for a topology that violates the strategy's conditions.
        sync: When ``AllReduce``, ``PowerSGD`` and ``PerNode`` average gradients; other strategies
            ignore it. "backward": ``.grad`` holds the mean when ``backward()`` returns, outside
            :meth:`no_sync`, as in ``DistributedDataParallel``. "step": in :meth:`step`, so that
            clipping acts on the rank's own gradient. Default: in :meth:`step`, which raises if the
            gradients were modified before.
        worker_topology: With FSDP2, the topology or schedule of the workers; default: a ring.

    Raises:
        ArgumentError: The topology violates the strategy's conditions, or there is nothing to
            train.
        ArgumentTypeError: An argument, or the dtype of a parameter, is not supported.
        ContractError: Ranks have different models.
        UnsupportedOperation: The optimizer or the algorithm cannot take part in a training loop.

    Notes:
        - For 16-bit parameters, the strategy's state is float32, so periodic strategies send
          float32.
        - In a simulation, ``torch.autograd.grad`` takes time only inside ``comm.computing()``.
        - An algorithm's x follows the order of the parameter groups; ``grad.layers(x)`` returns
          views of it by name. Algorithms that normalize their input, such as QAdam, take the
          learning rate from their own ``lr``.
        - A scheduler changes an algorithm whose state keeps earlier gradients, such as momentum,
          since those keep the old learning rate. It does not harm EXTRA, D2, CHOCO or RelaySGD.
        - A rank cannot rejoin if the others take no further step. While they are inside
          :meth:`join`, it waits. If all ranks of a simulation were lost, the first to restart
          continues from its own state, and the others rejoin it.
        - Under FSDP, the strategy adds about 2 copies of a rank's shards with ``LocalSGD``, 3 with
          ``AllReduce``, 4 with ``DiLoCo`` and 6 with ``EagerDiLoCo``. A checkpoint of :func:`save`
          then resumes only with the same ranks and mesh.

    Example:
        >>> import torch, dectool
        >>> from dectool import algorithms, optim, topology
        >>> def train(comm):                     # rank i holds f_i(x) = (x - i)^2 / 2
        ...     x = torch.nn.Parameter(torch.zeros(1))
        ...     sgd = torch.optim.SGD([x], lr=0.2)
        ...     optimizer = optim.DistributedOptimizer(sgd, comm, algorithms.EXTRA(lr=1.0))
        ...     for _ in range(100):
        ...         optimizer.zero_grad()
        ...         ((x - comm.rank) ** 2 / 2).sum().backward()
        ...         optimizer.step()
        ...     return round(x.item(), 4)
        >>> dectool.run(train, backend="sim", topology=topology.ring(4)).values
        [1.5, 1.5, 1.5, 1.5]
    """

    _inner: torch.optim.Optimizer
    _stepper: StrategyStepper

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        comm: Communicator,
        strategy: Strategy | Algorithm,
        model: torch.nn.Module | None = None,
        *,
        broadcast: bool = True,
        buffers: Literal["own", "mean", "first"] = "own",
        flops: float | None = None,
        check: bool = True,
        sync: Literal["step", "backward"] | None = None,
        worker_topology: Topology | Schedule | None = None,
    ) -> None:
        check_arguments(optimizer, comm, model)
        if isinstance(optimizer, DistributedOptimizer):
            raise ArgumentTypeError(
                "optimizer is already a DistributedOptimizer; wrap a plain optimizer instead"
            )
        if sync not in (None, "step", "backward"):
            raise ArgumentError(f"sync={sync!r} must be 'step' or 'backward'")
        # As for an unpickled optimizer: PyTorch adds its attributes other than state and groups.
        self.__setstate__({"_inner": optimizer})
        self._comm = comm
        # Warnings about an object that a restarted rank did not get end with this advice.
        get_registry(comm).advice = "call optimizer.register(name=...) with it"
        strategy = as_strategy(strategy)
        # Strategy state that the plain optimizer has loaded before it was wrapped, if any.
        loaded = _plain_optimizers.loaded.pop(optimizer, None)
        self._model = model
        check_for_ddp(() if model is None else model.modules(), strategy, comm.size)
        if any(map(is_sharded, parameters_of(optimizer))):
            check_strategy(strategy)
            if model is None:
                raise ArgumentError("parameters sharded by FSDP need their model; pass model=model")
            workers = find_workers(comm, parameters_of(optimizer), worker_topology)
            # From here on, the strategy sees the local shards as the model, and communicates with
            # the ranks that hold the same shards in the other workers.
            shards = ShardOptimizer(optimizer, model, workers)
            optimizer = shards
            comm = workers.peers
            model = shards.module
        elif worker_topology is not None:
            raise ArgumentError(
                "worker_topology applies only to parameters sharded by FSDP2; pass the topology "
                "to dectool.run or dectool.init"
            )
        # A subclass may change which parameters the strategy sees.
        optimizer = self._select_parameters(optimizer, strategy)
        tensors = ModelTensors(
            optimizer, comm, strategy, model, broadcast=broadcast, buffers=buffers
        )
        # The stepper runs the strategy's communication around each local step.
        with torch.no_grad():
            self._stepper = StrategyStepper(
                tensors, flops=flops, check=check, sync=sync, loaded=loaded
            )
        # Optimizer state that was created only for torch.distributed.checkpoint; see _step.
        self._provisional: Any = None
        if _ambient.script is not None:
            _ambient.script.add(self)
        # Route GradScaler's unscaling through the stepper, so that ranks agree on overflows.
        report_unscaling(DistributedOptimizer, _unscale)

    def _select_parameters(
        self, optimizer: torch.optim.Optimizer, strategy: Strategy
    ) -> torch.optim.Optimizer:
        """Return the optimizer that the strategy sees; BlueFog's follow their model."""
        return optimizer

    # -- shared with the wrapped optimizer -------------------------------------------------------

    def __getattr__(self, name: str) -> Any:
        if name in ("_inner", "_stepper") or name.startswith("__"):
            raise AttributeError(name)
        return getattr(self._inner, name)

    def __setattr__(self, name: str, value: Any) -> None:
        """Set a public attribute on the wrapped optimizer if that has it, else on this wrapper."""
        # Methods stay with the wrapper: schedulers replace ``step`` on the instance that they get.
        belongs_to_wrapper = name.startswith("_") or callable(getattr(type(self), name, None))
        if not belongs_to_wrapper and hasattr(self._inner, name):
            setattr(self._inner, name, value)
        else:
            super().__setattr__(name, value)

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        """The parameter groups of the wrapped optimizer."""
        return self._inner.param_groups

    @property
    def state(self) -> Any:  # type: ignore[override]
        """The state of the wrapped optimizer, by parameter."""
        return self._inner.state

    @property
    def defaults(self) -> dict[str, Any]:  # type: ignore[override]
        """The default options of the wrapped optimizer."""
        return self._inner.defaults

    @property
    def _replica(self) -> Replica:
        return self._stepper.r

    @property
    def _strategy(self) -> Strategy:
        return self._stepper.strategy

    @property
    def _tensors(self) -> ModelTensors:
        return self._stepper.model

    @property
    def _lifecycle(self) -> Lifecycle:
        return self._stepper.lifecycle

    @property
    def _state(self) -> State:
        return self._lifecycle.state

    @property
    def _is_averaged(self) -> bool:
        return self._lifecycle.overlap.paused

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's complete state, without communication.

        This is the wrapped optimizer's dict with one more key, ``"distributed"``, for the step
        count and a copy of the strategy's state. ``torch.load(weights_only=True)`` reads it.

        Raises:
            ArgumentTypeError: The strategy's state would not be restored as it is.
        """
        for hook in optimizer_hooks(self, "state_dict_pre"):
            hook(self)
        result = dict(self._inner.state_dict())
        result[_serialization.KEY] = self._stepper.state_dict()
        for hook in optimizer_hooks(self, "state_dict_post"):
            result = hook(self, result) or result
        return result

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a result of :meth:`state_dict`, or of a plain optimizer's, on all ranks.

        Load the model's weights before or after this call. The run continues exactly if each rank
        loads what it saved. From another rank's state, the strategy keeps what ranks share, such
        as the outer momentum. To change the strategy, delete the key ``"distributed"`` first.

        Raises:
            ArgumentError: The state was saved for parameters of other sizes, or by another strategy
                whose state would be lost.
            DataError: The state was saved in a later format.
        """
        state_dict = dict(state_dict)
        for hook in optimizer_hooks(self, "load_state_dict_pre"):
            state_dict = hook(self, state_dict) or state_dict
        saved = state_dict.pop(_serialization.KEY, None)
        # Check the strategy's entry first, so that an error leaves the optimizer unchanged.
        accepted = saved is not None and self._lifecycle.accepts(saved)
        self._inner.load_state_dict(state_dict)
        if accepted:
            self._stepper.load_state_dict(saved)
        for hook in optimizer_hooks(self, "load_state_dict_post"):
            hook(self)

    def register(self, **objects: Any) -> None:
        """Add objects to the state that checkpoints hold, and that a restarted rank gets.

        Call this on every rank, before the loop. :func:`save` stores the objects, and :func:`load`
        restores them in place. A restarted rank also gets the model, its optimizers and schedulers,
        and every :func:`loader` without this call; pass a loader or a second distributed optimizer
        to :func:`save` by keyword.

        A rank that skips iterations to rejoin also moves the global random generators, ``comm.rng``
        and registered generators. One that began the loop in the same state as the peer's continues
        as the peer's. Any other is seeded from the seed, the rank and the step.

        A restarted rank also gets the state of a ``GradScaler``, and copies of the model among the
        program's variables that have a ``state_dict``. It does not get the strategy's local state,
        such as error feedback. What it gets takes precedence over any checkpoint that the program
        loads.

        Args:
            **objects: Objects with ``state_dict`` and ``load_state_dict``, such as an EMA; tensors,
                arrays, dicts, lists, deques, sets and dataclasses that are not frozen, which are
                restored in place; and random generators.

        Raises:
            ArgumentTypeError: An object cannot be restored in place, such as a number, or a
                container holds a value that a checkpoint would change.

        Example:
            >>> import torch, dectool
            >>> from dectool import optim, sim
            >>> def train(comm):
            ...     x, seen = torch.nn.Parameter(torch.zeros(1)), {"steps": 0}
            ...     optimizer = optim.DistributedOptimizer(torch.optim.SGD([x]), comm, optim.AWC())
            ...     optimizer.register(seen=seen)
            ...     for step in comm.steps(20):
            ...         x.sum().backward()
            ...         optimizer.step()
            ...         seen["steps"] += 1
            ...     return seen["steps"]
            >>> crash = sim.Crash(rank=1, at=5.5, restart_after=5.0)
            >>> dectool.run(train, n=2, compute=sim.Constant(1.0), faults=[crash],
            ...             missing="self").values
            [20, 20]
        """
        register(self._comm, objects)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add parameters to the wrapped optimizer; every rank must call it.

        With ``broadcast=True``, parameters that are new to the model get the values of rank 0.

        Raises:
            ContractError: Ranks add different parameters.
        """
        self._inner.add_param_group(param_group)
        with torch.no_grad():
            self._stepper.adopt_parameters()

    # -- training --------------------------------------------------------------------------------

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients; if no step has used them, they leave no trace in the strategy."""
        self._stepper.drop_gradients(set_to_none)

    def synchronize(self) -> None:
        """Average the gradients now instead of in :meth:`step`, if the strategy averages them.

        Unless ``sync="backward"``, call it before clipping or measuring the mean gradient. With
        other strategies, clipping applies to the rank's own gradient. With ``overlap=True`` of
        ``ATC`` or ``Hierarchical``, it completes the last step's average of the parameters.
        """
        with torch.no_grad():
            self._stepper.synchronize(again=True)

    @property
    def sends_early(self) -> bool:
        """Whether gradients are sent in buckets during the backward pass."""
        return self._replica.has_buckets

    def clip_grad_norm_(self, max_norm: float, norm_type: float = 2.0) -> torch.Tensor:
        """Call :meth:`synchronize` if needed, clip the gradients, and return their total norm.

        With a ``GradScaler``, call its ``unscale_`` first. If ranks apply the same update, the norm
        is finite on all of them or on none, so that they can skip a step together.
        """
        with torch.no_grad():
            self._stepper.synchronize()
            # Make one rank's non-finite gradients visible on the ranks that must skip with it.
            self._stepper.spread_overflow()
        return torch.nn.utils.clip_grad_norm_(parameters_of(self._inner), max_norm, norm_type)

    def _unscale(self, scaler: torch.amp.GradScaler, unscale: Callable[[], FoundInf]) -> FoundInf:
        with torch.no_grad():
            return self._stepper.unscale(scaler, unscale)

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients without sending them, as in ``DistributedDataParallel``.

        Run all backward passes of a step but the last inside this block. That saves communication
        with ``sync="backward"``. With ``sync="step"``, ``AllReduce(bucket_bytes=...)`` requires it.
        """
        with set_attribute(self._replica.passes, "in_no_sync", True):
            yield

    @contextmanager
    def join(self) -> Iterator[None]:
        """Let ranks take different numbers of steps within the block; every rank must enter it.

        A rank that has run out of batches takes part in the others' steps without a gradient: mean
        gradients count it as zero, and model averages include its model. It receives their learning
        rate, clipped gradient and loss scale. Its own scheduler misses those steps, so ranks that
        hold identical models go by the most advanced scheduler from then on. Each step costs one
        more small all-reduce. With several optimizers, enter all their blocks in one ``with``.

        Example:
            >>> import torch, dectool
            >>> from dectool import optim
            >>> def train(comm):
            ...     x = torch.nn.Parameter(torch.zeros(1))
            ...     sgd = torch.optim.SGD([x], lr=1.0)
            ...     optimizer = optim.DistributedOptimizer(sgd, comm, optim.AllReduce())
            ...     with optimizer.join():
            ...         for _ in range(comm.rank):       # rank 0 has no batch, rank 1 has one
            ...             x.sum().backward()
            ...             optimizer.step()
            ...             optimizer.zero_grad()
            ...     return x.item()
            >>> dectool.run(train, n=2).values
            [-0.5, -0.5]
        """
        with self._stepper.join.block():
            yield

    def rehearse(self) -> None:
        """Replace a forward and backward pass of a model on the meta device (a dry run).

        In a simulation it takes the modeled time of a pass without running one.

        Raises:
            UnsupportedOperation: The model is not on the meta device.
        """
        for parameter in self._replica.trained:
            if not parameter.is_meta:
                raise UnsupportedOperation(
                    "rehearse() computes no gradients, but the model has data; call backward(), or "
                    "create the model on device 'meta'"
                )
            # A meta tensor of the right shape and dtype is all that a gradient needs to be here.
            parameter.grad = parameter.detach()
        # The forward pass, which is skipped, would have completed the last step's average.
        if self._replica.deferred is not None:
            self._replica.deferred.finish(computing=True)
        self._replica.passes.add()

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Take a step together with the other ranks; all must call it.

        Args:
            closure: Evaluates the model and returns the loss; called once, first.

        Returns:
            The result of the closure.
        """
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        # The wrapped optimizer's step is nested in this one; a stop signal must wait for both.
        with _stop.whole_step(), torch.no_grad():
            for before in optimizer_hooks(self, "step_pre"):
                before(self, (closure,), {})
            # The post-hooks do not run for a step that is skipped after an overflow.
            if self._step():
                for after in optimizer_hooks(self, "step_post"):
                    after(self, (closure,), {})
        return loss

    # Otherwise PyTorch adds the hooks of all optimizers, which the wrapped one calls too.
    step.hooked = True  # type: ignore[attr-defined]

    def _step(self) -> bool:
        """Take a step; return ``False`` if all ranks skip it after an overflow."""
        # torch.distributed.checkpoint calls step() just to create the optimizer's state.
        # Such a call may come on some ranks only, so it must not communicate or count as a step.
        if self._is_asked_for_state():
            self._inner.step()
            self._provisional = self._inner.state
            return True
        # No load has replaced the state from that call. Drop it, since optimizers such as Adam have
        # counted the step that only created it.
        if self._provisional is self._inner.state:
            self._inner.state.clear()  # Adam has counted the step that only created its state
        self._provisional = None
        # No backward pass was seen, and the program has set no gradient by hand.
        if not self._replica.passes.any and all(p.grad is None for p in parameters_of(self._inner)):
            self._warn_of_no_gradients()
        # GradScaler sets these two attributes for the duration of the call.
        overflow = vars(self).get("found_inf", False)
        scale = vars(self).get("grad_scale")
        is_first = self._stepper.first_batch.pending
        taken = self._stepper.scaled_step(bool(overflow), scale)
        if is_first:
            check_weight_copies(self._inner, self._stepper)
        self._stepper.end_step()
        return taken

    def _warn_of_no_gradients(self) -> None:
        """Warn that ``step()`` was called without a backward pass or any gradient.

        There is no warning inside ``averaged()``, or while all parameters are frozen.
        """
        # Parameters that were cast or replaced after wrapping are a likely cause. These two calls
        # raise a more specific error for them.
        self._replica.parameters.take_back()
        self._tensors.check_not_replaced()
        if not self._is_averaged and self._replica.parameters.trainable():
            warnings.warn(
                f"step {self._replica.k} of rank {self._comm.rank}: no parameter has a gradient; "
                "call loss.backward() before step()",
                RuntimeWarning,
                stacklevel=4,
            )

    def _is_asked_for_state(self) -> bool:
        """Tell whether torch.distributed.checkpoint calls this step to initialize the state.

        It does so with learning rates and gradients of zero, only on ranks that save or load.
        """
        # After a backward pass or a gradient average, or with existing state, the step is real.
        if self._replica.passes.any or self._stepper.sync.done or self._inner.state:
            return False
        if any(parameter.is_meta for parameter in self._replica.trained):
            return False
        # Learning rates first: reading gradients waits for a GPU.
        has_zero_lr = all(group.get("lr") == 0.0 for group in self.param_groups)
        return has_zero_lr and all(
            p.grad is not None and not p.grad.any() for p in self._replica.parameters.trainable()
        )

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Replace the model by the mean over all ranks within the block; every rank must enter it.

        Floating-point buffers are averaged too, if ``model`` was given; counters are not. After the
        block, the previous values are restored.

        Example:
            >>> import torch, dectool
            >>> from dectool import optim, topology
            >>> def train(comm):
            ...     x = torch.nn.Parameter(torch.full((1,), float(comm.rank)))
            ...     sgd = torch.optim.SGD([x], lr=0.1)
            ...     optimizer = optim.DistributedOptimizer(sgd, comm, optim.ATC(), broadcast=False)
            ...     with optimizer.averaged():
            ...         mean = x.item()
            ...     return mean, x.item()
            >>> dectool.run(train, backend="sim", topology=topology.ring(3)).values[2]
            (1.0, 2.0)
        """
        with self._stepper.averaged():
            yield

    def consensus_distance(self) -> float:
        r"""Return how far the ranks' models are from their mean; every rank must call it.

        .. math:: \Big( \frac1n \sum_i \|x_i - \bar x\|^2 \Big)^{1/2}
        """
        squared_distance = self._stepper.sum_squared_deviation()
        # Under FSDP a worker's squared distance is the sum over its shards, so the mean over
        # workers is the mean over ranks times the number of shards. Without FSDP that number is 1.
        shards_per_worker = self._comm.size // self._replica.comm.size
        return float((shards_per_worker * allreduce_survivors(self._comm, squared_distance)) ** 0.5)
