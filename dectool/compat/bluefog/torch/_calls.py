"""BlueFog's arguments as calls of a communicator, shared by operations and optimizers."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np

from dectool.communicator import Communicator, Request
from dectool.compat.bluefog.torch._session import current
from dectool.errors import ArgumentError, ContractError


class BlueFogCall(NamedTuple):
    """A method of a communicator with its arguments, and what to do with the result."""

    comm: Communicator
    method: str
    args: tuple[Any, ...]
    options: Mapping[str, Any] = {}
    finish: Callable[[Any], Any] = lambda result: result
    name: str | None = None

    def run(self) -> Any:
        """Call the blocking method, and return BlueFog's result."""
        return self.finish(getattr(self.comm, self.method)(*self.args, **self.options))

    def start(self, group: Communicator | None = None) -> Request[Any]:
        """Call the non-blocking method, in a group of the same ranks if one is given."""
        comm = self.comm if group is None else group
        return getattr(comm, f"i{self.method}")(*self.args, **self.options)  # type: ignore[no-any-return]


def check_edges(comm: Communicator, sources: Any, destinations: Any) -> None:
    """Raise on all ranks unless each expects exactly what the others send; collective."""
    mine = np.array([np.isin(range(comm.size), list(ranks)) for ranks in (destinations, sources)])
    sends, receives = comm.allgather(mine).swapaxes(0, 1)
    for i, j in np.argwhere(sends != receives.T):
        does = "sends" if sends[i, j] else "does not send"
        raise ContractError(
            f"send and receive neighbors do not match: rank {i} {does} to rank {j}; "
            "list each edge both at its source and at its destination, and pass "
            "enable_topo_check=False if ranks start named operations in different orders"
        )


def neighbor_average(x: Any, own: Any, sources: Any, destinations: Any, check: bool) -> BlueFogCall:
    """Return the call of an average with the static or the given weights."""
    s = current()
    if (own is None) != (sources is None) or (own is None and destinations is not None):
        raise ArgumentError("pass self_weight and src_weights together; dst_weights needs both")
    weights = s.graph.weights
    if own is not None:
        if not isinstance(sources, Mapping):
            raise ArgumentError(f"src_weights is {sources!r}; pass a dict of rank: weight")
        if destinations is None:  # all in-neighbors send, so all must be received from
            if not sources.keys() <= set(s.graph.sources):
                raise ArgumentError(
                    f"src_weights has the ranks {list(sources)}, but the in-neighbors are "
                    f"{list(s.graph.sources)}; pass dst_weights too, for another topology"
                )
            sources = {**dict.fromkeys(s.graph.sources, 0.0), **sources}
        elif check:
            check_edges(s.comm, sources, destinations)
        weights = {"self_weight": own, "src_weights": sources, "dst_weights": destinations}
    return BlueFogCall(s.comm, "neighbor_allreduce", (x, s.graph.topology), weights)


def machine_average(x: Any, own: Any, sources: Any, destinations: Any, check: bool) -> BlueFogCall:
    """Return the call of a hierarchical average; with given weights, only of its last stage."""
    s = current()
    comm, graph = s.machines, s.machine_graph
    weights = {"self_weight": own, "src_weights": sources, "dst_weights": destinations}
    given = [value is not None for value in weights.values()]
    if not all(given):
        if any(given) or graph is None:
            raise ArgumentError(
                "pass all of self_weight, src_machine_weights and dst_machine_weights, or none of "
                "them after bf.set_machine_topology"
            )
        if not graph.weights:
            return BlueFogCall(comm, "hierarchical_neighbor_allreduce", (x, graph.topology))
        weights = {**graph.weights, "dst_weights": graph.destinations}
    if comm.size % comm.local_size:
        raise ArgumentError(f"{comm.size} ranks do not fill machines of {comm.local_size}")
    if check:
        check_edges(comm.peers_across_nodes, weights["src_weights"], weights["dst_weights"])
    x = comm.node.allreduce(x)
    if comm.local_rank == 0:
        x = comm.peers_across_nodes.neighbor_allreduce(x, **weights)
    return BlueFogCall(comm.node, "broadcast", (x,))
