"""Random programs, drawn as plain data that run on any backend."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple, Protocol, final

import numpy as np

from dectool import topology
from dectool.testing._compare import assert_same_bits
from dectool.testing._kinds import averageable, values
from dectool.testing._portable import random_topology
from dectool.testing._rank_steps import NEEDS, RANK_STEPS
from dectool.testing._runner import Runner
from dectool.testing._steps import STEPS
from dectool.topology import Schedule, Topology

_ALL = {**STEPS, **RANK_STEPS}


class Draw(Protocol):
    """Source of random choices: a random generator, or Hypothesis."""

    def pick(self, options: Sequence[Any]) -> Any:
        """Return one of the options."""
        ...

    def integer(self, low: int, high: int) -> int:
        """Return an integer from ``low`` to ``high``, both included."""
        ...


@final
class SeededDraw:
    """Random choices from a NumPy generator.

    Args:
        seed: Seed for ``numpy.random.default_rng``.
    """

    def __init__(self, seed: Any) -> None:
        self._rng = np.random.default_rng(seed)

    def pick(self, options: Sequence[Any]) -> Any:
        """Return one of the options."""
        return options[self.integer(0, len(options) - 1)]

    def integer(self, low: int, high: int) -> int:
        """Return an integer from ``low`` to ``high``, both included."""
        return int(self._rng.integers(low, high, endpoint=True))


class Script(NamedTuple):
    """A random program.

    Attributes:
        size: Number of ranks.
        ranks_per_node: Ranks per node.
        graph: Default topology, or a schedule.
        xs: Initial value of each rank.
        steps: Names of the steps, each with the seed of its choices.
    """

    size: int
    ranks_per_node: int
    graph: Topology | Schedule
    xs: Sequence[Any]
    steps: Sequence[tuple[str, int]]


def random_script(draw: Draw, names: Collection[str] = tuple(STEPS), most: int = 8) -> Script:
    """Return a program of up to eight steps.

    Args:
        draw: Source of random choices.
        names: Names of the steps to choose from; default: those that every backend supports.
        most: Largest number of ranks.
    """
    n = draw.integer(1, most)
    seed = draw.integer(0, 2**16)
    divisors = [g for g in range(1, n + 1) if n % g == 0]
    steps = [(draw.pick(sorted(names)), draw.integer(0, 2**16)) for _ in range(draw.integer(1, 8))]
    return Script(n, draw.pick(divisors), _graph(draw, n, seed), _start(draw, n, seed), steps)


def _graph(draw: Draw, n: int, seed: int) -> Topology | Schedule:
    kinds: dict[str, Callable[[], Topology | Schedule]] = {
        "random": lambda: random_topology(n, seed),
        "without loops": lambda: random_topology(n, seed, loops=False),
        "ring": lambda: topology.ring(n),
        "star": lambda: topology.star(n),
        "complete": lambda: topology.complete(n),
        "doubly stochastic": lambda: _doubly_stochastic(n, seed),
        "one peer": lambda: topology.one_peer_exponential(n),
        "matching": lambda: topology.random_matching(topology.complete(n), seed=seed),
    }
    return kinds[draw.pick(sorted(kinds))]()


def _doubly_stochastic(n: int, seed: int) -> Topology:
    """Return a random mixture of permutations; one is a ring, so the graph is connected."""
    rng = np.random.default_rng([seed, n])
    shares = rng.dirichlet(np.ones(3))
    ring = np.roll(np.eye(n), 1, axis=1)
    permutations = [share * np.eye(n)[rng.permutation(n)] for share in shares[1:]]
    mixture: Any = sum(permutations)
    W = shares[0] * ring + mixture
    return topology.from_matrix(W, name=f"mixture of {n}")


def _start(draw: Draw, n: int, seed: int) -> list[Any]:
    kind = draw.pick(averageable())
    shape = draw.pick([(), (1,), (3,), (2, 3), (0,), (17,)])
    xs = values(kind, n, shape, seed, special=draw.integer(0, 1) == 1)
    form = draw.pick(["array", "pair", "dict"])
    if form == "array":
        return xs
    ys = values(draw.pick(averageable()), n, draw.pick([(2,), (1, 2), ()]), seed + 1)
    pairs = zip(xs, ys, strict=True)
    return [(x, [y]) if form == "pair" else {"w": x, "b": (y, x)} for x, y in pairs]


def run_script(comm: Any, script: Script) -> Any:
    """Run a script; return the rank's final value and the results of its steps."""
    x = comm.per_rank(script.xs.__getitem__)
    shown: list[Any] = []
    for number, (name, seed) in enumerate(script.steps):
        if isinstance(script.graph, Schedule):
            comm.topology = script.graph.at(number)
        x, extra = _ALL[name](comm, x, np.random.default_rng([seed, number]))
        shown.append({name: extra, "now": comm.now()})
    return {"x": x, "shown": tuple(shown)}


def check_random_programs(
    runner: Runner,
    reference: Runner,
    examples: int = 50,
    seed: int = 0,
    *,
    first: int = 0,
    most: int = 8,
    seconds: float = float("inf"),
    names: Collection[str] | None = None,
) -> int:
    """Raise unless two backends give the same bits for random programs.

    If both support groups, windows and point-to-point messages, programs use them too: alternating
    communicators, growing arrays and late ranks.

    Args:
        runner: Runner of the backend to check.
        reference: Runner to compare it with, such as :data:`dectool.testing.SIM`.
        examples: Number of programs.
        seed: Seed of the programs.
        first: Number of the first program, to continue or to repeat one.
        most: Largest number of ranks.
        seconds: Time after which no further program is started [s].
        names: Names of the steps in programs; default: all that both backends support.

    Returns:
        The number of programs run.

    Raises:
        AssertionError: The backends disagree; the message contains the program.
        Exception: A program failed; a note contains it.
    """
    lacks = {*runner.unsupported, *reference.unsupported}
    chosen = names or (STEPS if lacks & NEEDS else _ALL)
    until = time.monotonic() + seconds
    for number in range(first, first + examples):
        if number > first and time.monotonic() > until:
            return number - first
        script = random_script(SeededDraw([seed, number]), chosen, most)
        what = f"program {number} of {script.size} ranks, {script.steps}"
        try:
            values = [_values(each, script, seed) for each in (runner, reference)]
        except Exception as error:
            error.add_note(what)
            raise
        for rank in range(script.size):
            assert_same_bits(values[0][rank], values[1][rank], f"{what}, rank {rank}")
    return examples


def _values(runner: Runner, script: Script, seed: int) -> list[Any]:
    with np.errstate(all="ignore"):
        values = runner(
            lambda comm: run_script(comm, script),
            script.size,
            topology=script.graph,
            ranks_per_node=script.ranks_per_node,
            seed=seed,
        )
        pending = list(values)
    for value in pending:
        for step in value["shown"]:
            del step["now"]
    return pending
