"""All states of a run (a history keeps only the last one), and the product of gossip's steps."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count, islice
from typing import Any

import numpy as np

from dectool._runtime._run import run
from dectool._solve._solve import solve
from dectool._utils._types import Floats
from dectool.algorithms import Algorithm, Gossip, State
from dectool.communicator import Communicator
from dectool.problems import Averaging, Problem
from dectool.problems._oracle import Oracle
from dectool.topology import Schedule, Topology


def take_steps(algorithm: Algorithm, comm: Communicator, x0: Floats, grad: Any) -> Iterator[State]:
    """Yield the states after 0, 1, 2, ... steps; ``grad`` is an oracle or a plain function."""
    state = algorithm.at(0).init(comm, x0, grad)
    for k in count():
        yield state
        state = algorithm.at(k).step(comm, state, grad)


def states(
    algorithm: Algorithm, problem: Problem, graph: Topology, steps: int, x0: Any = None
) -> list[State]:
    """Return the states of all ranks after 0 to ``steps`` steps.

    Args:
        algorithm: A synchronous algorithm.
        problem: The n local functions.
        graph: The topology.
        steps: Number of steps.
        x0: Starting points, shape (n, d); default: the problem's own.
    """
    start = problem.initial(problem.ranks) if x0 is None else x0
    flat = np.asarray(start, np.float64).reshape(problem.size, problem.dim)
    found: list[State] = []

    def program(comm: Communicator) -> None:
        found.extend(islice(take_steps(algorithm, comm, flat, Oracle(comm, problem)), steps + 1))

    run(program, problem.size, backend="stacked", topology=graph)
    return found


def iterates(
    algorithm: Algorithm, problem: Problem, graph: Topology, steps: int, x0: Any = None
) -> Floats:
    """Return x of each of the :func:`states`, shape (steps + 1, n, d)."""
    return np.array([s["x"] for s in states(algorithm, problem, graph, steps, x0)])


def measure_product(schedule: Schedule, steps: int) -> Floats:
    """Return W_{K-1} ... W_0, computed by running gossip on unit vectors."""
    units = np.eye(schedule.size)
    if steps == 0:
        return units
    history = solve(
        Gossip(), Averaging(units), topology=schedule, steps=steps, record_every=steps,
        check=False, progress=False,
    )  # fmt: skip
    return np.asarray(history.x)
