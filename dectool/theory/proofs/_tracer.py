"""The communicator and the oracle of a trace: each call returns a new signal, and is recorded."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext
from numbers import Real
from typing import Any, NamedTuple, NoReturn, final

import numpy as np

from dectool.algorithms._states import map_leaves
from dectool.communicator import Communicator
from dectool.compression import Identity
from dectool.theory._arguments import Floats
from dectool.theory.proofs._mixing import EXACT_MEAN, Mixing, enclose
from dectool.theory.proofs._symbols import Counter, LinearForm, Refusal
from dectool.theory.proofs._system import LinearStep
from dectool.topology import Topology

DIM = 2
"""Coordinates of a traced vector: enough to see that the step treats them alike and apart."""

Vector = tuple[LinearForm | float, ...]
"""The ``DIM`` coordinates of a vector."""

_BY_RANK = (
    "rank",
    "send",
    "recv",
    "exchange",
    "pair",
    "broadcast",
    "split",
    "group",
    "node",
    "local",
)


@final
class Recording:
    """The signals and calls of one step."""

    def __init__(self, number: int) -> None:
        self._number = number
        self._count = 0
        self.fields: list[str] = []
        self._calls: list[tuple[Mixing | None, Vector, Vector]] = []

    def new_signal(self) -> Any:
        """Return a vector that is independent of all others."""
        signal = (self._number, self._count)
        self._count += 1
        return np.array([LinearForm({signal: 1.0}, j) for j in range(DIM)], object)

    def record(self, mixing: Mixing | None, given: Any, result: Any) -> None:
        """Record an average, or with ``None`` a point and its gradient."""
        self._calls.append((mixing, tuple(given), tuple(result)))

    def finish(self, state: Iterable[Vector], x: Any) -> LinearStep:
        """Return the step that has led to these vectors of the state, and to this iterate."""
        return LinearStep(
            fields=tuple(self.fields),
            mixings=tuple(mixing for mixing, _, _ in self._calls),
            inputs=self._to_rows([given for _, given, _ in self._calls]),
            outputs=self._to_rows([result for _, _, result in self._calls]),
            next=self._to_rows(list(state)),
            x=self._to_rows([tuple(x)])[0],
            units=np.ones(self._count),
        )

    def _to_rows(self, vectors: list[Vector]) -> Floats:
        rows = np.zeros((DIM, len(vectors), self._count))
        for row, vector in enumerate(vectors):
            if len(vector) != DIM:
                raise _unlike_coordinates()
            for j, form in enumerate(vector):
                if not isinstance(form, LinearForm):
                    if form != 0:
                        raise Refusal("not linear", "the step uses a constant vector")
                    continue
                if form.coordinate != j:
                    raise _unlike_coordinates()
                for (number, signal), value in form.terms.items():
                    if number != self._number:
                        raise Refusal("no proof found", "the step keeps values outside its State")
                    rows[j, row, signal] = value
        if not np.isfinite(rows).all():
            raise Refusal("no proof found", "the step has a coefficient that is not finite")
        if (rows != rows[0]).any():
            raise _unlike_coordinates()
        coefficients: Floats = rows[0]
        return coefficients


def map_vectors(function: Callable[[Vector], Any], leaf: Any) -> Any:
    """Return a copy of an array in which each symbolic vector is replaced; other values stay."""
    if type(leaf) is LinearForm:
        raise _unlike_coordinates()
    if not isinstance(leaf, np.ndarray):
        return leaf
    result = leaf.copy()
    flat = result.reshape(-1)
    places: list[list[int]] = [[] for _ in range(DIM)]
    for place, value in enumerate(flat if leaf.dtype == object else ()):
        if type(value) is LinearForm:
            places[value.coordinate].append(place)
    if len({len(column) for column in places}) > 1:
        raise _unlike_coordinates()
    for vector in zip(*places, strict=True):
        flat[list(vector)] = function(tuple(flat[list(vector)]))
    return result


def _unlike_coordinates() -> Refusal:
    return Refusal("no proof found", "the step treats the coordinates differently")


class _Request(NamedTuple):
    """A non-blocking call. It is a tuple, so that a state can hold it for a later step."""

    result: Any

    def wait(self) -> Any:
        return self.result


class _Payload(NamedTuple):
    """A vector that was compressed by the identity."""

    vector: Any

    def decompress_by(self, compressor: Any, reference: Any) -> Any:
        return self.vector


@final
class TracingCommunicator:
    """Offers the averages that a proof covers, and refuses every other operation.

    Args:
        mixing: The class of the run's mixing matrix.

    Attributes:
        recording: The current step.
        reads_graph: Whether the algorithm has asked for the topology or its size.
    """

    missing = "error"
    gone = ()

    def __init__(self, mixing: Mixing) -> None:
        self._mixing = mixing
        self._others: dict[Topology, Mixing] = {}
        self.recording = Recording(-1)
        self.reads_graph = False

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_") or not hasattr(Communicator, name):
            raise AttributeError(name)
        if name == "rng":
            raise Refusal("random", "the step draws from comm.rng")
        if any(part in name for part in _BY_RANK):
            raise Refusal("depends on the rank", f"the step uses comm.{name}")
        raise Refusal(
            "not linear",
            f"the step uses comm.{name}; a proof covers neighbor_allreduce and allreduce",
        )

    @property
    def topology(self) -> Topology:
        """The run's topology, to which the proof is then restricted."""
        if self._mixing.changes:
            raise Refusal("changes from step to step", "the step reads a topology that changes")
        return self._read_graph("comm.topology")

    @property
    def size(self) -> int:
        """The number of ranks, to which the proof is then restricted."""
        return self._read_graph("comm.size").size

    def _read_graph(self, what: str) -> Topology:
        if self._mixing.graphs is None:
            raise Refusal("no proof found", f"the step uses {what}; pass topology= instead of rho=")
        self.reads_graph = True
        return self._mixing.graphs.at(0)

    def per_rank(self, function: Callable[[int], Any]) -> Any:
        """Return the value of a function that is the same for all ranks."""
        first, *others = map(function, range(self._read_graph("comm.per_rank").size))
        if not all(np.array_equal(first, other) for other in others):
            raise Refusal("depends on the rank", "comm.per_rank gives the ranks different values")
        return first

    def neighbor_allreduce(
        self, x: Any, topology: Topology | None = None, *, compressor: Any = None, **options: Any
    ) -> Any:
        """Return new signals for the averages of the vectors in x."""
        for name, value in options.items():
            if value is not None and name != "missing":
                raise Refusal("depends on the rank", f"the step passes its own {name}")
        _check_lossless(compressor)
        if topology is None or topology is self._read_graph("a topology of its own"):
            return self._average(x, self._mixing)
        if topology not in self._others:
            self._others[topology] = enclose(topology)
        return self._average(x, self._others[topology])

    def allreduce(
        self,
        x: Any,
        op: str = "mean",
        algorithm: str = "auto",
        *,
        compressor: Any = None,
        number: int | None = None,
    ) -> Any:
        """Return new signals for the means or sums of the vectors in x."""
        if op not in ("mean", "sum"):
            raise Refusal("not linear", f"the step reduces with op={op!r}")
        _check_lossless(compressor)
        mean = self._average(x, EXACT_MEAN)
        return mean if op == "mean" else map_leaves(lambda leaf: self.size * leaf, mean)

    def ineighbor_allreduce(self, *args: Any, **options: Any) -> _Request:
        """Like :meth:`neighbor_allreduce`."""
        return _Request(self.neighbor_allreduce(*args, **options))

    def iallreduce(self, *args: Any, **options: Any) -> _Request:
        """Like :meth:`allreduce`."""
        return _Request(self.allreduce(*args, **options))

    def compress(self, x: Any, compressor: Any, *args: Any, **options: Any) -> _Payload:
        """Return x as a payload, if the compressor leaves it unchanged."""
        _check_lossless(compressor)
        return _Payload(x.copy())

    def barrier(self) -> None:
        """Do nothing: time does not enter a proof."""

    def elapse(self, seconds: float) -> None:
        """Do nothing: time does not enter a proof."""

    def computing(self, flops: float | None = None) -> nullcontext[None]:
        """Do nothing: time does not enter a proof."""
        return nullcontext()

    def _average(self, x: Any, mixing: Mixing) -> Any:
        def receive(sent: Vector) -> Any:
            received = self.recording.new_signal()
            self.recording.record(mixing, sent, received)
            return received

        # Constants are the same on all ranks, and a stochastic matrix keeps them.
        given = x.vector if type(x) is _Payload else x
        return map_leaves(lambda leaf: map_vectors(receive, leaf), given)


def _check_lossless(compressor: Any) -> None:
    if compressor is not None and type(compressor) is not Identity:
        obstacle: Any = "random" if compressor.uses_rng else "not linear"
        raise Refusal(obstacle, f"the step compresses with {compressor.name}")


@final
class TracingOracle:
    """The full gradient of a smooth local function, and the operators that it defines.

    Attributes:
        step: The step number.
        has_prox: Whether the algorithm has asked for the proximal step of a regularizer.
    """

    batch_size = None

    def __init__(self, comm: TracingCommunicator, step: Counter) -> None:
        self._comm = comm
        self.step = step
        self.has_prox = False

    def __call__(self, x: Any, batch: Any = None) -> Any:
        if batch is not None:
            self.per_sample()
        gradients = [*self._evaluate(np.reshape(x, (-1, DIM)))]
        return np.reshape(gradients, np.shape(x))

    def _evaluate(self, points: Any) -> Iterator[Any]:
        for point in points:
            gradient = self._comm.recording.new_signal()
            self._comm.recording.record(None, point, gradient)
            yield gradient

    def full(self, x: Any) -> Any:
        """Return the gradient."""
        return self(x)

    def conjugate(self, y: Any, start: Any = None) -> Any:
        """Return the point whose gradient is y."""
        point = self._comm.recording.new_signal()
        self._comm.recording.record(None, point, y)
        return point

    def prox(self, v: Any, weight: Any) -> Any:
        """Return the point x whose gradient is weight (v - x)."""
        if not all(isinstance(value, Real) and float(value) > 0 for value in np.ravel(weight)):
            raise Refusal("not linear", "the weight of grad.prox is no positive number")
        point = self._comm.recording.new_signal()
        self._comm.recording.record(None, point, weight * (v - point))
        return point

    def prox_regularizer(self, v: Any, step: Any) -> Any:
        """Return v, as for every problem without a regularizer."""
        self.has_prox = True
        return v

    def sample(self, size: int | None = None) -> None:
        """Return the batch of all samples."""
        if size is not None:
            self.per_sample()

    def per_sample(self, *args: Any, **options: Any) -> NoReturn:
        """Refuse: the class says nothing about single samples."""
        raise Refusal("random", "the step selects samples")

    @property
    def samples(self) -> NoReturn:
        """Refuse: the class says nothing about samples."""
        raise Refusal("depends on the rank", "the step reads its number of samples")

    def value(self, *args: Any) -> NoReturn:
        """Refuse: function values are not linear."""
        raise Refusal("not linear", "the step uses function values")
