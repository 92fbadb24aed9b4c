"""Base classes of training strategies: what ranks send to whom, and when.

A strategy is to a training loop what an algorithm is to ``solve``: an immutable object whose state
is returned from each step. Some methods exist as both, because an optimizer such as Adam needs the
mean gradient rather than a mean of its steps. Tests check that the two forms agree for SGD.
"""

from __future__ import annotations

import abc
from collections.abc import Mapping
from dataclasses import dataclass
from types import GenericAlias
from typing import (
    TYPE_CHECKING,
    Any,
    ClassVar,
    Literal,
    NamedTuple,
    Self,
    TypeVar,
    cast,
    final,
    get_args,
)

import torch

from dectool._utils._checks import check_int
from dectool.algorithms import Needs, State
from dectool.algorithms._algorithm import check_fields
from dectool.communicator import Communicator
from dectool.communicator._request import Waitable
from dectool.communicator.arrays._buckets import Buckets
from dectool.errors import ArgumentError
from dectool.optim._params import _flat
from dectool.optim._params._chunks import by_pieces
from dectool.optim._params._collectives import allreduce_survivors, find_differing
from dectool.optim._pipeline._gather import PendingGather
from dectool.optim._pipeline._mean import start_average
from dectool.optim._replica import Replica
from dectool.optim._traits import RARE, Traits

if TYPE_CHECKING:
    from typing import Generic
else:
    # With typing's own, `class Own(Generic[T], Strategy)` would have no method resolution order.
    class Generic:
        """Accepts type arguments, as in ``Strategy[MyState]``."""

        __class_getitem__ = classmethod(GenericAlias)


Kind = Literal["anchor", "shared", "local", "statistic", "counter"]
Kinds = Mapping[str, Kind] | None

S = TypeVar("S", bound=State, default=Any)
"""A subclass of ``State`` whose annotations give the types of a strategy's fields."""


class RoundState(State):
    """State of a strategy that works in rounds."""

    start: Buckets  # the model at the start of the round
    error: Buckets  # this and the next two only with error feedback
    mean_error: list[torch.Tensor | None]
    draws: int


class OuterState(RoundState):
    """State of a strategy with an outer optimizer."""

    m: Buckets  # the outer momentum


class Tolerance(NamedTuple):
    """How a strategy copes with faults, unless ``missing="error"``.

    Attributes:
        fatal: What it cannot survive, of "loss" (of messages), "crash", "restart", "join" and
            "loss of rank 0".
        biased: Whether a fault leaves a permanent error.
        needs_rank_0: Whether ranks train alone while rank 0 is away.
        by_node: Whether the ranks of a node fail and rejoin together.
    """

    fatal: frozenset[str] = frozenset()
    biased: bool = False
    needs_rank_0: bool = False
    by_node: bool = False


NEEDS_ALL_RANKS = Tolerance(frozenset({"crash", "restart", "join"}))
NEEDS_ALL_MESSAGES = Tolerance(NEEDS_ALL_RANKS.fatal | {"loss"})
NEEDS_ALL_AT_START = Tolerance(frozenset({"join"}))


class Strategy(abc.ABC, Generic[S]):
    """Base class of training strategies: an update rule and its declared state.

    A strategy is immutable, so one object can serve all ranks. Its state is a
    :class:`dectool.algorithms.State` that is passed in and returned. :meth:`step` may modify the
    arrays of the state in place. To give the fields types, and to have ``replace`` and
    :attr:`kinds` reject other names, annotate them in a subclass of ``State`` and derive from
    ``Strategy[MyState]``. The kind of each field decides what happens to it:

    ============= ====================== ================== ================ ================
    kind          example                weights are loaded parameters added other world size
    ============= ====================== ================== ================ ================
    ``anchor``    start of a round       the mean model     extended         the mean model
    ``shared``    outer momentum         reset              extended         kept
    ``local``     error feedback         reset              extended         reset
    ``statistic`` variance, its warm-up  reset              extended         kept
    ``counter``   steps in this round    kept               kept             kept
    none          random projections     reset              reset            reset
    ============= ====================== ================== ================ ================

    A reset field takes its value from :meth:`init`. An extended field takes only the entries of the
    new parameters from there, if it is laid out like ``r.x`` or is a list with one item per
    parameter; any other is reset. So a warm-up restarts with its statistic if ``init`` stores the
    step ``r.k`` at which it begins. A rank that rejoins after a failure takes ``local`` fields and
    those without a kind from :meth:`init`, and all others from a peer.

    Attributes:
        needs: Conditions on the topology.
        kinds: The kind of each field of the state; ``{}`` for a stateless strategy. With ``None``,
            a change of the trained parameters restarts the strategy from the mean model.
        only_averages_gradients: Whether :meth:`step` only descends, after :meth:`synchronize` has
            replaced the gradients. :class:`DistributedDataParallel` then needs no optimizer.
        common: Fields that are equal on all ranks and are kept when the world size changes,
            whatever their kind.
    """

    needs: ClassVar[Needs] = Needs("any")
    kinds: ClassVar[Kinds] = None
    common: ClassVar[tuple[str, ...]] = ()
    only_averages_gradients: ClassVar[bool] = False

    @property
    def name(self) -> str:
        """Name for tables and error messages."""
        return type(self).__name__

    @property
    def capturable(self) -> bool:
        """Whether all steps do the same, in the same memory, so a CUDA graph can repeat one."""
        return False

    @property
    def defers(self) -> bool:
        """Whether :meth:`step` leaves an average to the next forward pass."""
        return False

    @property
    def round_length(self) -> int | None:
        """Number of steps after which all ranks have synchronized, if they do so periodically."""
        return None

    def _is_local_step(self, k: int) -> bool:
        """Return whether step k neither sends the model to other workers nor mixes theirs in."""
        return self.round_length is not None and (k + 1) % self.round_length != 0

    @property
    def _state_on_host(self) -> bool:
        """Whether all arrays of its state are in host memory, even if the model is on a GPU."""
        return False

    @property
    def tolerance(self) -> Tolerance:
        """Which faults it survives; by default none is ruled out before it happens."""
        return Tolerance()

    @property
    def traits(self) -> Traits:
        """What the planner and FSDP need to know; by default, it is observed and not sharded."""
        return Traits()

    def check(self, optimizer: torch.optim.Optimizer) -> None:
        """Raise if the strategy would ignore an option of the wrapped optimizer."""

    def init(self, r: Replica) -> S:
        """Return the first state; by default an empty one."""
        return _state_class(self)()

    def replica_group(self, r: Replica) -> Communicator | None:
        """Return the ranks that apply the same update as this one in every step, if any.

        They skip a step together, and keep equal learning rates in ``join()``. The default is all
        ranks if the strategy overrides :meth:`synchronize`.
        """
        return r.comm if averages_gradients(self) else None

    def reanchored(self, r: Replica, s: S) -> S:
        """Return the state after weights were loaded; derived from :attr:`kinds`."""
        finish(s)
        return start_from_mean(self, r, {name: s[name] for name in _fields(self, s, "counter")})

    def resized(self, r: Replica, s: S) -> S:
        """Return the state after the trained parameters changed; derived from :attr:`kinds`."""
        if not has_state(self, r, s):
            return s
        finish(s)  # waits for the state's messages in flight
        # ``kinds`` declares the role of each field of the state. Without it, or with one-sided
        # windows, the state cannot be extended. So restart from the mean model, as after a load.
        if self.kinds is None or r.windows:
            r.x = allreduce_survivors(r.comm, r.x)
            return self.reanchored(r, s)
        # Start anew, then carry over the counters and the entries of the parameters that stay.
        old = self.saved(r, s)
        new = self.saved(r, start_from_mean(self, r))
        for name in old.keys() & self.kinds.keys():
            is_counter = self.kinds[name] == "counter"
            new[name] = old[name] if is_counter else _extend(r, old[name], new.get(name))
        return self.restored(r, new)

    def resharded(self, r: Replica, saved: dict[str, Any]) -> S:
        """Return the state from what another rank has :meth:`saved`; derived from :attr:`kinds`."""
        names = [*self.common, *_fields(self, saved, "shared", "statistic", "counter")]
        return start_from_mean(self, r, {name: saved[name] for name in names if name in saved})

    def hand_over(self, r: Replica, s: S) -> dict[str, Any]:
        """Return the state that a rejoining rank needs; derived from :attr:`kinds`.

        "fields" has the fields that are not local to this rank. "flights" has the results of the
        all-reduces in flight, for which this call waits, since the rejoining rank has missed them.
        """
        names = [*self.common, *_fields(self, s, "anchor", "shared", "statistic", "counter")]
        flights = {k: v.finished() for k, v in s.items() if isinstance(v, PendingAllReduce)}
        return {"fields": {name: s[name] for name in names if name in s}, "flights": flights}

    def take_over(self, r: Replica, s: S, given: dict[str, Any]) -> S:
        """Return the first state ``s`` with the result of a peer's :meth:`hand_over`."""
        flights = {k: PendingAllReduce.of_finished(**v) for k, v in given["flights"].items()}
        return s.replace(**given["fields"], **flights)

    def send_early(self, r: Replica, s: S) -> Waitable | None:
        """Start communication that needs only the model, to overlap it with the computation.

        Between hosts or GPUs it is called before the gradients, else by :meth:`step`. It must not
        change the state.

        Returns:
            A request, whose result :meth:`step` gets by :meth:`Replica.while_computing`; ``None``
            if there is nothing.
        """
        return None

    def synchronize(self, r: Replica, s: S) -> S:
        """Average the gradients, if the strategy sends them; called before a step.

        The returned state counts only if the step is taken, so do not modify ``s`` in place.
        """
        return s

    @abc.abstractmethod
    def step(self, r: Replica, s: S) -> S:
        """Take one step; return the next state."""

    def iterate(self, r: Replica, s: S) -> Buckets:
        """Return this rank's iterate, whose mean over ranks is the consensus model."""
        return r.x

    def saved(self, r: Replica, s: S) -> dict[str, Any]:
        """Return the state as arrays, numbers and containers of them, for a checkpoint."""
        return {k: v.value if isinstance(v, PendingAllReduce) else v for k, v in s.items()}

    def restored(self, r: Replica, saved: dict[str, Any]) -> S:
        """Return the state that :meth:`saved` returned, and resend what was in flight."""
        return _state_class(self)(**saved)


@dataclass(frozen=True)
class Periodic(Strategy[S]):
    """A strategy in rounds of ``every`` local steps, each of which :meth:`outer` ends.

    The optimizer's own state, such as Adam's moments, stays on its rank and survives the rounds.
    """

    every: int

    def __post_init__(self) -> None:
        """Check the length of a round."""
        check_int(f"{self.name}: every", self.every, 1)

    @property
    def round_length(self) -> int | None:
        """``every``."""
        return self.every

    @property
    def traits(self) -> Traits:
        """Ranks synchronize rarely."""
        return Traits(RARE)

    def step(self, r: Replica, s: S) -> S:
        """Descend; at the end of a round, synchronize."""
        r.descend()
        return self.outer(r, s) if (r.k + 1) % self.every == 0 else s

    @abc.abstractmethod
    def outer(self, r: Replica, s: S) -> S:
        """End a round: average, and set the model from which the next begins."""


@final
class PendingAllReduce:
    """A mean over all ranks that is in flight until a later step.

    A checkpoint keeps the value sent, and sends it again.

    Args:
        r: The replica whose communicator sends.
        value: This rank's value.
        out: Memory for the mean, if the value is laid out like the model.
        **options: Of :meth:`dectool.Communicator.iallreduce`, without ``out``.

    Attributes:
        value: This rank's value.
        count: Number of ranks in the mean, once it is complete.
        is_copy: Whether the mean has come from another rank, so that sending the values of all
            ranks again may give another.
    """

    is_copy = False

    def __init__(
        self, r: Replica, value: Buckets, out: Buckets | None = None, **options: Any
    ) -> None:
        # Start a mean of ``value`` over all ranks, which a later step completes by wait().
        self.value = value
        # None means that the mean gets new memory, and need not be laid out like the model.
        self._out = out
        self._comm = r.comm
        self._mean: Buckets | None = None  # the result, once it is complete
        self.count = 0  # the number of ranks in the mean, which wait() sets
        # The average runs in place in ``out``, and ``value`` stays intact for checkpoints.
        if out is not None:
            out.copy_from(value)
        self._request = (
            r.comm.iallreduce(value, **options) if out is None else start_average(r, out)
        )

    def wait(self) -> Buckets:
        """Wait for the all-reduce and return the mean; later calls return the same result."""
        if self._mean is None:
            mean: Any = self._request.wait()
            self._mean = mean if self._out is None else self._out
            # Ranks may have failed since the start, so count those that are members now.
            self.count = len(self._comm.members)
        return self._mean

    def finished(self) -> dict[str, Any]:
        """Wait, and return the arguments of :meth:`of_finished`."""
        mean = self.wait()
        return {"value": self.value, "mean": mean, "count": self.count, "flat": self._out is None}

    @classmethod
    def of_finished(cls, value: Buckets, mean: Buckets, count: int, flat: bool) -> Self:
        """Return a completed all-reduce from a peer's :meth:`finished`, without communication.

        A rejoining rank uses it for a mean that it has missed. ``flat`` says that the arrays are
        plain flat buffers, and not laid out like the model.
        """
        # The constructor would start a new all-reduce.
        pending = cls.__new__(cls)
        pending.value = _flat.as_buckets([*map(_flat.read, value)]) if flat else value
        pending.take_result(value, mean, count, flat)
        return pending

    def take_result(self, value: Buckets, mean: Buckets, count: int, flat: bool) -> None:
        """Replace the completed mean by another rank's; the arguments come from :meth:`finished`.

        The other rank's ``value`` is ignored: this rank keeps what it has contributed itself. With
        ``flat``, the mean is stored as plain flat buffers without padding.
        """
        self._mean = _flat.as_buckets([*map(_flat.read, mean)]) if flat else mean
        self.count = count
        # finished() derives ``flat`` from this, if the mean is handed on to a further rank.
        self._out = None if flat else mean
        self.is_copy = True


def averages_gradients(strategy: Strategy) -> bool:
    """Return whether a strategy replaces the gradients before its step."""
    return type(strategy).synchronize is not Strategy.synchronize


def _state_class(strategy: Strategy[S]) -> type[S]:
    """Return the type argument of ``Strategy[...]`` or ``Periodic[...]``; by default ``State``."""
    bases = (base for cls in type(strategy).__mro__ for base in vars(cls).get("__orig_bases__", ()))
    kinds = (kind for base in bases for kind in get_args(base) if isinstance(kind, type))
    return cast("type[S]", next((kind for kind in kinds if issubclass(kind, State)), State))


def check_kinds(strategy: Strategy) -> None:
    """Raise an ``ArgumentError`` if a strategy declares an unknown field or kind of state."""
    check_fields(_state_class(strategy), strategy.kinds or (), f"{strategy.name}.kinds")
    for name, kind in (strategy.kinds or {}).items():
        if kind not in get_args(Kind):
            raise ArgumentError(
                f"{strategy.name}.kinds[{name!r}] is {kind!r}; expected one of {get_args(Kind)}"
            )


def has_state(strategy: Strategy, r: Replica, s: State) -> bool:
    """Return whether a strategy keeps state or windows; collective unless it declares kinds.

    ``kinds`` lists the fields of the state with their roles. A strategy that declares them is taken
    to have state on all ranks or on none, so the local answer is enough.
    """
    stateful = bool(s or r.windows)
    if strategy.kinds is None:  # it may keep state on some ranks only
        return bool(allreduce_survivors(r.comm, float(stateful), "max"))
    return stateful


def find_flights(s: State) -> dict[str, PendingAllReduce | PendingGather]:
    """Return the exchanges that a state has in flight, by the dotted names of their fields."""
    flights: dict[str, PendingAllReduce | PendingGather] = {}
    for name, value in s.items():
        if isinstance(value, (PendingAllReduce, PendingGather)):
            flights[name] = value
        elif isinstance(value, State):
            flights |= {f"{name}.{inner}": flight for inner, flight in find_flights(value).items()}
    return flights


def finish(s: State) -> None:
    """Wait for the messages that a state has in flight."""
    for flight in find_flights(s).values():
        flight.wait()


def _fields(strategy: Strategy, s: Mapping[str, Any], *kinds: Kind) -> list[str]:
    """Return the names of the fields of ``s`` that the strategy declares as one of ``kinds``."""
    return [name for name, kind in (strategy.kinds or {}).items() if kind in kinds and name in s]


def start_from_mean(strategy: Strategy[S], r: Replica, kept: dict[str, Any] | None = None) -> S:
    """Return a strategy's initial state, with equal anchors on all ranks; collective.

    An anchor is a field that holds the model at the start of a round. It is averaged over the
    ranks: outer steps apply the same change to every rank's anchor, so unequal anchors would never
    meet. The fields in ``kept`` replace their initial values.
    """
    kept = kept or {}
    s = r.start(strategy.init)
    for name in _fields(strategy, s, "anchor"):
        if name not in kept and isinstance(s[name], Buckets):
            _average_if_different(r, s[name])
    return s.replace(**kept)


def _extend(r: Replica, old: Any, new: Any) -> Any:
    """Carry a field of a strategy's state over a change of the set of trained parameters.

    Return ``new``, the field's initial value for the present parameters, with the entries of
    ``old`` for those that were trained before too. That needs a list with one item per parameter,
    or buckets laid out like the model. Any other field is reset to ``new``.
    """
    previous = r.parameters.previous
    if type(old) is type(new) is list and (len(old), len(new)) == (len(previous), len(r.trained)):
        # For each parameter its old item, with the new item as the default.
        return list(map(dict(zip(previous, old, strict=True)).get, r.trained, new, strict=True))
    if not isinstance(old, Buckets) or [*map(len, old.views)] != [p.numel() for p in previous]:
        return new
    new = r.zeros() if new is None else new.copy()  # init may use one array for several fields
    entries = dict(zip(previous, old.views, strict=True))
    for parameter, view in zip(r.trained, new.views, strict=True):
        if parameter in entries:
            view.copy_(entries[parameter])
    return new


def common_start(r: Replica) -> Buckets:
    """Return the mean model, from which compressed changes are measured."""
    return _average_if_different(r, r.snapshot())


def _average_if_different(r: Replica, x: Buckets) -> Buckets:
    if find_differing(r.comm, x.flats):
        x.copy_from(allreduce_survivors(r.comm, x))
    return x


def change(start: Buckets, x: Buckets) -> Buckets:
    """Return start - x, in the memory of x."""
    by_pieces(lambda start, x: torch.sub(start, x, out=x), start, x)
    return x


def nesterov(x: Buckets, d: Buckets, m: Buckets, lr: float, momentum: float) -> None:
    r"""Take an outer step along d, the old model minus the new one; changes all three in place.

    .. math:: m \leftarrow \mu m + d, \qquad x \leftarrow x - \gamma (d + \mu m)

    as ``torch.optim.SGD(lr, momentum, nesterov=True)`` does with d for the gradient.
    """

    def step(x: torch.Tensor, d: torch.Tensor, m: torch.Tensor) -> None:
        m.mul_(momentum).add_(d)
        x.sub_(d.add_(m, alpha=momentum), alpha=lr)

    by_pieces(step, x, d, m)
