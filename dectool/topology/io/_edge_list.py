"""The edges of a file as they are listed there, which is what every reader of a graph returns."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from dectool.errors import DataError

_MOST_UNLISTED = 10**6
"""A larger number of nodes than this, beyond those that a file lists, is a misprint."""


class Link(NamedTuple):
    """An edge from ``u`` to ``v``; ``weight`` is None, and ``line`` 0, if they are unknown."""

    u: Any
    v: Any
    weight: Any = None
    line: int = 0

    def reverse(self) -> Link:
        """Return the edge from ``v`` to ``u``."""
        return Link(self.v, self.u, self.weight, self.line)


class Listed(NamedTuple):
    """A graph whose parallel edges are not yet merged, and whose direction is not yet applied.

    Attributes:
        nodes: The attributes of each node, in the order of the file.
        links: The edges.
        directed: What the file declares; ``None`` if it does not.
        may_have_header: Whether the first edge may be a header, since no other has its names.
    """

    nodes: Mapping[Any, Mapping[str, Any]]
    links: Sequence[Link]
    directed: bool | None = None
    may_have_header: bool = False


def mix_links(arcs: Sequence[Link], edges: Sequence[Link]) -> list[Link]:
    """Return directed and undirected edges as one list, which is directed if any of them is."""
    return [*arcs, *edges, *(edge.reverse() for edge in edges if arcs)]


def rename_nodes(listed: Listed, labels: Iterable[Any]) -> Listed:
    """Name the nodes by their labels, unless one is ``None`` or duplicated."""
    names = dict(zip(listed.nodes, labels, strict=True))
    if len({*names.values()} - {None}) < len(names):
        return listed
    return listed._replace(
        nodes={names[node]: attributes for node, attributes in listed.nodes.items()},
        links=[Link(names[u], names[v], *rest) for u, v, *rest in listed.links],
    )


def number_nodes(name: str, count: int, listed: int, first: int = 1) -> range:
    """Return the numbers of the nodes that a file declares, of which it lists at most ``listed``.

    Raises:
        DataError: The count is implausible.
    """
    if not 0 < count <= listed + _MOST_UNLISTED:
        raise DataError(f"{name} declares {count} nodes, which its edges contradict; fix that")
    return range(first, first + count)
