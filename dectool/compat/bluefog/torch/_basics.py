"""Initialization, ranks, topologies and the timeline."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch

from dectool._runtime._init import init as _join
from dectool.compat import _common
from dectool.compat.bluefog.common.topology_util import ExponentialGraph
from dectool.compat.bluefog.torch import _session
from dectool.compat.bluefog.torch._session import BlueFogGraph as _Graph, current as _current
from dectool.errors import ArgumentError


def init(topology_fn: Callable[[int], Any] | None = None, is_weighted: bool = False) -> None:
    """Join the job, and set the topology; every call resets it, by default to the exponential."""
    comm, text = _join(), os.environ.get("BLUEFOG_NODES_PER_MACHINE")
    if text and not (text.isdecimal() and int(text) > 0):
        raise ArgumentError(f"BLUEFOG_NODES_PER_MACHINE={text} must be a positive integer")
    sessions = _session.sessions()
    if "bluefog" not in sessions or sessions["bluefog"].comm is not comm:
        sessions["bluefog"] = _session.BlueFogSession(comm)
        _session.follow_backward_passes()
    s, each = _current(), int(text) if text else None
    if each != s.ranks_per_machine:
        s.machines = _common.by_machines(comm, f"machines of {each}", each)
        s.ranks_per_machine, s.machine_graph = each, None
    if s.timeline is None and (prefix := os.environ.get("BLUEFOG_TIMELINE")):
        s.begin_timeline(f"{prefix}{comm.rank}.json")
    set_topology(topology_fn(comm.size) if topology_fn else None, is_weighted)


def shutdown() -> None:
    """Close the windows. The job ends with the script, so ``init`` may be called again."""
    session = _session.sessions().pop("bluefog", None)
    for one in session.windows.values() if session else ():
        one.window.free()


def size() -> int:
    """Return the number of ranks."""
    return _current().comm.size


def rank() -> int:
    """Return this rank."""
    return int(_current().comm.rank)


def local_size() -> int:
    """Return the number of ranks per machine."""
    return _current().machines.local_size


def local_rank() -> int:
    """Return this rank's index on its machine."""
    return int(_current().machines.local_rank)


def machine_size() -> int:
    """Return the number of machines."""
    return _current().machines.num_nodes


def machine_rank() -> int:
    """Return the index of this rank's machine."""
    return int(_current().machines.node_rank)


def is_homogeneous() -> bool:
    """Return whether all machines have the same number of ranks."""
    return size() % local_size() == 0


def set_topology(topology: Any = None, is_weighted: bool = False) -> bool:
    """Set the graph of neighbor operations; return ``False`` if that would change a window's."""
    s = _current()
    given = ExponentialGraph(size()) if topology is None else topology
    graph = _Graph(given, is_weighted, rank(), size())
    if s.windows and set(given.edges) != set(s.graph.given.edges):
        logging.getLogger("bluefog").error("set_topology needs win_free() of %s", [*s.windows])
        return False
    s.graph = graph
    _join(graph.topology)
    return True


def load_topology() -> Any:
    """Return the graph of neighbor operations."""
    return _current().graph.given


def is_topo_weighted() -> bool:
    """Return whether averages use the weights of the graph."""
    return _current().graph.is_weighted


def in_neighbor_ranks() -> list[int]:
    """Return the ranks that send to this one, in ascending order."""
    return list(_current().graph.sources)


def out_neighbor_ranks() -> list[int]:
    """Return the ranks that this one sends to, in ascending order."""
    return list(_current().graph.destinations)


def set_machine_topology(topology: Any, is_weighted: bool = False) -> bool:
    """Set the graph of machines, for hierarchical averages."""
    if topology is None:
        raise ArgumentError("topology is None; pass a networkx.DiGraph of the machines")
    _current().machine_graph = _Graph(topology, is_weighted, machine_rank(), machine_size())
    return True


def load_machine_topology() -> Any:
    """Return the graph of machines, or ``None``."""
    return getattr(_current().machine_graph, "given", None)


def is_machine_topo_weighted() -> bool:
    """Return whether hierarchical averages use the weights of the graph of machines."""
    return getattr(_current().machine_graph, "is_weighted", False)


def in_neighbor_machine_ranks() -> list[int]:
    """Return the machines that send to this one."""
    return list(getattr(_current().machine_graph, "sources", ()))


def out_neighbor_machine_ranks() -> list[int]:
    """Return the machines that this one sends to."""
    return list(getattr(_current().machine_graph, "destinations", ()))


def nccl_built() -> bool:
    """Return whether there is a GPU, for which dectool uses NCCL."""
    return torch.cuda.is_available()


def mpi_threads_supported() -> bool:
    """Return ``False``: call operations from the thread that called ``init``."""
    return False


def unified_mpi_window_model_supported() -> bool:
    """Return ``True``: a completed write is visible without further synchronization."""
    return True


def set_skip_negotiate_stage(value: bool) -> None:
    """Stop window optimizers from waiting for news; there is no coordinator to negotiate with."""
    _current().skips_negotiation = value


def get_skip_negotiate_stage() -> bool:
    """Return the flag of :func:`set_skip_negotiate_stage`."""
    return _current().skips_negotiation


def suspend() -> None:
    """Do nothing: there is no negotiation loop to pause."""


def resume() -> None:
    """Do nothing; see :func:`suspend`."""


def timeline_start_activity(tensor_name: str, activity_name: str) -> bool:
    """Begin an activity; return ``False`` unless ``BLUEFOG_TIMELINE`` is set."""
    return _current().record("B", tensor_name, activity_name)


def timeline_end_activity(tensor_name: str) -> bool:
    """End the latest activity; return ``False`` unless ``BLUEFOG_TIMELINE`` is set."""
    return _current().record("E", tensor_name)


@contextmanager
def timeline_context(tensor_name: str, activity_name: str) -> Iterator[None]:
    """Record a block as an activity."""
    timeline_start_activity(tensor_name, activity_name)
    try:
        yield
    finally:
        timeline_end_activity(tensor_name)
