"""Workers that are groups of ranks."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, cast, final

import torch

from dectool.algorithms import State, check_needs
from dectool.communicator import Communicator
from dectool.communicator._checks import default_topology
from dectool.communicator._request import Waitable
from dectool.errors import ArgumentError
from dectool.optim._replica import Replica
from dectool.optim._strategy import Kinds, Strategy, Tolerance, start_from_mean
from dectool.optim._traits import ASYNCHRONY, GOSSIP, Traits
from dectool.optim.strategies._from_algorithm import as_strategy
from dectool.topology import Schedule, Topology
from dectool.topology.io._argument import convert_topology


@final
@dataclass(frozen=True)
class PerNode(Strategy):
    r"""Each node is one worker: gradient all-reduce within it, and a strategy between nodes.

    .. math:: g_a = \frac1g \sum_{i \in a} \nabla f_i(x_a)

    is the gradient of node a with its g ranks, which all hold :math:`x_a`. The first rank of each
    node runs the strategy with the other nodes' first ranks, and broadcasts the result within its
    node. Traffic between nodes is therefore independent of the number of ranks per node.

    One connection carries all of that traffic, which is slow where each connection is rate-limited,
    as between cloud regions. A node fails and restarts as a whole.

    Args:
        between: Strategy or algorithm between nodes, such as ``DiLoCo()``.
        topology: Topology or schedule of the nodes, not of the ranks; default: a ring.
    """

    between: Any
    topology: Topology | Schedule | None = None

    def __post_init__(self) -> None:
        """Check the strategy between nodes."""
        if self.topology is not None:
            object.__setattr__(self, "topology", convert_topology(self.topology))
        object.__setattr__(self, "between", as_strategy(self.between))
        if self.between.defers:
            raise ArgumentError(
                f"PerNode broadcasts the model in step(), so {self.between.name}(overlap=True) "
                "cannot overlap; use Hierarchical(overlap=True) or PerNode(AWC())"
            )

    @property
    def traits(self) -> Traits:
        """Those of the strategy between nodes."""
        traits: Traits = self.between.traits
        # Only a strategy that gossips or is asynchronous uses the graph of the nodes.
        graph = self.topology if traits.changes in (GOSSIP, ASYNCHRONY) else traits.topology
        # The ranks of a node average in every step, so all need the same number of steps.
        # `needs_whole` is why FSDP is refused.
        return traits._replace(
            topology=graph,
            by_node=True,
            equal_steps=True,
            shards=None,
            needs_whole="it makes one worker of each node, which FSDP's mesh does already; use "
            f"{self.between.name} itself",
        )

    @property
    def tolerance(self) -> Tolerance:
        """That of the strategy between nodes, each of which fails as a whole."""
        return cast(Tolerance, self.between.tolerance)._replace(by_node=True)

    @property
    def _state_on_host(self) -> bool:
        return bool(self.between._state_on_host)

    def check(self, optimizer: torch.optim.Optimizer) -> None:
        """Raise if the strategy between nodes would ignore an option of the optimizer."""
        self.between.check(optimizer)

    @property
    def kinds(self) -> Kinds:  # type: ignore[override]
        """The kinds of state of the strategy between nodes."""
        return cast("Kinds", self.between.kinds)

    @property
    def round_length(self) -> int | None:
        """That of the strategy between nodes."""
        return cast("int | None", self.between.round_length)

    def replica_group(self, r: Replica) -> Communicator:
        """The ranks of this node, or all ranks if the nodes are replicas too."""
        return r.comm.node if self.between.replica_group(r) is None else r.comm

    def init(self, r: Replica) -> State:
        """Start the strategy between nodes, on the first rank of each."""
        check_needs(self.between.name, self.between.needs, self._graph(r))
        return self._on_leader(r, lambda nodes, _: start_from_mean(self.between, nodes), None)

    def send_early(self, r: Replica, s: State) -> Waitable | None:
        """Start what the strategy between nodes sends early."""
        request: Waitable | None = self._on_leader(r, self.between.send_early, s.between).between
        return request

    def synchronize(self, r: Replica, s: State) -> State:
        """Average the gradients within the node, and between nodes if that strategy does."""
        r.average_gradients(comm=r.comm.node)
        return self._on_leader(r, self.between.synchronize, s.between)

    def step(self, r: Replica, s: State) -> State:
        """Take the step between nodes, and broadcast the model within them."""
        # Only the first rank of each node runs the inner strategy, whose state is `s.between`.
        s = self._on_leader(r, self.between.step, s.between)
        # The strategy has consumed the early request on a copy of the replica, so clear it here.
        r.started = None
        self._share(r)
        return s

    def _share(self, r: Replica) -> None:
        for span in r.spans:
            span.write(r.x, r.comm.node.broadcast(span.read(r.x)))
        r.changed()

    def reanchored(self, r: Replica, s: State) -> State:
        """Reset the strategy between nodes."""
        return self._on_leader(r, self.between.reanchored, s.between)

    def resized(self, r: Replica, s: State) -> State:
        """Resize the state between nodes."""
        s = self._on_leader(r, self.between.resized, s.between)
        self._share(r)
        return s

    def resharded(self, r: Replica, saved: dict[str, Any]) -> State:
        """Adapt the state between nodes to another world size; collective.

        Only the first rank of a node saves that state. If a rank that is first now has loaded a
        file without it, the strategy restarts on all nodes.
        """
        missing = r.comm.allreduce(float(self._leads(r) and "between" not in saved), "max")
        return self._on_leader(r, self.between.resharded, {} if missing else saved.get("between"))

    def hand_over(self, r: Replica, s: State) -> dict[str, Any]:
        """Return the state between nodes, on the first rank of one."""
        return dict(self._on_leader(r, self.between.hand_over, s.between))

    def take_over(self, r: Replica, s: State, given: dict[str, Any]) -> State:
        """Continue the strategy between nodes."""
        take_over = self.between.take_over
        return self._on_leader(r, lambda nodes, s: take_over(nodes, s, given["between"]), s.between)

    def saved(self, r: Replica, s: State) -> dict[str, Any]:
        """Return the state between nodes."""
        return dict(self._on_leader(r, self.between.saved, s.between)) if self._leads(r) else {}

    def restored(self, r: Replica, saved: dict[str, Any]) -> State:
        """Return the stored state."""
        return self._on_leader(r, self.between.restored, saved.get("between"))

    def _on_leader(self, r: Replica, method: Callable[[Replica, Any], Any], value: Any) -> State:
        """Call a method of the strategy between nodes, on the first rank of each."""
        return State(between=method(self._nodes(r), value) if self._leads(r) else None)

    def _leads(self, r: Replica) -> bool:
        return bool(r.comm.local_rank == 0)

    def _graph(self, r: Replica) -> Topology | Schedule:
        return self.topology or default_topology(r.comm.num_nodes)

    def _nodes(self, r: Replica) -> Replica:
        return r.among(r.comm.peers_across_nodes, self._graph(r))
