"""Adapter that makes any algorithm of the library a training strategy."""

from __future__ import annotations

import abc
import warnings
from collections.abc import Callable, Iterable
from numbers import Real
from typing import Any, ClassVar, cast

import torch

from dectool._utils._warnings import Advice
from dectool.algorithms import Algorithm, Needs, State
from dectool.algorithms._torch_algorithm import refuse_torch_algorithm
from dectool.algorithms.asynchronous.model_average import EVERYBODY
from dectool.communicator.arrays._buckets import Buckets
from dectool.communicator.arrays._devices import brief_work
from dectool.errors import AdviceWarning, ArgumentTypeError, UnsupportedOperation
from dectool.optim._checkpoint._round_trip import list_aliases, restore_aliases
from dectool.optim._replica import Replica
from dectool.optim._strategy import Kinds, Strategy
from dectool.optim._traits import ASYNCHRONY, GOSSIP, OTHER, Traits
from dectool.optim.strategies._coroutine import AlgorithmCoroutine
from dectool.optim.strategies._replay_state import ReplayState
from dectool.optim.strategies._vectors import (
    _point,
    from_stored,
    to_buckets,
    to_stored,
    use_arrays,
    warn_once,
)

_GETS_THE_UPDATE = "An algorithm gets the optimizer's update as its gradient"
_USE_AS_OPTIMIZER = "to train as dectool.solve does, pass optim.AsOptimizer(algorithm)"


class OfAlgorithm(Strategy[State]):
    r"""A strategy whose recursion is an algorithm of :mod:`dectool.algorithms`.

    Its gradient at x is the step of the wrapped optimizer,
    :math:`x - \mathrm{step}(x, \nabla f_i(x))`: with SGD the gradient times the learning rate. An
    edit of the weights between two steps is part of that difference. The algorithm restarts from
    each rank's model when weights are loaded or the set of trained parameters changes.
    """

    kinds: ClassVar[Kinds] = {}
    _remedy: ClassVar[str] = ""
    _create: Callable[..., Algorithm] | None = None
    """Returns the algorithm, given ``lr=``, if it follows the optimizer's recipe."""

    @property
    def traits(self) -> Traits:
        """Those that follow from what the algorithm declares."""
        algorithm = self.algorithm
        if not algorithm.asynchronous:
            changes = GOSSIP if algorithm.is_gossip else OTHER
            return Traits(changes, shards=algorithm.shards, needs_whole=algorithm.needs_whole)
        # An algorithm that needs all ranks as neighbors ignores the topology. `tile=1` tells the
        # planner that messages do not depend on the shapes of the tensors.
        uses_topology = algorithm.needs is not EVERYBODY
        return Traits(
            ASYNCHRONY,
            uses_topology,
            own_pace=not algorithm.waits,
            tile=1,
            needs_whole="it is asynchronous, so the shards of a worker would each see other "
            "messages; use a synchronous algorithm",
        )

    @property
    @abc.abstractmethod
    def algorithm(self) -> Algorithm:
        """The algorithm."""

    @property
    def needs(self) -> Needs:  # type: ignore[override]
        """The algorithm's conditions on the topology."""
        return self.algorithm.needs

    def check(self, optimizer: torch.optim.Optimizer) -> None:
        """Give advice if an exact method gets steps that are not linear in the gradients."""
        # Adam and its relatives have the option "eps", and Rprop has "etas".
        adaptive = any("eps" in group or "etas" in group for group in optimizer.param_groups)
        if adaptive and self.algorithm.exact:
            warnings.warn(
                f"{self.name} is exact only with SGD: {type(optimizer).__name__} rescales each "
                "rank's step, so on non-IID data the ranks agree on a point that is not the "
                "optimum; use SGD, with or without momentum, or a strategy such as AllReduce or "
                f"DiLoCo{self._remedy}",
                AdviceWarning,
                stacklevel=1,  # one location, so that Python shows it once, not for each rank
            )

    def init(self, r: Replica) -> State:
        """Start the algorithm, and run it until it first asks for a gradient."""
        return self._start(r, ReplayState(r.k, has_own_pace=False))

    def _start(self, r: Replica, past: ReplayState) -> State:
        use_arrays(r, on_host=self.algorithm.on_host)
        return AlgorithmCoroutine(self.algorithm, r, past, self._create).start()

    def step(self, r: Replica, s: State) -> State:
        """Pass the optimizer's step to the algorithm, and run it until it asks again."""
        r.descend()
        with brief_work():
            # The algorithm may change its point in place, so this cannot be computed later.
            progress = s.dialogue.progress
            s.dialogue.answer((lambda: progress) if s.dialogue.asks_once else progress.copy)
        return s

    def iterate(self, r: Replica, s: State) -> Buckets:
        """Return the algorithm's latest iterate, which may differ from the model's position.

        If the model has been changed since, such as by loading a checkpoint, return the model.
        """
        x = _point(r) if s.dialogue.moved else s.dialogue.iterate
        return cast("Buckets", x) if r.array_device is None else to_buckets(r, x)

    def resized(self, r: Replica, s: State) -> State:
        """Restart the algorithm from this rank's model."""
        return self.reanchored(r, s)

    def saved(self, r: Replica, s: State) -> dict[str, Any]:
        """Return the last state, and the gradients passed to the algorithm since."""
        past: ReplayState = s.dialogue.past
        saved = {**past._asdict(), "state": None if past.state is None else dict(past.state)}
        if past.lr is None:
            del saved["lr"]
        if r.in_buckets:  # under PerNode, this is not the replica that the algorithm began with
            use_arrays(r, on_host=self.algorithm.on_host)
        if r.array_device is None:
            return saved
        stored: dict[str, Any] = restore_aliases(to_stored(r, saved), list_aliases(saved))
        return stored

    def restored(self, r: Replica, saved: dict[str, Any]) -> State:
        """Run the algorithm from the stored state to where it waited for a gradient."""
        use_arrays(r, on_host=self.algorithm.on_host)
        saved = restore_aliases(from_stored(r, saved), list_aliases(saved))
        state = saved["state"]
        past = ReplayState(**{**saved, "state": None if state is None else State(**state)})
        return AlgorithmCoroutine(self.algorithm, r, past, self._create).start()


class ByAlgorithm(OfAlgorithm):
    """Trains with any algorithm.

    Args:
        algorithm: The algorithm.

    Raises:
        UnsupportedOperation: The algorithm uses no gradients, needs more than a gradient oracle, or
            evaluates a different number of gradients on each rank.
    """

    _remedy = f". {_GETS_THE_UPDATE}, so their learning rates multiply; {_USE_AS_OPTIMIZER}"

    def __init__(self, algorithm: Algorithm) -> None:
        check_algorithm(algorithm)
        self._algorithm = algorithm

    @property
    def algorithm(self) -> Algorithm:
        """The algorithm."""
        return self._algorithm

    @property
    def name(self) -> str:
        """Name of the algorithm."""
        return self.algorithm.name

    def step(self, r: Replica, s: State) -> State:
        """Take a step, and warn where it differs from that of :func:`dectool.solve`."""
        if not r.comm.rank and "product" not in r.warned:
            warn_once(r, "product", _describe_product(self.algorithm.at(s.dialogue.step), r))
        s = super().step(r, s)
        s.dialogue.check_rates()
        s.dialogue.check_vector()
        return s

    def reanchored(self, r: Replica, s: State) -> State:
        """Restart the algorithm from this rank's model, at the algorithm's current step."""
        return self._restart(r, s.dialogue.position)

    def resharded(self, r: Replica, saved: dict[str, Any]) -> State:
        """Restart the algorithm from this rank's model, at the step that another rank has saved."""
        step = saved.get("step", r.k)
        position = ReplayState(step, has_own_pace=saved.get("has_own_pace"), lr=saved.get("lr"))
        return self._restart(r, position)

    def _restart(self, r: Replica, position: ReplayState) -> State:
        return r.start(lambda r: self._start(r, position.restart(r.k)))

    def __repr__(self) -> str:
        return repr(self.algorithm)


def _describe_product(algorithm: Algorithm, r: Replica) -> str:
    """Return advice if the algorithm and the optimizer both have a learning rate or momentum."""
    groups = r.optimizer.param_groups
    rates = [group.get("lr") for group in groups]
    momenta = [group.get("momentum") or (group.get("betas") or (0,))[0] for group in groups]
    for quantity, names, values, neutral in (
        ("learning rates", ("lr", "learning_rate", "step_size"), rates, 1),
        ("momenta", ("momentum", "beta", "beta1"), momenta, 0),
    ):
        algorithm_value = _find_number([getattr(algorithm, name, None) for name in names], neutral)
        optimizer_value = _find_number(values, neutral)
        if algorithm_value is not None and optimizer_value is not None:
            return Advice(
                f"the {quantity} of {algorithm.name} ({algorithm_value:g}) and of the optimizer "
                f"({optimizer_value:g}) multiply. {_GETS_THE_UPDATE}; {_USE_AS_OPTIMIZER}, or set "
                f"one of the two to {neutral}"
            )
    return ""


def _find_number(values: Iterable[Any], neutral: int) -> float | None:
    """Return the first number that has an effect; to read a tensor could wait for a GPU."""
    return next((float(v) for v in values if isinstance(v, Real) and v != neutral), None)


def as_strategy(strategy: Any) -> Strategy:
    """Return a strategy, or the adapter of an algorithm.

    Raises:
        ArgumentTypeError: It is neither.
        UnsupportedOperation: The algorithm cannot be driven by a loop.
    """
    if isinstance(strategy, Algorithm):
        return ByAlgorithm(strategy)
    if isinstance(strategy, Strategy):
        return strategy
    hint = "pass a strategy, such as optim.AWC(), or an algorithm, such as algorithms.EXTRA(lr=1.0)"
    if isinstance(strategy, type) and issubclass(strategy, (Strategy, Algorithm)):
        hint = f"make an instance: {strategy.__name__}(...)"
    raise ArgumentTypeError(f"strategy is {strategy!r}; {hint}")


def check_algorithm(algorithm: Algorithm) -> None:
    """Raise if a training loop cannot drive the algorithm.

    Raises:
        UnsupportedOperation: Names the algorithm, the reason, and alternatives.
    """
    refuse_torch_algorithm(algorithm, "a training strategy")
    instead = "use a gradient-based algorithm, such as EXTRA or ATCGradientTracking"
    if not algorithm.uses_gradient:
        raise UnsupportedOperation(
            f"{algorithm.name} only averages and uses no gradients, so it cannot train a model; "
            f"{instead}"
        )
    if not algorithm.evenly:
        raise UnsupportedOperation(
            f"{algorithm.name} evaluates a random number of gradients per rank and step, but a "
            f"training loop has the same number of batches on all ranks; {instead}"
        )
    if algorithm.oracle != "gradient":
        raise UnsupportedOperation(
            f"{algorithm.name} needs {algorithm.oracle} of the local function, but a training "
            f"loop provides only its gradient; {instead}"
        )
