"""Checks and default values of the arguments that claims share."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import numpy as np

from dectool.errors import ArgumentError, ArgumentTypeError, TopologyError
from dectool.problems import Problem, Quadratic
from dectool.topology import Topology
from dectool.topology.io._argument import convert_topology

CURVATURES = (1.0, 2.0, 3.0, 4.0, 1.0, 2.0, 3.0, 4.0)


def resolve_topology(topology: Topology | None, default: Topology) -> Topology:
    """Return the topology, or ``default`` if it is None; raise ArgumentTypeError on other types."""
    found: object = default if topology is None else topology
    with suppress(ArgumentTypeError):  # the message below offers no schedule
        found = convert_topology(found)
    if not isinstance(found, Topology):
        raise ArgumentTypeError(
            f"topology is {found!r}; expected a Topology, such as topology.ring(8) or "
            "schedule.at(0)"
        )
    return found


def resolve_stochastic(
    topology: Topology | None, default: Topology, *, symmetric: bool, reason: str
) -> Topology:
    """Like :func:`resolve_topology`, for weights that must be doubly stochastic.

    Raises:
        TopologyError: They are not, or not symmetric if that is required. ``reason`` ends the
            message.
    """
    graph = resolve_topology(topology, default)
    if not graph.is_doubly_stochastic or (symmetric and not graph.is_symmetric):
        needed = "symmetric and doubly stochastic" if symmetric else "doubly stochastic"
        raise TopologyError(f"{graph.name} has weights that are not {needed}, {reason}")
    return graph


def resolve_topologies(
    topologies: Sequence[Topology] | None, default: Sequence[Topology]
) -> list[Topology]:
    """Return a list of topologies, ``default`` for None; raise ArgumentTypeError on other types."""
    found = default if topologies is None else topologies
    if getattr(found, "ndim", None) != 3 and not isinstance(found, Sequence):
        raise ArgumentTypeError(f"topologies is {found!r}; expected a list of topologies")
    return [resolve_topology(one, one) for one in found]


def check_three_ranks(graph: Topology) -> None:
    """Raise TopologyError if the graph is too small for claims on gossip in random pairs."""
    if graph.size < 3:
        raise TopologyError(
            f"{graph.name} has {graph.size} ranks; a pair averages exactly, so use 3 or more"
        )


def resolve_contracting(
    topologies: Sequence[Topology] | None, default: Sequence[Topology]
) -> list[Topology]:
    """Like :func:`resolve_topologies`, for symmetric doubly stochastic weights with rho < 1."""
    graphs = resolve_topologies(topologies, default)
    for graph in graphs:
        if not (graph.is_symmetric and graph.is_doubly_stochastic and graph.rho < 1.0 - 1e-12):
            raise TopologyError(
                f"{graph.name} must have symmetric doubly stochastic weights with rho < 1"
            )
    return graphs


def resolve_problem(problem: Problem | None, size: int | None = None) -> Problem:
    """Return the problem, or a default one of the given size (eight ranks if that is None).

    Raises:
        ArgumentError: The problem has a different number of ranks.
        ArgumentTypeError: ``problem`` is not a Problem.
    """
    if problem is None:
        if size is None or size == len(CURVATURES):
            return Quadratic(h=np.array(CURVATURES)[:, None], b=np.arange(8.0)[:, None])
        return Quadratic.random(size, 2, kappa=4.0)
    if not isinstance(problem, Problem):
        raise ArgumentTypeError(f"problem is {problem!r}; expected a problem from dectool.problems")
    if size is not None and problem.size != size:
        raise ArgumentError(
            f"the problem has {problem.size} ranks, but the topology has {size}; build both for "
            "the same number of ranks"
        )
    return problem


def resolve_quadratic(problem: Problem | None, size: int | None = None) -> Quadratic:
    """Like :func:`resolve_problem`, but raise ArgumentTypeError unless it is a Quadratic."""
    if problem is not None and not isinstance(problem, Quadratic):
        raise ArgumentTypeError(
            f"problem is a {type(problem).__name__}; closed forms require problems.Quadratic"
        )
    found = resolve_problem(problem, size)
    assert isinstance(found, Quadratic)
    return found
