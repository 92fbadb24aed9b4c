"""Makes the worker the world of a script's optimizer, which may divide its work among the ranks.

Distributed Muon and ZeRO let each rank update a part of the model. Across workers, each part would
learn from one worker's data. So every method of an optimizer class from outside ``torch.optim``
runs in a *scope*, in which ``_collectives.py`` gives it the worker's ranks and groups.
"""

from __future__ import annotations

import functools
import inspect
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, final

import torch
import torch.distributed as dist
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from dectool._training._script_patches import OPTIMIZER_SUBCLASSES
from dectool._user_code._annotations import read_signature
from dectool._user_code._code import names_in
from dectool._utils._text import format_count
from dectool.errors import DectoolError, UnsupportedOperation
from dectool.integrations.script import _state
from dectool.integrations.script.updates._workers import (
    has_wrapper,
    keeps_own_reduction,
    list_worker_ranks,
    restrict,
)
from dectool.optim._ddp._optimizer_hooks import FORWARDING
from dectool.optim._engine._fsdp import local
from dectool.optim._engine._wrapping import find_inner

_REDUCTIONS = frozenset(
    {"all_reduce", "all_reduce_coalesced", "reduce", "reduce_scatter", "reduce_scatter_tensor"}
)
_CHECKED_STEPS = 4


@final
@dataclass(eq=False)
class Scope:
    """What is known about an optimizer's use of ``torch.distributed``.

    Attributes:
        name: The name of its class.
        is_confined: Whether it sees only its worker.
        reduces: Whether its code reduces tensors, and so may be the script's gradient reduction.
        communicates: Whether it has called a collective.
        steps: Number of steps whose result was checked.
        idle: The parameters that none of these has changed.
    """

    name: str
    is_confined: bool
    reduces: bool
    communicates: bool = False
    steps: int = 0
    idle: set[torch.Tensor] | None = field(default=None, repr=False)


_scopes: Any = WeakIdKeyDictionary()
_thread = threading.local()


def current_scope() -> Scope | None:
    """Return the scope of the outermost optimizer whose method this thread is running."""
    return getattr(_thread, "scope", None)


def find_scope(optimizer: Optimizer) -> Scope | None:
    """Return the scope in which an optimizer's step runs: that of a wrapper, or its own."""
    return current_scope() or _scopes.get(optimizer)


def install() -> None:
    """Wrap the methods of existing and future optimizer classes with :func:`_in_scope`."""

    def __init_subclass__(kind: type[Optimizer], /, **options: Any) -> None:  # noqa: N807
        super(Optimizer, kind).__init_subclass__(**options)
        _add_scopes(kind)

    OPTIMIZER_SUBCLASSES.set(Optimizer, "__init_subclass__", classmethod(__init_subclass__))
    known = Optimizer.__subclasses__()
    # The list grows during the loop, which thus visits indirect subclasses too.
    for kind in known:
        _add_scopes(kind)
        known += [other for other in kind.__subclasses__() if other not in known]


def _add_scopes(kind: type[Optimizer]) -> None:
    """Wrap the constructor and the ordinary methods of an optimizer class with :func:`_in_scope`.

    The classes of ``torch.optim`` do not communicate, and are skipped.
    """
    # So are the wrappers of frameworks: their step runs the script's callbacks and logging, which
    # must see all ranks.
    if kind.__module__.startswith("torch.optim") or kind.__module__.partition(".")[0] in FORWARDING:
        return
    for name, method in [*vars(kind).items()]:
        if inspect.isfunction(method) and (name == "__init__" or not name.startswith("__")):
            setattr(kind, name, _in_scope(method, name))


def _in_scope(method: Callable[..., Any], name: str) -> Callable[..., Any]:
    """Wrap an optimizer's method so that it runs in the optimizer's :class:`Scope`.

    In a confined scope, ``torch.distributed`` shows only the ranks of this model replica; the
    constructor's arguments are adjusted to that, and the first steps are checked. A nested call
    stays in the scope of the outermost optimizer.
    """

    @functools.wraps(method)
    def call(optimizer: Optimizer, /, *args: Any, **named: Any) -> Any:
        if torch.compiler.is_compiling():
            return method(optimizer, *args, **named)
        rank = _state.rank
        if rank is None or current_scope() is not None or not dist.is_initialized():
            return method(optimizer, *args, **named)
        if optimizer not in _scopes:
            _scopes[optimizer] = _create_scope(rank, optimizer)
        scope = _scopes[optimizer]
        with _enter(rank, scope):
            if scope.is_confined and name == "__init__":
                return _construct(rank, method, optimizer, args, named)
            if scope.is_confined and name == "step":
                return _step(rank, scope, method, optimizer, args, named)
            return method(optimizer, *args, **named)

    return call


def _create_scope(rank: _state.RankContext, optimizer: Optimizer) -> Scope:
    """Decide whether an optimizer is confined to its worker, and whether it reduces tensors.

    It is confined unless all ranks get the same gradients. The second answer is needed before its
    first step, so it is guessed from the global and attribute names that its methods use.
    """
    # Where a wrapper averages the gradients over all ranks, they may as well divide the step.
    shares_gradients = (
        rank.options.strategy.only_averages_gradients and rank.sharded is None and has_wrapper(rank)
    )
    methods = (value for kind in type(optimizer).__mro__ for value in vars(kind).values())
    codes = [inspect.unwrap(method).__code__ for method in methods if inspect.isfunction(method)]
    names = {name for code in codes for name in names_in(code)}
    return Scope(
        type(optimizer).__name__,
        is_confined=not (shares_gradients or keeps_own_reduction(rank)),
        reduces=bool(_REDUCTIONS & names and {"dist", "distributed"} & names),
    )


@contextmanager
def _enter(rank: _state.RankContext, scope: Scope | None) -> Iterator[None]:
    """Run a block in a scope, or with ``None`` outside of the current one.

    ``RANK`` and ``WORLD_SIZE``, where they are set, describe the worker in a confined scope and the
    whole job otherwise. If a confined optimizer that communicates raises an error, a note explains
    that it sees fewer ranks, which is a likely cause.
    """
    outer = current_scope()
    is_confined = scope is not None and scope.is_confined
    ranks = list_worker_ranks(rank) if is_confined else [*range(rank.comm.size)]
    variables = {"RANK": str(ranks.index(rank.comm.rank)), "WORLD_SIZE": str(len(ranks))}
    saved_variables = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update({name: variables[name] for name in saved_variables})
    _thread.scope = scope
    try:
        yield
    except Exception as error:
        if scope and is_confined and scope.communicates and not isinstance(error, DectoolError):
            error.add_note(f"{_describe_view(scope, len(ranks))}; {_FIX}")
        raise
    finally:
        _thread.scope = outer
        os.environ.update(saved_variables)


_FIX = (
    "let it take its rank and the world size from torch.distributed, and not from global "
    "variables, or use --strategy allreduce"
)


def _describe_view(scope: Scope, count: int) -> str:
    return f"under a strategy, {scope.name} sees only its worker of {format_count(count, 'rank')}"


def refuse_root(scope: Scope, root: int, count: int) -> UnsupportedOperation:
    """Return the error for a collective whose source or destination is in another worker."""
    return UnsupportedOperation(f"{_describe_view(scope, count)}, but names rank {root}; {_FIX}")


def _construct(
    rank: _state.RankContext,
    method: Callable[..., Any],
    optimizer: Optimizer,
    args: tuple[Any, ...],
    named: dict[str, Any],
) -> None:
    """Call a constructor with the worker's rank, size and group in place of the world's.

    The worker is the set of ranks that train this model replica. An optimizer that shards its work
    must shard it among those only.
    """
    try:
        bound = read_signature(method).bind(optimizer, *args, **named)
    except TypeError:
        method(optimizer, *args, **named)  # raises the usual error
        raise
    bound.apply_defaults()
    _replace_world(rank, bound.arguments)
    is_from_pytorch = method.__module__.startswith("torch.")
    for name, value in bound.arguments.items():
        # PyTorch's own code keeps the world, so ZeroRedundancyOptimizer must be given its group.
        is_default = is_from_pytorch and name == "process_group" and value is None
        if is_default or isinstance(value, dist.ProcessGroup):
            bound.arguments[name] = restrict(rank, value)
    method(*bound.args, **bound.kwargs)
    if not is_from_pytorch:
        # The constructor may have stored the world's rank and size from elsewhere, such as globals.
        _replace_world(rank, vars(optimizer))


def _replace_world(rank: _state.RankContext, values: dict[str, Any]) -> None:
    """Change ``rank`` and ``world_size`` in ``values`` from the job's to the worker's, in place.

    Both must be present and equal the job's, since ``rank`` alone may be the matrix rank of a
    low-rank method.
    """
    pair = values.get("rank"), values.get("world_size")
    if all(type(value) is int for value in pair) and pair == (rank.comm.rank, rank.comm.size):
        ranks = list_worker_ranks(rank)
        values.update(rank=ranks.index(rank.comm.rank), world_size=len(ranks))


def _step(
    rank: _state.RankContext,
    scope: Scope,
    method: Callable[..., Any],
    optimizer: Optimizer,
    args: tuple[Any, ...],
    named: dict[str, Any],
) -> Any:
    """Run the ``step`` of an optimizer that sees only the ranks of its model replica.

    Functions, methods and partials among the arguments, such as the closure, are the script's code,
    and see all ranks again. If the optimizer communicates, its first steps are checked for
    parameters that it leaves to ranks outside the replica, and which would never be trained.
    """

    def leave_scope(value: Any) -> Any:
        """Wrap a function so that it runs outside the scope; return other values unchanged."""
        if not (inspect.isroutine(value) or isinstance(value, functools.partial)):
            return value

        def closure(*args: Any, **named: Any) -> Any:
            with _enter(rank, None):
                return value(*args, **named)

        return closure

    # `reduces` is guessed from the optimizer's code, and is known before it first communicates.
    is_checked = scope.steps < _CHECKED_STEPS and (scope.communicates or scope.reduces)
    digests_before = _digest_trained(optimizer) if is_checked else {}
    result = method(
        optimizer, *map(leave_scope, args), **{key: leave_scope(v) for key, v in named.items()}
    )
    if is_checked and scope.communicates:
        _check_shared_gradients(rank, scope)
        _check_all_trained(rank, scope, optimizer, digests_before)
    return result


def _check_shared_gradients(rank: _state.RankContext, scope: Scope) -> None:
    """Raise if an optimizer shards its step among ranks whose gradients differ.

    That happens with a DDP wrapper in a worker of several ranks, unless FSDP or the strategy
    averages the gradients. Each shard would learn from the data of one rank only.
    """
    gradients_are_local = rank.sharded is None and not rank.options.strategy.only_averages_gradients
    if gradients_are_local and has_wrapper(rank) and len(list_worker_ranks(rank)) > 1:
        raise UnsupportedOperation(
            f"{scope.name} divides its step among the ranks of a worker, but under "
            "DistributedDataParallel each rank has its own gradients; omit --ranks-per-worker"
        )


def _digest_trained(optimizer: Optimizer) -> dict[torch.Tensor, torch.Tensor]:
    """Return a checksum of each parameter that the next step should change.

    Those are the parameters with a nonzero gradient and a nonzero learning rate.
    """
    groups = (group for group in optimizer.param_groups if group.get("lr", 1))
    with_data = (p for group in groups for p in group["params"] if not p.is_meta)
    return {
        p: _digest(p) for p in with_data if p.grad is not None and local(p.grad).to_dense().any()
    }


def _digest(parameter: torch.Tensor) -> torch.Tensor:
    values = local(parameter).detach()
    return torch.stack([values.sum(dtype=torch.float64), values.abs().sum(dtype=torch.float64)])


def _check_all_trained(
    rank: _state.RankContext,
    scope: Scope,
    optimizer: Optimizer,
    before: dict[torch.Tensor, torch.Tensor],
) -> None:
    """Raise if an optimizer leaves some parameters to ranks that are not in its worker.

    ``before`` has the checksums, from before this step, of the parameters that it should have
    changed. ``scope.idle`` keeps those that every checked step has skipped, and the error is raised
    if any remain after ``_CHECKED_STEPS`` steps.
    """
    unchanged = {p for p, digest in before.items() if torch.equal(digest, _digest(p))}
    # A step that had nothing to change does not count.
    if not before:
        return
    # Rounding can swallow an update in 16 bits, so an unchanged parameter counts as skipped only if
    # the optimizer has no state for it.
    holders = [optimizer, *find_inner(optimizer)]
    idle = {p for p in unchanged if not any(holder.state.get(p) for holder in holders)}
    # If other parameters have changed, one with 32 bits or more counts even if it has state.
    if len(unchanged) < len(before):
        idle |= {p for p in unchanged if p.element_size() >= 4}
    scope.idle = idle if scope.idle is None else scope.idle & idle
    scope.steps += 1
    if scope.steps == _CHECKED_STEPS and scope.idle:
        raise UnsupportedOperation(
            f"{_describe_view(scope, len(list_worker_ranks(rank)))}, and has left "
            f"{len(scope.idle)} of its {len(before)} parameters unchanged for {scope.steps} steps; "
            f"{_FIX}"
        )
