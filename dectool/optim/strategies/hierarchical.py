"""Exact means within nodes, weighted averages between them."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass, field
from typing import ClassVar, Literal, cast, final

from dectool._utils._checks import check_flag
from dectool.algorithms import State
from dectool.communicator._checks import default_topology
from dectool.communicator._request import Waitable
from dectool.compression import Compressor
from dectool.errors import ArgumentError
from dectool.optim._pipeline._gossip import NodeAverage
from dectool.optim._replica import Replica
from dectool.optim._strategy import Kinds, Strategy, Tolerance
from dectool.optim._traits import GOSSIP, Traits
from dectool.optim.strategies._base import check_accurate
from dectool.optim.strategies._options import as_compressor, resolved
from dectool.topology import Schedule, Topology
from dectool.topology.io._argument import convert_topology


@final
@dataclass(frozen=True)
class Hierarchical(Strategy):
    r"""Hierarchical gossip: the exact mean within each node, W between nodes.

    .. math:: x_i^{k+1} = \sum_b W_{ab} \frac1g \sum_{j \in b}
       \mathrm{step}(x_j^k, \nabla f_j(x_j^k)) \qquad (i \in a)

    with g ranks on each node. The ranks of a node share the work between nodes: together they send
    one model per neighboring node and step.

    A node fails and restarts as a whole.

    Args:
        topology: Topology or schedule of the nodes, not of the ranks; default: a ring.
        compressor: A low-error compressor for the messages between nodes, or its name. A node keeps
            its own compression error, so the mean over nodes is preserved.
        update: "atc" (adapt-then-combine) is the equation above. "awc" (adapt-while-communicate)
            averages :math:`x^k` while the gradient is computed, and steps from the result.
        overlap: For "atc", whether the average overlaps with the next forward pass; see
            :class:`ATC`.

    References:
        B. Ying, K. Yuan, H. Hu, Y. Chen & W. Yin, BlueFog: Make decentralized algorithms practical
        for optimization and deep learning, 2021, arXiv:2111.04287.
    """

    topology: Topology | Schedule | None = None
    compressor: Compressor | str | None = None
    _: KW_ONLY
    update: Literal["atc", "awc"] = "atc"
    overlap: bool = field(default=False, repr=False)  # may change when a run resumes

    kinds: ClassVar[Kinds] = {}
    tolerance = Tolerance(by_node=True)
    """A node fails as a whole."""

    def __post_init__(self) -> None:
        """Validate the arguments."""
        if self.topology is not None:
            object.__setattr__(self, "topology", convert_topology(self.topology))
        object.__setattr__(self, "compressor", as_compressor(self.name, self.compressor))
        if self.update not in ("atc", "awc"):
            raise ArgumentError(f"{self.name}: update={self.update!r} must be 'atc' or 'awc'")
        check_flag(f"{self.name}: overlap", self.overlap)

    @property
    def traits(self) -> Traits:
        """Nodes gossip."""
        # The planner treats a node as one worker on this graph. `tile=1` tells it that messages do
        # not depend on the shapes of the tensors, and `needs_whole` is why FSDP is refused.
        return Traits(
            GOSSIP,
            topology=self.topology,
            by_node=True,
            tile=1,
            needs_whole="it averages the replicas of a node, where FSDP's ranks hold different "
            "shards; use ATC or AWC, with the nodes' graph as the workers' topology",
        )

    @property
    def defers(self) -> bool:
        """Whether the average overlaps with the next forward pass."""
        return self.overlap and self.update == "atc"

    def init(self, r: Replica) -> State:
        """Check the compressor; there is no state."""
        check_accurate(self.name, resolved(self.compressor))
        return State()

    def send_early(self, r: Replica, s: State) -> Waitable | None:
        """Send the model, for "awc"."""
        return self._exchange(r, later=r.concurrent).post_all() if self.update == "awc" else None

    def step(self, r: Replica, s: State) -> State:
        """Take the optimizer's step, after the average for "awc" and before it for "atc"."""
        if self.update == "awc":
            # Wait for the average, which may have started during the forward pass.
            r.while_computing(lambda: cast("Waitable", self.send_early(r, s)))
        r.descend()
        # With overlap=True, the next forward pass completes the average.
        if r.deferred is not None:
            r.deferred.begin(self._exchange(r, later=True))
        elif self.update == "atc":
            self._exchange(r, later=False).wait()
        return s

    def _exchange(self, r: Replica, *, later: bool) -> NodeAverage:
        nodes = self.topology or default_topology(r.comm.num_nodes)
        graph = nodes._at_turn(r.k) if isinstance(nodes, Schedule) else nodes
        return NodeAverage(r, graph, resolved(self.compressor), later=later)
