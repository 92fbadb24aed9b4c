"""Which ranks of a script's job share a node."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Self

from dectool._utils._checks import check_int
from dectool.backends._hosts import checked_hosts
from dectool.communicator import Communicator


@dataclass(frozen=True)
class Nodes:
    """The placement from which torchrun's variables, virtual GPUs and hierarchies are derived.

    Attributes:
        members: The ranks of each node, ascending.
    """

    members: tuple[Sequence[int], ...]

    @classmethod
    def filled(cls, size: int, capacities: Any) -> Self:
        """Return ``size`` ranks that fill nodes of these capacities, one after the other."""
        members, first = [], 0
        for capacity in capacities:
            if first >= size:
                break
            members.append(range(first, first := min(size, first + capacity)))
        return cls(tuple(members))

    @classmethod
    def requested(
        cls,
        size: int,
        ranks_per_node: int | None = None,
        network: Any = None,
        hosts: Sequence[str] | None = None,
    ) -> Self:
        """Return the nodes that the arguments of a run describe; without any, there is one.

        Example:
            >>> Nodes.requested(5, 2).members, Nodes.requested(5).count
            ((range(0, 2), range(2, 4), range(4, 5)), 1)
        """
        from dectool.sim.fabric._fabric import fit_network

        if ranks_per_node is not None:
            each = check_int("ranks_per_node", ranks_per_node, 1)
            return cls.filled(size, itertools.repeat(each))
        slots = [host.slots for host in checked_hosts(hosts)]
        node_sizes = getattr(fit_network(network, size), "node_sizes", None)
        return cls.filled(size, node_sizes or slots or [size])

    @classmethod
    def of(cls, comm: Communicator) -> Self:
        """Return the nodes of a running job."""
        if (placement := comm._operations.placement) is not None:
            return cls(tuple(placement.members))
        return cls.filled(comm.size, itertools.repeat(comm.local_size))

    @property
    def count(self) -> int:
        """Number of nodes."""
        return len(self.members)

    def index(self, rank: int) -> int:
        """Return the node of a rank."""
        return next(k for k, ranks in enumerate(self.members) if rank in ranks)

    def beside(self, rank: int) -> Sequence[int]:
        """Return the ranks on a rank's node, including it."""
        return self.members[self.index(rank)]
