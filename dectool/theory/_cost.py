"""Steps, time, bytes and messages that an algorithm needs to reach a target accuracy.

The step count is independent of the network, and the time per step of the accuracy. So the steps
are predicted, and a few rounds are timed in the simulator, including any overlap in the algorithm's
code. A large model (say 100 MB) is timed with small arrays on ``network.scaled``, which multiplies
each message size, after fixing the all-reduce algorithm that "auto" would choose at full size.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any, Literal, final

import numpy as np

from dectool._solve._solve import solve
from dectool._user_code._caches import holds_caches
from dectool._utils._checks import check_count, check_float
from dectool.algorithms import Algorithm
from dectool.communicator.operations._rounds import choose_allreduce
from dectool.errors import ArgumentError, UnsupportedOperation
from dectool.history import History
from dectool.problems import Averaging, Problem, Quadratic
from dectool.theory._arguments import check_algorithm, check_problem, replace_fields
from dectool.theory._linearize import noise_of
from dectool.theory._predict import Prediction, predict
from dectool.theory._round_time import ITEM, check_network, rounds_to_time
from dectool.topology import Schedule, Topology, as_schedule

_BLOCKS = (0, *(1 << k for k in range(6, 15)))
"""Bounds of the blocks of steps that are predicted at a time."""
_LEAST = 64
_SHARE = 16
_Record = dict[str, float]
Source = Literal["predicted", "measured", "extrapolated"]


@final
@dataclass(frozen=True, eq=False)
class Cost:
    """The cost of reaching an accuracy; costs are ordered by seconds, then by bytes.

    Attributes:
        algorithm: The algorithm, with its hyperparameters.
        topology: Name of the topology.
        eps: Target accuracy, relative to the initial distance.
        steps: Steps per rank to reach the accuracy; infinite if it is never reached.
        seconds: Simulated seconds until the last rank has completed these steps.
        bytes: Payload bytes sent per rank, on average.
        messages: Messages sent per rank, on average.
        source: Origin of ``steps``: "predicted" (every iterate is known), "measured" (a run), or
            "extrapolated" (a run, continued at the predicted rate).
        reason: Why the accuracy is never reached, else empty.
    """

    algorithm: Algorithm
    topology: str
    eps: float
    steps: float
    seconds: float
    bytes: float
    messages: float
    source: Source
    reason: str = ""

    @property
    def seconds_per_step(self) -> float:
        """Mean seconds per step; NaN if there are no steps or the accuracy is never reached."""
        return self.seconds / self.steps if 0 < self.steps < math.inf else math.nan

    def __lt__(self, other: Cost) -> bool:
        """Whether this cost has fewer seconds or, at equal seconds, fewer bytes."""
        return (self.seconds, self.bytes) < (other.seconds, other.bytes)

    def __repr__(self) -> str:
        head = f"<Cost of {self.algorithm.name} on {self.topology} to {self.eps:g}"
        if self.reason:
            return f"{head}: never, {self.reason}>"
        return (
            f"{head}: {self.steps:.0f} steps ({self.source}), {self.seconds:.6g} s, "
            f"{self.bytes:.6g} bytes and {self.messages:.6g} messages per rank>"
        )


@holds_caches
def cost_to_accuracy(
    algorithm: Algorithm,
    topology: Topology | Schedule,
    network: Any,
    problem: Problem | None = None,
    *,
    eps: float = 1e-6,
    compute: Any = None,
    nbytes: int | None = None,
    x0: Any = None,
    most: int = 20_000,
    seed: int = 0,
) -> Cost:
    r"""Return the cost of reaching a relative distance eps from the optimum.

    .. math:: \|X^k - 1 x^{*\top}\|_F \le \varepsilon \|X^0 - 1 x^{*\top}\|_F

    The step count comes from :func:`dectool.theory.predict` if it predicts every iterate, and from
    a run otherwise. Time, bytes and messages are measured by simulating the first steps on the
    network, including any overlap, and extrapolated at the pace reached by then.

    Args:
        algorithm: The algorithm, with its hyperparameters.
        topology: A topology, or a schedule.
        network: A network model of :mod:`dectool.sim`.
        problem: n local functions. For averaging algorithms, the default is ``Averaging`` of the
            identity matrix, which covers all starting points at once.
        eps: Target accuracy relative to the initial distance, in (0, 1).
        compute: A compute model of :mod:`dectool.sim` for the time per gradient; default: zero.
        nbytes: Size of x in bytes, if the problem is a proxy for a larger model. All messages scale
            proportionally, including compressed ones if there are more variables than ranks.
        x0: Starting points, as for :func:`dectool.solve`.
        most: Maximum number of steps, if a run is needed. If the run ends before reaching the
            accuracy, the remaining steps are extrapolated at the predicted rate, unless a step
            that is not affine is still far from its limit.
        seed: Random seed of the run.

    Raises:
        ArgumentError: ``problem`` is missing, a number is out of range, or as for
            :func:`dectool.solve`.
        ArgumentTypeError: ``algorithm``, ``problem`` or ``network`` has the wrong type.
        TopologyError: The topology does not meet the algorithm's requirements.

    Example:
        >>> from dectool import algorithms, sim, topology
        >>> net = sim.AlphaBeta(latency=1e-5, bandwidth=1.25e9)
        >>> graphs = topology.ring(8), topology.one_peer_exponential(8), topology.complete(8)
        >>> for cost in sorted(cost_to_accuracy(algorithms.Gossip(), graph, net, nbytes=10**8)
        ...                    for graph in graphs):
        ...     print(cost)
        <Cost of Gossip on one-peer exponential graph of 8 to 1e-06: 3 steps (predicted), ...
        <Cost of Gossip on complete graph of 8 to 1e-06: 1 steps (predicted), 0.56001 s, ...
        <Cost of Gossip on ring of 8 to 1e-06: 61 steps (predicted), 9.76061 s, ...
    """
    check_algorithm(algorithm)
    if problem is not None:
        check_problem(problem)
    check_network(network)
    eps = check_float("eps", eps, above=0, below=1)
    most = check_count("most", most, 1)
    graph = as_schedule(topology)
    task = _resolve_problem(algorithm, problem, graph)
    if nbytes is not None:
        nbytes = check_count("nbytes", nbytes, 1)
        algorithm = _resolve_allreduce(algorithm, nbytes, graph.size)
    runs = _Runs(algorithm, graph, network, compute, seed, nbytes)
    try:
        # With gradient noise, only the mean of the iterates is predicted.
        prediction = predict(algorithm, task, graph, x0) if noise_of(task) is None else None
    except ArgumentError:
        # Random and asynchronous algorithms, and most compressed ones, have no prediction.
        prediction = None
    never = partial(Cost, algorithm, graph.name, eps, *(math.inf,) * 4)
    rounds = rounds_to_time(graph, least=_LEAST, period=algorithm.period)
    if prediction is not None:
        if reason := _explain_failure(prediction, eps):
            return never("predicted", reason)
        if prediction.exact:
            steps = _count_steps(prediction, eps)
            history = runs.simulate_proxy(task, min(steps, 2 * rounds))
            return Cost(
                algorithm, graph.name, eps, steps, *runs.tally(steps, history, rounds), "predicted"
            )
    history = runs.simulate(task, most, x0, _make_stop(eps))
    source: Source
    if history.status == "stopped":
        steps, source = history.step, "measured"
    elif history.status == "diverged" or prediction is None or not _is_linear(prediction, most):
        what = "it diverges" if history.status == "diverged" else f"not within {most} steps"
        return never("measured", what)
    else:
        left = float(history.last["distance"]) / float(history["distance"][0])
        steps = most + math.ceil(math.log(eps / left) / math.log(prediction.rate))
        rounds, source = max(1, min(rounds, most // 2)), "extrapolated"
    return Cost(algorithm, graph.name, eps, steps, *runs.tally(steps, history, rounds), source)


@dataclass(frozen=True)
class _Runs:
    """Simulated runs that measure time, bytes and messages."""

    algorithm: Algorithm
    graph: Schedule
    network: Any
    compute: Any
    seed: int
    nbytes: int | None

    def simulate(
        self, problem: Problem, steps: int, x0: Any, stop: Callable[[_Record], bool] | None = None
    ) -> History:
        """Run the algorithm on "stacked", or on "sim" if "stacked" cannot time it."""
        run = partial(
            solve,
            self.algorithm,
            problem,
            topology=self.graph,
            steps=steps,
            network=self.network.scaled(self._scale(problem.dim)),
            compute=self.compute,
            seed=self.seed,
            x0=x0,
            stop=stop,
            optimum=None if stop is None or problem._is_costly else True,
            progress=False,
        )
        if not self.algorithm.asynchronous:
            with suppress(UnsupportedOperation):
                return run(backend="stacked")
        return run(backend="sim")

    def simulate_proxy(self, problem: Problem, steps: int) -> History:
        """Run a trivial problem with the same timing.

        A proxy for a large model gets enough variables for collectives to give each rank a segment,
        because segments of only a few elements do not scale proportionally.
        """
        n = self.graph.size
        width = problem.dim if self.nbytes is None else _SHARE * n
        flat = Quadratic(h=np.ones((n, width)), b=np.zeros((n, width)))
        return self.simulate(flat, steps, None)

    def tally(self, steps: int, history: History, rounds: int) -> tuple[float, float, float]:
        """Return seconds, and bytes and messages per rank, after a number of steps.

        Steps beyond the history repeat its last ``rounds`` steps.
        """
        end = len(history) - 1
        before = end if steps <= end else end - rounds
        again, rest = divmod(steps - before, rounds)
        columns = (history[name].astype(np.float64) for name in ("time", "bytes", "messages"))
        seconds, sent, messages = (
            float(column[before + rest] + again * (column[end] - column[before]))
            for column in columns
        )
        size = self.graph.size
        factor = self._scale(math.prod(history.x0.shape[1:]))
        return seconds, sent * factor / size, messages / size

    def _scale(self, dim: int) -> float:
        """Return the factor that scales a message of ``dim`` variables to ``nbytes``."""
        return 1.0 if self.nbytes is None else self.nbytes / (ITEM * dim)


def _resolve_problem(algorithm: Algorithm, problem: Problem | None, graph: Schedule) -> Problem:
    if problem is not None:
        return problem
    if algorithm.uses_gradient:
        raise ArgumentError(
            f"problem is missing, and the rate of {algorithm.name} depends on it; pass one, such "
            f"as problems.Quadratic.random(n={graph.size}, d=4)"
        )
    return Averaging(np.eye(graph.size))


def _resolve_allreduce(algorithm: Algorithm, nbytes: int, size: int) -> Algorithm:
    """Return the algorithm with the all-reduce that "auto" would choose for ``nbytes``."""
    if getattr(algorithm, "algorithm", None) != "auto":
        return algorithm
    return replace_fields(algorithm, algorithm=choose_allreduce(nbytes, size))


def _explain_failure(prediction: Prediction, eps: float) -> str:
    """Return why the accuracy is never reached, or an empty string."""
    start = _distances(prediction, prediction.x0[None])[0]
    if start == 0.0:
        return ""
    if not prediction.limit.attracts:
        return f"it does not converge: its rate is {prediction.iteration._describe_rate(6)}"
    if prediction.bias > eps * start:
        return f"it ends at {prediction.bias / start:.3g} of the start"
    return ""


def _is_linear(prediction: Prediction, step: int) -> bool:
    """Return whether a run goes on at the predicted rate from this step; a clipped one may not."""
    rest = prediction._found.rest
    return rest is None or (rest.linear_from <= step and prediction.rate > 0.0)


def _distances(prediction: Prediction, X: Any) -> Any:
    away = X - prediction.problem.optimum.reshape(-1)
    return np.linalg.norm(away, axis=(1, 2))


def _count_steps(prediction: Prediction, eps: float) -> int:
    """Return the first predicted step within eps, extrapolating by the rate after _BLOCKS."""
    target = eps * float(_distances(prediction, prediction.x0[None])[0])
    for start, stop in pairwise(_BLOCKS):
        apart = _distances(prediction, prediction.iterates(range(start, stop)))
        hits = np.flatnonzero(apart <= target)
        if len(hits):
            return start + int(hits[0])
    return stop - 1 + math.ceil(math.log(target / apart[-1]) / math.log(prediction.rate))


def _make_stop(eps: float) -> Callable[[_Record], bool]:
    """Return a stopping criterion: the distance is at most eps times the initial distance."""
    first: list[float] = []

    def stop(record: _Record) -> bool:
        first.append(record["distance"])
        return record["distance"] <= eps * first[0]

    return stop
