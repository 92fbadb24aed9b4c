"""BlueFog's optimizers, as a :class:`dectool.optim.DistributedOptimizer` with a strategy.

Scripts set weights as attributes between steps. The wrapper passes attributes on to the wrapped
optimizer if that has them, so they are created there, and the strategies read them from there.
"""

from __future__ import annotations

import enum
import functools
from collections import Counter
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal

import torch
from torch.nn import Module
from torch.optim import Optimizer

from dectool import optim
from dectool.algorithms import State
from dectool.communicator._request import Waitable
from dectool.compat.bluefog.torch import _calls, _windows
from dectool.compat.bluefog.torch._session import current as _current
from dectool.errors import ArgumentError, UnsupportedOperation
from dectool.optim._engine._module_optimizer import ModuleOptimizer
from dectool.optim._params._parameters import parameters_of

_WEIGHTS = (
    "self_weight",
    "src_weights",
    "dst_weights",
    "src_machine_weights",
    "dst_machine_weights",
)
_RENAMED = (
    "neighbor_weights",
    "send_neighbors",
    "neighbor_machine_weights",
    "send_neighbor_machines",
)
"""Names of the last four weights up to BlueFog 0.3."""

_PATIENCE = 20
"""Cycles that a window optimizer waits before it averages with stale values only."""

_Models = Module | list[Module]


class CommunicationType(enum.Enum):
    """What an optimizer averages the parameters with."""

    neighbor_allreduce = "neighbor.allreduce"
    hierarchical_neighbor_allreduce = "hierarchical.neighbor.allreduce"
    allreduce = "allreduce"
    empty = "empty"


def _join_models(model: _Models) -> Module:
    return torch.nn.ModuleList(model) if isinstance(model, list) else model


class _Cadence:
    """Tells which steps communicate: those after ``every`` forward or backward passes."""

    def __init__(self, model: _Models, every: Any, *, backward: bool) -> None:
        if not isinstance(every, int) or every < 1:
            raise ArgumentError(f"num_steps_per_communication={every!r} must be a positive integer")
        self.every, self._passes = every, Counter[int]()
        if every > 1 and backward:
            for parameter in filter(lambda p: p.requires_grad, _join_models(model).parameters()):
                parameter.register_post_accumulate_grad_hook(self._count)  # type: ignore[no-untyped-call]
        elif every > 1:
            for one in model if isinstance(model, list) else [model]:
                one.register_forward_hook(self._forward)

    def _count(self, source: Any) -> None:
        self._passes[id(source)] += 1

    def _forward(self, model: Module, *_: Any) -> None:
        if model.training and torch.is_grad_enabled():
            self._count(model)

    def advance(self, s: State) -> tuple[bool, State]:
        """Return whether this step communicates, and the next state."""
        if self.every == 1:
            return True, s
        # A step counts too, for a model whose forward() is not called.
        passes = s.passes + max(self._passes.values(), default=1)
        self._passes.clear()
        return passes >= self.every, State(passes=0 if passes >= self.every else passes)


def _weights(r: optim.Replica) -> list[Any]:
    """Return the values of :data:`_WEIGHTS`."""
    own, *new = (getattr(r.optimizer, name) for name in _WEIGHTS)
    old = (getattr(r.optimizer, name) for name in _RENAMED)
    return [own, *(b if a is None else a for a, b in zip(new, old, strict=True))]


@dataclass(frozen=True)
class _Paced(optim.Strategy):
    """A strategy whose state counts the passes since the last communication, if they matter."""

    cadence: _Cadence = field(repr=False)

    kinds: ClassVar[Any] = {"passes": "counter"}

    def init(self, r: optim.Replica) -> State:
        return State(passes=0) if self.cadence.every > 1 else State()

    def restored(self, r: optim.Replica, saved: dict[str, Any]) -> State:
        every = self.cadence.every
        # A state without the count had one pass in each step.
        return State(passes=saved.get("passes", r.k % every)) if every > 1 else State()


@dataclass(frozen=True)
class _Combine(_Paced):
    """ATC or AWC, with the communication type and the weights of each step."""

    static: optim.Strategy

    def _start(self, r: optim.Replica) -> Waitable:
        o: Any = r.optimizer
        own, sources, destinations, *machines = _weights(r)
        if o.communication_type is CommunicationType.allreduce:
            return r.comm.iallreduce(r.x)
        if o.communication_type is CommunicationType.hierarchical_neighbor_allreduce:
            return _calls.machine_average(
                r.x, own, machines[0], machines[1], o.enable_topo_check
            ).start()
        call = _calls.neighbor_average(r.x, own, sources, destinations, o.enable_topo_check)
        return call._replace(comm=r.apart).start()

    def send_early(self, r: optim.Replica, s: State) -> Waitable | None:
        o: Any = r.optimizer
        early = isinstance(self.static, optim.AWC) and self.cadence.every == 1
        gossips = o.communication_type is CommunicationType.neighbor_allreduce
        return self._start(r) if early and gossips and not o.enable_topo_check else None

    def step(self, r: optim.Replica, s: State) -> State:
        o: Any = r.optimizer
        kind, (due, s) = o.communication_type, self.cadence.advance(s)
        if not isinstance(kind, CommunicationType):
            raise ArgumentError(f"communication_type={kind!r} must be a bf.CommunicationType")
        given = _current().graph.weights or any(one is not None for one in _weights(r)[:3])
        if not due or kind is CommunicationType.empty:
            r.descend()
        elif kind is CommunicationType.neighbor_allreduce and not given:
            self.static.step(r, State())
        elif isinstance(self.static, optim.ATC):
            r.descend()
            r.x = self._start(r).wait()
        else:
            r.x = r.while_computing(lambda: self._start(r))
            r.descend()
        return s


@dataclass(frozen=True)
class _OneSided(_Paced):
    """Averages through windows, which open in the first step, and then descends."""

    mode: Literal["put", "get", "push-sum"]
    prefix: str = field(repr=False)
    names: list[str] = field(repr=False, default_factory=list)

    def free(self) -> None:
        while self.names:
            _windows.win_free(self.names.pop())

    def resized(self, r: optim.Replica, s: State) -> State:
        self.free()
        return s

    def _open(self, r: optim.Replica) -> None:
        self.free()
        sums = self.mode == "push-sum"
        for x in r.x.flats:
            taken = _current().windows
            names = (f"{self.prefix}.{k}" for k in range(len(taken) + 1))
            self.names.append(next(name for name in names if name not in taken))
            _windows.win_create(x, self.names[-1], zero_init=sums)
            taken[self.names[-1]].always_p = sums

    def _send(self, r: optim.Replica, name: str) -> int:
        (own, sources, destinations, *_), one = _weights(r), _current().windows[name]
        if self.mode == "get":
            return _windows.win_get_nonblocking(name, sources)
        if self.mode == "put":
            return _windows.win_put_nonblocking(one.tensor, name, None, destinations)
        return _windows.win_accumulate_nonblocking(one.tensor.mul_(one.p), name, own, destinations)

    def _wait_for_news(self) -> None:
        """Give the neighbors a few cycles if none has written, as negotiation would."""
        s = _current()
        for _ in range(0 if s.skips_negotiation or not s.graph.sources else _PATIENCE):
            if any(_windows.get_win_version(self.names[-1]).values()):
                break
            s.comm.elapse(s.cycle)

    def step(self, r: optim.Replica, s: State) -> State:
        if not self.names or not _current().windows.keys() >= set(self.names):
            self._open(r)
        o: Any = r.optimizer
        due, s = self.cadence.advance(s)
        if due:
            handles = [self._send(r, name) for name in self.names]
            r.compute()
            for handle in handles:
                _windows.win_wait(handle)
            if o.force_barrier:
                r.comm.barrier()
            self._wait_for_news()
            for name in self.names:
                if self.mode == "push-sum":
                    x = _windows.win_update_then_collect(name, require_mutex=False)
                    x.div_(_windows.win_associated_p(name))
                else:
                    _windows.win_update(name)
            r.changed()
        r.descend()
        return s


class _ModelParameters(ModuleOptimizer):
    """An optimizer's parameters that are in the model; if ``whole``, also the model's others."""

    def __init__(self, optimizer: Optimizer, model: Module, *, whole: bool) -> None:
        super().__init__([])
        self._model, self._whole = model, whole
        self._claims = claims = _current().claims
        covered = list(model.parameters()) if whole else []
        self._number = self._count = claims.add(parameters_of(optimizer), covered)
        self.bind(optimizer)

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        if self._count != self._claims.count:  # a newer optimizer may have taken parameters
            self._count = self._claims.count
            self.select(self.parameters)
        return super().param_groups

    def _regroup(self, groups: list[dict[str, Any]]) -> None:
        members = dict.fromkeys(
            p
            for p in self._model.parameters()
            if (p.is_floating_point() or p.is_complex())
            and self._claims.is_left_to(self._number, p)
        )
        known = set(self._model.parameters())
        listed = dict.fromkeys(p for group in groups for p in group["params"] if p in known)
        self.parameters = list(listed | members if self._whole else listed)
        super()._regroup(groups)

    def zero_grad(self, set_to_none: bool = True) -> None:
        self.optimizers[0].zero_grad(set_to_none)


class _Optimizer(optim.DistributedOptimizer):
    """Communicates the model's parameters; the optimizer's others stay local."""

    def _select_parameters(self, optimizer: Optimizer, strategy: optim.Strategy) -> Optimizer:
        assert self._model is not None
        # BlueFog's ATC sends each parameter after its own update of it, so it knows no others.
        adapts_first = isinstance(strategy, _Combine) and isinstance(strategy.static, optim.ATC)
        return _ModelParameters(optimizer, self._model, whole=not adapts_first)


def _no_step_function(function: Any) -> None:
    raise UnsupportedOperation(
        "register_step_function is not needed, as any optimizer's own step() is used; remove it"
    )


def _wrap(
    optimizer: Optimizer, model: _Models, strategy: Any, sync: Any = None, **attributes: Any
) -> optim.DistributedOptimizer:
    common = {"enable_topo_check": False, "skip_synchronize": nullcontext}
    common |= {"register_step_function": _no_step_function}
    common |= dict.fromkeys(("turn_on_timeline", "turn_off_timeline"), lambda: None)
    vars(optimizer).update({**dict.fromkeys(_WEIGHTS + _RENAMED), **common, **attributes})
    return _Optimizer(
        optimizer, _current().comm, strategy, _join_models(model), broadcast=False, sync=sync
    )


def DistributedGradientAllreduceOptimizer(
    optimizer: Optimizer, model: _Models, num_steps_per_communication: int = 1
) -> optim.DistributedOptimizer:
    """Average the gradients that have accumulated before each step."""
    sync = "backward" if num_steps_per_communication == 1 else None
    return _wrap(optimizer, model, optim.AllReduce(), sync)


def DistributedAdaptThenCombineOptimizer(
    optimizer: Optimizer,
    model: _Models,
    communication_type: CommunicationType = CommunicationType.neighbor_allreduce,
    num_steps_per_communication: int = 1,
) -> optim.DistributedOptimizer:
    """Take the optimizer's step, and then average the parameters."""
    strategy = _Combine(_Cadence(model, num_steps_per_communication, backward=True), optim.ATC())
    return _wrap(optimizer, model, strategy, communication_type=communication_type)


def DistributedAdaptWithCombineOptimizer(
    optimizer: Optimizer,
    model: _Models,
    communication_type: CommunicationType = CommunicationType.neighbor_allreduce,
    num_steps_per_communication: int = 1,
) -> optim.DistributedOptimizer:
    """Average the parameters while the gradients are computed, and then take the step."""
    strategy = _Combine(_Cadence(model, num_steps_per_communication, backward=False), optim.AWC())
    return _wrap(optimizer, model, strategy, communication_type=communication_type)


def _awc(
    kind: CommunicationType,
    optimizer: Optimizer,
    model: _Models,
    num_steps_per_communication: int = 1,
) -> optim.DistributedOptimizer:
    return DistributedAdaptWithCombineOptimizer(optimizer, model, kind, num_steps_per_communication)


def _one_sided(
    mode: Any,
    optimizer: Optimizer,
    model: _Models,
    num_steps_per_communication: int = 1,
    window_prefix: str | None = None,
) -> optim.DistributedOptimizer:
    cadence = _Cadence(model, num_steps_per_communication, backward=False)
    strategy = _OneSided(cadence, mode, window_prefix or "parameters")
    attributes = {"unregister_window": strategy.free, "force_barrier": mode == "push-sum"}
    if mode == "push-sum":
        peers = _current().graph.destinations
        share = 1 / (len(peers) + 1)
        attributes |= {"self_weight": share, "dst_weights": dict.fromkeys(peers, share)}
    return _wrap(optimizer, model, strategy, **attributes)


def _factory(function: Any, first: Any) -> Any:
    factory = functools.partial(function, first)
    factory.__module__ = __name__
    return factory


DistributedAllreduceOptimizer = _factory(_awc, CommunicationType.allreduce)
DistributedNeighborAllreduceOptimizer = _factory(_awc, CommunicationType.neighbor_allreduce)
DistributedHierarchicalNeighborAllreduceOptimizer = _factory(
    _awc, CommunicationType.hierarchical_neighbor_allreduce
)
DistributedWinPutOptimizer = _factory(_one_sided, "put")
DistributedPullGetOptimizer = _factory(_one_sided, "get")
DistributedPushSumOptimizer = _factory(_one_sided, "push-sum")
