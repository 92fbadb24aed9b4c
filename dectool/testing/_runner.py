"""Runners, with which the conformance suite starts programs on a backend."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Protocol, final

import numpy as np

from dectool._runtime._cluster import Cluster
from dectool._runtime._run import run
from dectool.topology import Schedule, Topology


class Runner(Protocol):
    """Protocol of functions that run a program on a backend; pass one to the checks.

    Attributes:
        unsupported: Names of the communicator operations that the backend refuses with
            :class:`dectool.errors.UnsupportedOperation`. Checks that need one of them verify the
            refusal and are skipped.
    """

    unsupported: Collection[str]

    def __call__(
        self,
        program: Callable[[Any], Any],
        n: int,
        *,
        topology: Topology | Schedule | None = None,
        ranks_per_node: int = 1,
        seed: int = 0,
    ) -> Sequence[Any]:
        """Run ``program(comm)`` on ``n`` ranks; return its value on each.

        Args:
            program: Function of a communicator.
            n: Number of ranks.
            topology: Default topology, or a schedule whose step 0 is the default.
            ranks_per_node: Ranks per node, placed in blocks.
            seed: Seed of ``comm.rng``.
        """
        ...


@final
class BackendRunner:
    """Runner of a built-in backend, by :func:`dectool.run`.

    Args:
        backend: Name of the backend.
        unsupported: Operations that the backend refuses; see :class:`Runner`.
        options: Further arguments of ``run``, such as ``network=``.

    Example:
        >>> runner = BackendRunner("sim")
        >>> list(runner(lambda comm: comm.rank, 3))
        [0, 1, 2]
    """

    def __init__(self, backend: str, unsupported: Collection[str] = (), **options: Any) -> None:
        self.backend = backend
        self.unsupported: Collection[str] = frozenset(unsupported)
        self._options = options

    def __repr__(self) -> str:
        return f"BackendRunner({self.backend!r})"

    def __call__(
        self,
        program: Callable[[Any], Any],
        n: int,
        *,
        topology: Topology | Schedule | None = None,
        ranks_per_node: int = 1,
        seed: int = 0,
    ) -> Sequence[Any]:
        """Run the program; return its values."""
        return run(
            program,
            n,
            backend=self.backend,
            topology=topology,
            ranks_per_node=ranks_per_node,
            seed=seed,
            **self._options,
        ).values


@final
class ClusterRunner:
    """Runner on the first processes of a cluster, which saves starting them for each program.

    Args:
        cluster: A cluster with enough processes for the largest program.
        timeout: Seconds of waiting that count as a deadlock.
    """

    unsupported: Collection[str] = frozenset()

    def __init__(self, cluster: Cluster, timeout: float = 5.0) -> None:
        self.cluster = cluster
        self._timeout = timeout

    def __call__(
        self,
        program: Callable[[Any], Any],
        n: int,
        *,
        topology: Topology | Schedule | None = None,
        ranks_per_node: int = 1,
        seed: int = 0,
    ) -> Sequence[Any]:
        """Run the program; return its values."""

        def quiet(comm: Any) -> Any:
            with np.errstate(all="ignore"):
                return program(comm)

        return self.cluster.run(
            quiet,
            n,
            topology=topology,
            ranks_per_node=ranks_per_node,
            seed=seed,
            timeout=self._timeout,
        ).values


SIM = BackendRunner("sim")
"""The discrete-event simulator."""

STACKED = BackendRunner(
    "stacked",
    unsupported=(
        "exchange",
        "irecv",
        "isend",
        "node",
        "one-sided sendrecv",
        "peers_across_nodes",
        "recv_any",
        "split",
        "window",
    ),
)
"""The stacked backend, which has no point-to-point messages, groups or windows."""


def apply(
    runner: Runner,
    operation: str | Callable[..., Any],
    xs: Sequence[Any],
    *arguments: Any,
    topology: Topology | Schedule | None = None,
    ranks_per_node: int = 1,
) -> Sequence[Any]:
    """Run an operation on ``xs[i]`` at rank i; return its values.

    Args:
        runner: The runner.
        operation: Name of the operation, or a function of a communicator and ``x``.
        xs: One value per rank.
        arguments: Further arguments of the operation.
        topology: Default topology, or a schedule whose step 0 is the default.
        ranks_per_node: Ranks per node, placed in blocks.
    """
    calls = {"": (operation, xs, *arguments)}
    return apply_all(runner, calls, topology=topology, ranks_per_node=ranks_per_node)[""]


def apply_all(
    runner: Runner,
    calls: Mapping[str, Sequence[Any]],
    *,
    topology: Topology | Schedule | None = None,
    ranks_per_node: int = 1,
) -> dict[str, Sequence[Any]]:
    """Run operations one after the other in one program, which saves starting one for each.

    Args:
        runner: The runner.
        calls: By a name, which an exception gets as a note: the operation, one value per rank, and
            further arguments, as for :func:`apply`.
        topology: Default topology, or a schedule whose step 0 is the default.
        ranks_per_node: Ranks per node, placed in blocks.

    Returns:
        The values of each call, one per rank.
    """

    def program(comm: Any) -> Any:
        got = {}
        for name, (operation, xs, *arguments) in calls.items():
            try:
                x = comm.per_rank(xs.__getitem__)
                call = getattr(comm, operation) if isinstance(operation, str) else None
                got[name] = call(x, *arguments) if call else operation(comm, x, *arguments)
            except Exception as error:
                if name:
                    error.add_note(f"in {name}")
                raise
        return got

    _, xs, *_ = next(iter(calls.values()))
    values = runner(program, len(xs), topology=topology, ranks_per_node=ranks_per_node)
    return {name: [value[name] for value in values] for name in calls}
