"""Base class of algorithms, their state, and their interface to a problem.

Hyperparameters that depend on spectra and curvatures are chosen outside the algorithm, by
``for_problem``, because a rank sees only its own function. A history stores the values that were
used.
"""

from __future__ import annotations

import abc
import dataclasses
import dis
import inspect
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache
from numbers import Real
from typing import Any, ClassVar, Literal, Protocol, Self

import numpy as np

from dectool import _pilot_hook
from dectool._io._containers import KINDS, Kind, list_classes, name_class
from dectool._user_code._annotations import read_annotations, read_signature
from dectool._utils._checks import check_real
from dectool._utils._origin import is_builtin
from dectool._utils._text import nearest
from dectool.algorithms._field_order import check_field_order, explain_required_fields
from dectool.algorithms._needs import Needs
from dectool.communicator import Communicator
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.topology import Schedule, Topology
from dectool.topology.io._argument import convert_topology

_SCHEDULED_ZERO = float("0")
"""A schedule's step size of 0, which ``__post_init__`` tells from a constant 0 by identity.

It is a plain float, since NumPy would promote float32 with a subclass.
"""


class Gradient(Protocol):
    """The ``grad`` argument of an algorithm; :class:`dectool.problems.Oracle` documents it."""

    batch_size: int | None

    @property
    def step(self) -> int:
        """Number of the current step."""

    @property
    def samples(self) -> Any:
        """Number of samples of this rank."""

    def __call__(self, x: Any, batch: Any = None, /) -> Any:
        """Return the stochastic gradient of f_i at x, in the shape of x."""

    def sample(self, size: int | None = None, *, client: Any = None) -> Any:
        """Draw a minibatch that can be evaluated at several points."""

    def layers(self, x: Any) -> dict[str, Any]:
        """Return the parts of x by the names of the model's parameters, in their shapes."""

    def full(self, x: Any) -> Any:
        """Return the exact gradient of f_i at x."""

    def per_sample(self, x: Any, batch: Any = None, *, pad: bool = False) -> Any:
        """Return the gradient of each sample at x, shape (samples, d)."""

    def value(self, x: Any, batch: Any = None) -> Any:
        """Return f_i(x)."""

    def hessian(self, x: Any) -> Any:
        """Return the Hessian of f_i at x, shape (d, d)."""

    def hvp(self, x: Any, v: Any, batch: Any = None) -> Any:
        """Return the Hessian of f_i at x times v, on a minibatch or on the whole shard."""

    def of(self, problem: Any, batch_size: int | None = None) -> Gradient:
        """Return the oracle of a second problem."""

    def prox(self, v: Any, weight: Any) -> Any:
        r"""Return :math:`\arg\min_x f_i(x) + \frac c2 \|x - v\|^2`, where c is ``weight``."""

    def prox_regularizer(self, v: Any, step: Any) -> Any:
        r"""Return :math:`\mathrm{prox}_{s r}(v)` of the regularizer r, or v if there is none."""

    def conjugate(self, y: Any, start: Any = None) -> Any:
        r"""Return :math:`\nabla f_i^*(y)`, the x with gradient y; ``start`` is a warm start."""


class Curved(Protocol):
    """Smoothness and strong convexity constants of a problem, used to choose hyperparameters."""

    @property
    def L(self) -> float:
        """Smoothness constant of the mean f of the local functions."""

    @property
    def mu(self) -> float:
        """Strong convexity constant of f."""

    @property
    def L_max(self) -> float:
        """Largest smoothness constant of a local function."""

    @property
    def mu_min(self) -> float:
        """Smallest strong convexity constant of a local function."""


StepSize = float | Callable[[int], float]
"""A step size: a number, or a function of the step number k = 0, 1, ..."""


class State(Mapping[str, Any]):
    """Immutable state of an algorithm: named values, including the iterate ``x``.

    Checkpoints store the types that :doc:`/reference/file_formats` lists, and raise an error for
    other objects. A view of another field is stored as a copy, so the two are independent after a
    resume. A state may also hold a :class:`dectool.Window`, or a group such as that of
    ``comm.split``. The history then has a text in its place, and the run cannot be resumed.

    Example:
        >>> s = State(x=1.0, y=2.0)
        >>> s.x, dict(s.replace(x=3.0))
        (1.0, {'x': 3.0, 'y': 2.0})
    """

    __slots__ = ("_values",)

    _values: dict[str, Any]

    def __init__(self, **values: Any) -> None:
        object.__setattr__(self, "_values", values)

    def __getattr__(self, name: str) -> Any:
        try:
            return self._values[name]
        except KeyError:
            raise AttributeError(
                f"the state has no {name!r}; it has {', '.join(self._values)}"
            ) from None

    def __setattr__(self, name: str, value: Any) -> None:
        raise AttributeError(
            f"a state is immutable; create a new one with state.replace({name}=...)"
        )

    def __getitem__(self, name: str) -> Any:
        return self._values[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def __reduce__(self) -> tuple[Any, ...]:
        return _state, (self._values, type(self))

    def __repr__(self) -> str:
        return f"State({', '.join(f'{k}={v!r}' for k, v in self._values.items())})"

    def replace(self, **values: Any) -> Self:
        """Return a state with some values replaced.

        Raises:
            ArgumentError: A name is new, and a subclass with annotated fields does not have it.
        """
        merged = self._values | values
        if len(merged) > len(self._values):
            check_fields(type(self), values.keys() - self._values.keys(), "replace")
        return _state(merged, type(self))


def _state[S: State](values: dict[str, Any], kind: type[S] = State) -> S:  # type: ignore[assignment]
    state = object.__new__(kind)
    object.__setattr__(state, "_values", values)
    return state


def _build_state(about: Any, values: dict[str, Any], like: object) -> State:
    classes = (cls for cls in list_classes(about[0], about[1], like) if issubclass(cls, State))
    kind: type[State] = next(classes, State)
    return _state(values, kind)


KINDS["State"] = Kind(
    lambda value: isinstance(value, State),
    lambda state: (name_class(state), dict(state)),
    _build_state,
)


def check_fields(kind: type[State], names: Iterable[str], where: str) -> None:
    """Raise an ``ArgumentError`` if a subclass of ``State`` annotates fields, but not these."""
    fields = {name for base in kind.__mro__ for name in read_annotations(base)} - {"_values"}
    for name in names:
        if fields and name not in fields:
            hint = nearest(name, fields)
            raise ArgumentError(f"{where}: {kind.__name__} has no field {name!r}; {hint}")


@dataclasses.dataclass(frozen=True)
class Algorithm(abc.ABC):
    """A decentralized algorithm, written once against a :class:`dectool.Communicator`.

    A subclass is a frozen dataclass of hyperparameters. ``init`` creates the initial state from a
    starting point, and ``step`` computes the next state. Write both for one rank: x has shape (d,),
    and ``grad`` is a :class:`dectool.problems.Oracle`. The state may hold arrays, numbers, lists
    and dicts, which ``step`` may change in place. See :doc:`/custom_algorithms`.

    Attributes:
        needs: Conditions on the topology; ``solve`` raises if they are violated.
        exact: Whether the iterates converge to the exact optimum with a constant step size.
        uses_gradient: Whether ``grad`` is called at all.
        oracle: Function that ``step`` calls: "gradient", "samples" (also ``grad.sample``,
            ``grad.full`` or ``grad.per_sample``, which a training loop cannot supply), "prox"
            (``grad.prox``) or "conjugate" (``grad.conjugate``). The last two need the whole local
            function, not samples of it; it must be convex for "prox" and strongly convex for
            "conjugate", otherwise ``solve`` raises.
        composite: Whether it minimizes f + r, where r is a regularizer shared by all ranks and
            accessed through ``grad.prox_regularizer``.
        asynchronous: Whether ranks step at their own pace, which "stacked" does not support.
        waits: Whether a step may wait for a step of another rank. Then all ranks must take the same
            number of steps, also in a run with a ``duration``.
        measured_rank: The rank whose model the built-in metrics judge, such as a server's, in place
            of the mean. They refer to the whole problem even if ranks crash, and are NaN while it
            is down. "consensus_error" and "alive" still cover all ranks.
        evenly: Whether a step evaluates the same number of gradients on every rank, as required by
            a training loop with the same number of batches per rank.
        resumable: Whether a run can resume from the state; false if values are pending in windows.
            Of the asynchronous built-in algorithms, only ``RandomizedGossip``, ``BroadcastGossip``,
            ``BlockingSwarmSGD`` and ``AsynchronousADMM`` can.
        may_rest: Whether a constant step size of 0 is allowed, which performs only the averaging. A
            schedule may always return 0, but a method that divides by the step size then raises.
        decays: Where :class:`dectool.optim.AsOptimizer` applies a decoupled weight decay, such as
            that of ``AdamW``: "gradient" adds λx to each gradient, and "x" subtracts lr λx from the
            state's ``x`` after each step. With ``None``, a short trial on one rank decides. A
            subclass with its own ``step`` does not inherit the value.
        vectorized: Whether "stacked" may pass plain arrays with one row per rank, such as x of
            shape (n, d), without any check. The code must then use only elementwise operations and
            operations along the last axis, as all built-in algorithms do. Only ``comm.rng`` then
            draws the same random numbers on every backend, and a ``channel`` requires code that
            also works on one rank.
        on_host: Whether it computes on the CPU when it trains a model on GPUs. Set it if the ranks
            start their non-blocking operations in different orders, which NCCL cannot match.
        is_gossip: Whether every step communicates by the same uncompressed neighbor averages.
            Plans and studies of training then group it with the gossip strategies.
        shards, needs_whole: Whether it can train a model that FSDP shards, or why not; see
            :class:`dectool.optim.Traits`.

    Note:
        After a crash, with a ``missing`` policy, the built-in algorithms behave as follows:

        - ``DGD``, ``ATC`` and ``CTA`` converge as if the crashed ranks had never existed.
        - ``SGP``, ``SubgradientPush``, ``OSGP`` and ``AsynchronousGradientPush`` send no share to
          ranks that are known to be unavailable, and solve the survivors' problem.
        - So do ``ADPSGD``, ``SwarmSGD``, ``BoundedStaleness`` and ``AsynchronousADMM``, and
          ``NewestModelAverage`` if it has a ``horizon``.
        - ``EXTRA``, exact diffusion and gradient tracking, including ``PushDIGing`` and ``AB``,
          retain the crashed ranks' gradients, so their limit is biased.
        - In ``AsynchronousRelaySGD``, a crash partitions the tree, and the sums that were relayed
          through the crashed rank are retained.
        - Methods with a compressed neighbor average, such as ``CHOCO`` and ``LEAD``, raise.

        If a built-in algorithm cannot continue under a fault, the error names both.
    """

    needs: ClassVar[Needs] = Needs()
    exact: ClassVar[bool] = True
    uses_gradient: ClassVar[bool] = True
    oracle: ClassVar[Literal["gradient", "samples", "prox", "conjugate"]] = "gradient"
    composite: ClassVar[bool] = False
    asynchronous: ClassVar[bool] = False
    waits: ClassVar[bool] = True
    evenly: ClassVar[bool] = True
    resumable: ClassVar[bool] = True
    may_rest: ClassVar[bool] = False
    decays: ClassVar[Literal["gradient", "x"] | None] = None
    vectorized: ClassVar[bool] = False
    on_host: ClassVar[bool] = False
    is_gossip: ClassVar[bool] = False
    shards: ClassVar[Literal["elements", "blocks"] | None] = None
    needs_whole: ClassVar[str] = ""
    measured_rank: ClassVar[int | None] = None
    _draws_by_step: ClassVar[bool] = False
    """Whether the state's ``k`` selects random peers, so that a restart must not reset it."""

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        explain_required_fields(cls)
        # A value describes one `step`. Built-in steps continue from x unless they say otherwise.
        owner = next(base for base in cls.__mro__ if "decays" in vars(base))
        default: Literal["x"] | None = "x" if is_builtin(cls) else None
        if getattr(owner, "step", cls.step) is not cls.step and cls.decays != default:
            cls.decays = default

    def __post_init__(self) -> None:
        """Check the step size, and convert NumPy scalars to Python scalars."""
        check_field_order(type(self))
        for field in dataclasses.fields(self):
            value = getattr(self, field.name)
            # A NumPy float64 would promote single precision, and JSON cannot store it.
            if isinstance(value, np.generic):
                object.__setattr__(self, field.name, value.item())
        rate: Any = getattr(self, "lr", None)
        if type(rate) in (list, tuple, dict) or (type(rate) is np.ndarray and rate.ndim):
            raise ArgumentTypeError(
                f"{self.name}: lr={rate!r:.60} must be a number or a function of the step. For a "
                "step size per rank, write an Algorithm with a field of another name, such as "
                "rates, and use self.rates[comm.rank] in its step"
            )
        at_rest = rate is _SCHEDULED_ZERO or (self.may_rest and rate is not False and rate == 0)
        if hasattr(self, "lr") and not callable(rate) and not at_rest:
            check_real(
                f"{self.name}: lr", rate, above=0, expected="a number or a function of the step"
            )

    @classmethod
    def suggested(cls, problem: Curved, topology: Topology | Schedule) -> dict[str, Any]:
        """Return hyperparameters that suit a problem and a topology.

        The default suggestion is a step size of 1/(2 L_max), if the algorithm has a step size.
        Subclasses override it according to the method's theory.

        Args:
            problem: Provides the curvature constants.
            topology: Provides the spectrum and the degrees.

        Raises:
            ArgumentError: The method's theory gives no hyperparameters for this problem.
        """
        has_lr = any(field.name == "lr" for field in dataclasses.fields(cls))
        return {"lr": 0.5 / problem.L_max} if has_lr else {}

    @classmethod
    def for_problem(cls, problem: Curved, topology: Topology | Schedule, **parameters: Any) -> Self:
        """Create the algorithm with the hyperparameters from :meth:`suggested`, and check them.

        A short pilot run on the problem and the topology tries the suggested values. If it
        converges, they are kept. Otherwise ``lr`` is halved until it does. If that does not help,
        the suggested values are returned with a ``RuntimeWarning``.

        The pilot uses the defaults of :func:`dectool.solve`, so it knows nothing of your
        ``batch_size``, ``x0`` or delays. It is deterministic and silent, and restores the
        generators, variables and containers that your code changes. There is no pilot if you pass
        ``lr``, or if your code holds an iterator or an open file. Nor is there one above 64 ranks
        for asynchronous algorithms, and above 24 for built-in compressed ones that do not use W.

        Args:
            problem: The problem, or only its curvature constants, which allow no pilot.
            topology: Provides the spectrum and the degrees.
            **parameters: Hyperparameters that override the suggested ones.

        Raises:
            ArgumentError: Nothing is suggested for this problem, or a hyperparameter is out of
                range.

        Example:
            >>> from dectool import algorithms, problems, topology
            >>> q = problems.Averaging([[1.0], [3.0]])
            >>> algorithms.SSDA.for_problem(q, topology.ring(2), momentum=0.5)
            SSDA(lr=1.0, momentum=0.5)
        """
        if topology is not None:
            topology = convert_topology(topology)
        suggested = cls.suggested(problem, topology)
        algorithm: Self = _pilot_hook.build_converging(
            cls, suggested, parameters, problem, topology
        )
        return algorithm

    @property
    def name(self) -> str:
        """Name for tables and messages."""
        return type(self).__name__

    @property
    def period(self) -> int:
        """Period of the update rule in steps; 1 except for methods such as local SGD."""
        return 1

    @abc.abstractmethod
    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Return the initial state for the starting point ``x``."""

    @abc.abstractmethod
    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Take one step from state ``s`` and return the new state."""

    def at(self, k: int) -> Self:
        """Return the algorithm with the hyperparameters of step ``k``.

        Scheduled hyperparameters are evaluated at ``k``, and an algorithm with a ``period`` gets
        its position within the period. In a custom loop, call ``algorithm.at(k).step(...)``.

        A function is a schedule if its field is ``lr``, or is annotated as a number or as
        ``Callable[[int], ...]``. If the annotation does not tell, as with ``Any``, it is one if its
        parameter is named like a step: ``k``, ``t``, ``step``. Other functions, and those that
        the class calls itself, are left as they are.

        Example:
            >>> from dectool import algorithms
            >>> algorithms.DGD(lr=lambda k: 1.0 / (k + 1)).at(3).lr
            0.25
        """
        return self._evaluate_schedules(self._schedules(), k)

    def _evaluate_schedules(self, names: Iterable[str], k: int) -> Self:
        scheduled = {name: getattr(self, name)(k) for name in names}
        rate: Any = scheduled.get("lr")
        if rate is not False and isinstance(rate, Real) and rate == 0:
            scheduled["lr"] = _SCHEDULED_ZERO
        return dataclasses.replace(self, **scheduled) if scheduled else self

    def _check_divisor(self, lr: Any) -> Any:
        """Return the step size to divide by; raise an ``ArgumentError`` if it is 0."""
        if lr == 0:
            raise ArgumentError(
                f"{self.name}: the schedule of lr has returned 0, but the method divides by it; "
                "keep it above 0, as in lr=lambda k: 0.1 * min((k + 1) / warmup, 1)"
            )
        return lr

    def _schedules(self) -> list[str]:
        """Return the names of the hyperparameters that are functions of the step number."""
        return [
            field.name
            for field in dataclasses.fields(self)
            if callable(value := getattr(self, field.name))
            and field.name not in _find_called(type(self))
            and (field.name == "lr" or is_builtin(type(self)) or _is_schedule(field.type, value))
        ]

    def _restored(
        self, state: Mapping[str, Any], step: int, parameters: Mapping[str, Any]
    ) -> Mapping[str, Any]:
        """Return the state of a stored history, filling in fields that older releases omitted.

        Args:
            state: The stored values.
            step: Number of completed steps.
            parameters: The hyperparameters of the run, as :meth:`parameters` returns them.
        """
        return state

    def parameters(self) -> dict[str, Any]:
        """Return the hyperparameters by name, with callables replaced by their ``repr``."""
        values = {field.name: getattr(self, field.name) for field in dataclasses.fields(self)}
        return {name: repr(v) if callable(v) else v for name, v in values.items()}


@lru_cache(256)
def _find_called(kind: type) -> frozenset[str]:
    """Return the names that the methods of a user's class call as attributes, as in self.f(x)."""
    methods = (one for base in kind.__mro__ if not is_builtin(base) for one in vars(base).values())
    codes = [one.__code__ for one in methods if inspect.isfunction(one)]
    return frozenset(
        one.argval
        for code in codes
        for one in dis.get_instructions(code)
        if one.opname == "LOAD_ATTR" and (one.arg or 0) & 1  # the lowest bit marks a call
    )


def _is_schedule(annotation: Any, function: Callable[..., Any]) -> bool:
    declared = _declares_schedule(str(annotation))
    if declared is not None:
        return declared
    try:
        signature = read_signature(function)
        (name,) = signature.bind(0).arguments
    except TypeError, ValueError:
        return False
    counts = re.fullmatch(r"[ijkt_]|step\w*|it(er\w*)?|epoch|round", name)
    return bool(counts) or signature.parameters[name].annotation in (int, "int")


@lru_cache(256)
def _declares_schedule(annotation: str) -> bool | None:
    """Return whether an annotation is that of a schedule, or ``None`` if it does not tell."""
    others = re.sub(r"Callable\[.*\]", "", annotation)
    if re.search(r"\b(bool|int|float|StepSize|Compress(or|ion)|Topology)\b", others):
        return True
    return "Callable[[int]," in annotation if "Callable[[" in annotation else None
