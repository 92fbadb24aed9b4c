"""Node-aware collectives as rounds of messages, for one rank or for all at once.

With N nodes of at least L ranks, the first L ranks of each node form an N x L grid. The ranks of
one column are a *rail*: they are responsible for 1/L of the array, and only they exchange that
shard between nodes. So data cross the network once, and all NICs of a node work in parallel. The
extra ranks of a larger node are each served by a rank of the grid.

A reduce-scatter is one ring for each prime factor of L, then one for each prime factor of N. That
sends as few bytes as a single ring, in sum(p - 1) rounds: 12 instead of 1,279 for 160 nodes of 8.
Nearer ranks exchange the larger pieces, which keeps most bytes within a rack.

See :mod:`._rounds` for the format. Here ``cuts`` are the N L + 1 boundaries of the blocks.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import cached_property, lru_cache
from typing import Any, NamedTuple, final

import numpy as np

from dectool._utils._grouping import group_by
from dectool._utils._types import Ints
from dectool.communicator.operations import _rounds
from dectool.communicator.operations._rounds import Round, either

ALIGNMENT = 16
"""Arrays are cut at multiples of this size [byte]; NCCL copies unaligned data byte by byte."""


@final
class Placement:
    """Assignment of ranks to several nodes, at least one of which has several ranks.

    Args:
        nodes: Node of each rank.

    Attributes:
        members: Ranks of each node, ascending; nodes are ordered by their first rank.
    """

    def __init__(self, nodes: Sequence[int]) -> None:
        self.nodes = nodes
        self.members = list(group_by(range(len(nodes)), lambda rank: nodes[rank]).values())

    def of(self, ranks: Sequence[int]) -> Placement | None:
        """Return the placement of a group of these ranks, or ``None`` if it has no hierarchy."""
        return _placement(tuple([self.nodes[rank] for rank in ranks]))


@lru_cache(maxsize=256)
def _placement(nodes: tuple[int, ...]) -> Placement | None:
    return Placement(nodes) if 1 < len(set(nodes)) < len(nodes) else None


@lru_cache(maxsize=64)
def block_placement(size: int, node_sizes: int | tuple[int, ...]) -> Placement | None:
    """Return the placement of ranks that fill one node after the other.

    Args:
        size: Number of ranks.
        node_sizes: Ranks per node, or the number of ranks of each node.

    Returns:
        ``None`` for one node, and for one rank per node.

    Example:
        >>> block_placement(5, 2).members, block_placement(4, (1, 3)).members
        ([[0, 1], [2, 3], [4]], [[0], [1, 2, 3]])
    """
    if isinstance(node_sizes, tuple):
        return _placement(tuple(np.repeat(range(len(node_sizes)), node_sizes).tolist()))
    if not 1 < node_sizes < size:
        return None
    return _placement(tuple(rank // node_sizes for rank in range(size)))


@lru_cache(maxsize=256)
def grid_of(placement: Placement, sharded: bool = True, root: int = 0) -> Grid:
    """Return the grid that starts with ``root``; unless ``sharded``, it has a single rail."""
    first = next(k for k, ranks in enumerate(placement.members) if root in ranks)
    members = placement.members[first:] + placement.members[:first]
    members[0] = [root, *(rank for rank in members[0] if rank != root)]
    return Grid(members, min(map(len, members)) if sharded else 1)


class _Ring(NamedTuple):
    """A ring of ``size`` cells, ``stride`` apart, that divides a range of blocks among them.

    Attributes:
        size: Number of members, a prime.
        stride: Distance between the cells of consecutive members.
        position: Position of this rank in the ring.
        first: First block of the range.
        width: Blocks per member.
    """

    size: int
    stride: int
    position: Any
    first: Any
    width: int

    def span(self, cuts: Any, position: Any) -> tuple[Any, Any]:
        """Return the (start, stop) elements of the member at a position, modulo ``size``."""
        block = self.first + position % self.size * self.width
        return cuts[block], cuts[block + self.width]


@final
class Grid:
    """Ranks arranged by node and rail; its collectives have the signature of ``Rounds``.

    A rank has a cell, ``node * rails + rail``, and a depth in that cell: 0 for the rank of the
    grid, and 1, 2, ... for the extra ranks that it serves.

    Args:
        members: Ranks of each node.
        rails: Ranks per node that communicate between nodes; at most those of the smallest node.
    """

    def __init__(self, members: Sequence[Sequence[int]], rails: int) -> None:
        self.nodes, self.rails = len(members), rails
        self._cells = self.nodes * rails
        self._depths = -(-max(map(len, members)) // rails)
        size = sum(map(len, members))
        self._cell, self._depth = np.empty(size, np.int64), np.empty(size, np.int64)
        for node, ranks in enumerate(members):
            local = np.arange(len(ranks))
            self._cell[ranks], self._depth[ranks] = node * rails + local % rails, local // rails
        # The extra row and column map the index -1, no partner, to the rank -1.
        self._rank = np.full((self._cells + 1, self._depths + 1), -1)
        self._rank[self._cell, self._depth] = np.arange(size)
        self._factors = _prime_factors(rails) + _prime_factors(self.nodes)
        self._local = len(_prime_factors(rails))

    def cuts(self, elements: int, itemsize: int) -> Ints:
        """Return the boundaries of nearly equal blocks, at multiples of :data:`ALIGNMENT`."""
        return _aligned_blocks(elements, itemsize, self._cells)

    @cached_property
    def shards(self) -> list[tuple[list[int], slice]]:
        """For each rail its ranks, and the slice of the cuts that divides its shard among them."""
        found = []
        for rail in range(self.rails):
            ranks = self._rank[rail : self._cells : self.rails, 0].tolist()
            first = self._rings(ranks[0])[self._local].first
            found.append((ranks, slice(first, first + self.nodes + 1)))
        return found

    @cached_property
    def rows(self) -> Ints:
        """Row of each rank in the buffer of :meth:`allgather`, in which messages are contiguous."""
        rows: Ints = self.row_cuts[self._blocks] + self._depth
        return rows

    @cached_property
    def row_cuts(self) -> Ints:
        """Boundaries of the blocks of :meth:`allgather`, in rows."""
        return np.concatenate([[0], np.cumsum(np.bincount(self._blocks))])

    @property
    def _blocks(self) -> Any:
        last = self._rings(np.arange(len(self._cell)))[-1]
        return last.first + last.position

    # -- collectives -----------------------------------------------------------------------------

    def allreduce(self, rank: Any, size: int, cuts: Any) -> Iterator[Round]:
        """Reduce-scatter, then all-gather: each node sends 2 (N - 1) / N arrays."""
        across = self._rings(rank)[self._local :]
        yield from self.reduce_in_nodes(rank, size, cuts)
        yield from self._around(rank, across, cuts, reduces=True)
        yield from self._around(rank, across[::-1], cuts, reduces=False)
        yield from self.gather_in_nodes(rank, size, cuts)

    def reduce_in_nodes(self, rank: Any, size: int, cuts: Any) -> Iterator[Round]:
        """Leave each rank of the grid with the reduction of its rail's shard over its node."""
        yield from self._in_cells(_rounds.binomial_reduce, rank, cuts)
        yield from self._around(rank, self._rings(rank)[: self._local], cuts, reduces=True)

    def gather_in_nodes(self, rank: Any, size: int, cuts: Any) -> Iterator[Round]:
        """Distribute the shards of all rails to all ranks of each node."""
        yield from self._around(rank, self._rings(rank)[: self._local][::-1], cuts, reduces=False)
        yield from self._in_cells(_rounds.binomial_broadcast, rank, cuts)

    def small_allreduce(self, rank: Any, size: int, cuts: Any) -> Iterator[Round]:
        """Reduce whole arrays within nodes, then by recursive doubling: log2(N) network hops."""
        yield from self._in_cells(_rounds.binomial_reduce, rank, cuts)
        yield from self._across_cells(_rounds.recursive_doubling, rank, cuts)
        yield from self._in_cells(_rounds.binomial_broadcast, rank, cuts)

    def broadcast(self, rank: Any, size: int, cuts: Any) -> Iterator[Round]:
        """Scatter from the first cell, then all-gather: each node receives one array."""
        cell, rings = self._cell[rank], self._rings(rank)
        for ring in rings:
            for position in range(1, ring.size):
                span = ring.span(cuts, position)
                dest = either(cell < ring.stride, self._member(rank, ring, position), -1)
                source = either(cell // ring.stride == position, self._member(rank, ring, 0), -1)
                yield Round(dest, source, span, span, False)
        for ring in reversed(rings):
            # The member that scattered a range still has all of it.
            for step in self._around(rank, [ring], cuts, reduces=False):
                yield step._replace(
                    dest=either(cell // ring.stride == ring.size - 1, -1, step.dest),
                    source=either(cell < ring.stride, -1, step.source),
                )
        yield from self._in_cells(_rounds.binomial_broadcast, rank, cuts)

    def small_broadcast(self, rank: Any, size: int, cuts: Any) -> Iterator[Round]:
        """Send the whole array along binomial trees, between nodes and then within them."""
        yield from self._across_cells(_rounds.binomial_broadcast, rank, cuts)
        yield from self._in_cells(_rounds.binomial_broadcast, rank, cuts)

    def allgather(self, rank: Any, size: int, cuts: Any) -> Iterator[Round]:
        """Gather :attr:`rows` along the rails, then within nodes: a node receives each row once."""
        cell, depth, rings = self._cell[rank], self._depth[rank], self._rings(rank)
        start, length = rings[-1].span(cuts, rings[-1].position)[0], cuts[-1] // size
        for extra in range(1, self._depths):
            span = (start + extra * length, start + (extra + 1) * length)
            dest = either(depth == extra, self._at(cell, 0), -1)
            yield Round(dest, either(depth == 0, self._at(cell, extra), -1), span, span, False)
        yield from self._around(rank, rings[::-1], cuts, reduces=False)
        yield from self._in_cells(_rounds.binomial_broadcast, rank, cuts)

    def large_allgather(self, rank: Any, size: int, cuts: Any) -> Iterator[Round]:
        """Do :meth:`allgather` with one message per row, so that rows can stay in rank order.

        That saves a second copy of the result. ``cuts`` are the boundaries of the rows.
        """
        owners = np.argsort(self.rows)

        def one_row(peer: Any, span: tuple[Any, Any], k: int) -> tuple[Any, tuple[Any, Any]]:
            owner = owners[(span[0] + k) % size]
            return either(span[0] + k < span[1], peer, -1), (cuts[owner], cuts[owner + 1])

        steps = self.allgather(rank, size, self.row_cuts)
        for step, count in zip(steps, self._most_rows, strict=True):
            for k in range(count):
                dest, send = one_row(step.dest, step.send, k)
                source, receive = one_row(step.source, step.receive, k)
                yield Round(dest, source, send, receive, False)

    @cached_property
    def _most_rows(self) -> list[int]:
        """The largest number of rows in a message, for each round of :meth:`allgather`."""
        ranks = np.arange(len(self._cell))
        steps = self.allgather(ranks, len(ranks), self.row_cuts)
        return [int(np.max(step.send[1] - step.send[0])) for step in steps]

    # -- phases ----------------------------------------------------------------------------------

    def _rings(self, rank: Any) -> list[_Ring]:
        """Return the rings of a rank's cell, those within its node first."""
        cell = _plain(self._cell[rank])
        rings, stride, first = [], 1, 0
        for size in self._factors:
            position, width = cell // stride % size, self._cells // (stride * size)
            rings.append(_Ring(size, stride, position, first, width))
            stride, first = stride * size, first + position * width
        return rings

    def _around(
        self, rank: Any, rings: Sequence[_Ring], cuts: Any, *, reduces: bool
    ) -> Iterator[Round]:
        """Reduce-scatter or all-gather on each ring in turn; member i owns part i."""
        for ring in rings:
            right = self._member(rank, ring, ring.position + 1)
            left = self._member(rank, ring, ring.position - 1)
            for step in range(ring.size - 1):
                out = ring.position - step - int(reduces)
                yield Round(right, left, ring.span(cuts, out), ring.span(cuts, out - 1), reduces)

    def _in_cells(self, tree: _rounds.Rounds, rank: Any, cuts: Any) -> Iterator[Round]:
        """Run a binomial tree among the ranks of each cell, which may differ in number."""
        cell = self._cell[rank]
        for step in tree(_plain(self._depth[rank]), self._depths, cuts):
            yield Round(self._at(cell, step.dest), self._at(cell, step.source), *step[2:])

    def _across_cells(self, rounds: _rounds.Rounds, rank: Any, cuts: Any) -> Iterator[Round]:
        """Run a collective among the ranks of the grid."""
        for step in rounds(_plain(self._cell[rank]), self._cells, cuts):
            yield Round(self._peer(rank, step.dest), self._peer(rank, step.source), *step[2:])

    def _member(self, rank: Any, ring: _Ring, position: Any) -> Any:
        distance = (position % ring.size - ring.position) * ring.stride
        return self._peer(rank, self._cell[rank] + distance)

    def _peer(self, rank: Any, cell: Any) -> Any:
        """Return the first rank of a cell, or -1 if ``rank`` is an extra rank."""
        return either(self._depth[rank] == 0, self._at(cell, 0), -1)

    def _at(self, cell: Any, depth: Any) -> Any:
        return _plain(self._rank[cell, depth])


def _plain(value: Any) -> Any:
    return value if value.ndim else int(value)


@lru_cache(maxsize=256)
def _aligned_blocks(elements: int, itemsize: int, count: int) -> Ints:
    unit = ALIGNMENT // math.gcd(ALIGNMENT, itemsize)
    cuts: Ints = np.minimum(_rounds.blocks(-(-elements // unit), count) * unit, elements)
    return cuts


def _prime_factors(number: int) -> list[int]:
    factors, factor = [], 2
    while number > 1:
        if number % factor:
            factor += 1
        else:
            factors.append(factor)
            number //= factor
    return factors
