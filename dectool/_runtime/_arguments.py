"""Checks of the arguments of :func:`dectool.run`."""

from __future__ import annotations

import inspect
import os
import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from dectool._utils._checks import check_int, check_seconds
from dectool._utils._memory import ALWAYS_FITS, find_node_limit, memory_limit
from dectool._utils._text import format_size
from dectool.backends._registry import backend_of
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.fault_report import FaultReport
from dectool.topology import Schedule, Topology

if TYPE_CHECKING:
    from dectool.sim import Fault

_RANK_BYTES = {"stacked": 32, "sim": 3000}
"""Memory that a run takes for each rank, as measured with a program that does nothing."""
_PROCESS_BYTES = 20 << 20
_OF_CLUSTERS = re.compile(
    r"(SLURM|PBS|LSB|PE|HYDRA|I_MPI|OMPI|PMIX?|PALS|TORCHELASTIC)_|WORLD_SIZE"
)
"""The variables of the schedulers and launchers that may place ranks on other nodes."""


def check_program(program: Any) -> None:
    """Check that a program is a plain function.

    Raises:
        ArgumentTypeError: It cannot be called, or is a coroutine or generator function.
    """
    if not callable(program):
        raise ArgumentTypeError(
            f"program is a {type(program).__name__}; expected a function that takes a communicator"
        )
    if inspect.iscoroutinefunction(program) or inspect.isgeneratorfunction(program):
        name = getattr(program, "__name__", repr(program))
        raise ArgumentTypeError(
            f"program {name} is a coroutine or generator function; communicator calls are "
            "blocking, so write a plain function, without async, await or yield"
        )


def checked_size(n: int | None, topology: Topology | Schedule | None) -> int:
    """Return the number of ranks, given by ``n`` or the topology.

    Raises:
        ArgumentError: Neither is given, or they differ.
        ArgumentTypeError: ``n`` is no integer.
    """
    if n is None:
        if topology is None:
            raise ArgumentError("the number of ranks is unknown; pass n= or topology=")
        return topology.size
    size = check_int("n", n, 1)
    if topology is not None and topology.size != size:
        raise ArgumentError(
            f"n={n}, but topology is a {topology.name} with {topology.size} ranks; omit n, or "
            f"build the topology for {n}"
        )
    return size


def check_ranks_fit(size: int, backend: str, *, starts_processes: bool) -> None:
    """Raise an ``ArgumentError`` if even ranks that do nothing would exceed the memory.

    Args:
        size: Number of ranks.
        backend: Name of the backend.
        starts_processes: Whether the run starts a process for each rank, without naming hosts.
    """
    is_local = starts_processes and not any(map(_OF_CLUSTERS.match, os.environ))
    needed = size * (_PROCESS_BYTES if is_local else _RANK_BYTES.get(backend, _RANK_BYTES["sim"]))
    if needed > ALWAYS_FITS and needed > (
        limit := find_node_limit() if is_local else memory_limit()
    ):
        raise ArgumentError(
            f"n={size} does not fit in memory: a rank of backend {backend!r} needs at least "
            f"{format_size(needed // size)}, and {format_size(limit)} are available; use at most "
            f"{limit * size // needed:,} ranks"
        )


def checked_local_size(ranks_per_node: Any, node_sizes: tuple[int, ...] | None) -> int | None:
    """Return the ranks per node, given or from a fabric; ``None`` if unknown or unequal.

    Raises:
        ArgumentError: ``ranks_per_node`` contradicts the fabric.
    """
    sizes = sorted(set(node_sizes or ()))
    if ranks_per_node is None:
        return sizes[0] if len(sizes) == 1 else None
    given = check_int("ranks_per_node", ranks_per_node, 1)
    if sizes and sizes != [given]:
        raise ArgumentError(
            f"ranks_per_node={given}, but the network's nodes have {' or '.join(map(str, sizes))} "
            f"ranks; omit ranks_per_node, or use fabric.replace(ranks_per_node={given})"
        )
    return given


def default_backend(*networks: Any) -> str:
    """Return "stacked", or "sim" if one of the network models is a fabric or is random."""
    needs = [
        getattr(model, name, None) for model in networks for name in ("node_sizes", "_is_random")
    ]
    return "sim" if any(needs) else "stacked"


def checked_model(name: str, model: Any, kind: str) -> Any:
    """Return a model of the simulator, or ``None`` if none is given.

    Raises:
        ArgumentTypeError: It is no such model.
    """
    from dectool import sim

    if model is not None and not isinstance(model, getattr(sim, kind)):
        examples = {
            "network": "AlphaBeta(latency=1e-5, bandwidth=1e9)",
            "compute": "Exponential(1e-3), or dectool.sim.PerRank([0.1, 0.4]) for a time per rank",
        }
        raise ArgumentTypeError(
            f"{name} is {model!r}; expected a {kind}, such as dectool.sim.{examples[name]}"
        )
    return model


def replay_outages(report: FaultReport) -> list[Fault]:
    """Return the simulator's faults for the outages of a real run."""
    from dectool.sim import Crash, LateJoin

    return [
        LateJoin(rank, stop)
        if stop and not start
        else Crash(rank, start, None if stop is None else max(stop - start, 1e-3))
        for rank, _, start, stop, _, _ in report.outages
    ]


def checked_faults(faults: Any, backend: str) -> tuple[Fault, ...]:
    """Return the faults; check their types, and that the backend simulates faults.

    Raises:
        ArgumentTypeError: An entry is no fault.
        UnsupportedOperation: ``backend`` does not simulate faults.
    """
    from dectool.sim import Fault

    if isinstance(faults, FaultReport) and faults.goodput is not None:
        faults = replay_outages(faults)
    if isinstance(faults, Fault):
        raise ArgumentTypeError(f"faults is {faults!r}; expected a list: faults=[{faults!r}]")
    if not isinstance(faults, Sequence) or isinstance(faults, str):
        raise ArgumentTypeError(
            f"faults is {faults!r}; expected a list of faults, such as [dectool.sim.Crash(rank=3, "
            "at=1.5)]"
        )
    for index, fault in enumerate(faults):
        if not isinstance(fault, Fault):
            raise ArgumentTypeError(
                f"faults[{index}] is {fault!r}; expected a fault, such as "
                "dectool.sim.Crash(rank=3, at=1.5)"
            )
    if faults:
        backend_of(backend).require("faults", "faults=")
    return tuple(faults)


def check_timeout(name: str, seconds: Any) -> float:
    """Return a time limit [s], which may be infinite."""
    return check_seconds(name, seconds, above=0, finite=False, hint="use inf for no limit")


def checked_variables(env: Any) -> dict[str, str]:
    """Return environment variables as a dictionary.

    Raises:
        ArgumentTypeError: They are no mapping of strings to strings.
    """
    if env is None:
        return {}
    if not isinstance(env, Mapping):
        raise ArgumentTypeError(f"env is {env!r}; expected a mapping, such as {{'NAME': 'value'}}")
    for name, value in env.items():
        if not isinstance(name, str) or not isinstance(value, str):
            raise ArgumentTypeError(
                f"env[{name!r}] is {value!r}; names and values of environment variables must be "
                "strings"
            )
    return dict(env)
