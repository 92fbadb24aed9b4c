"""What happens on the links of an imperfect network in each step.

A draw depends only on the seed, the step and its link or rank. So ranks agree on it without a
message, each draws only its own, and a resumed run needs no generator.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NoReturn, final

import numpy as np

from dectool._seeds._splitmix import splitmix, to_uniform
from dectool._utils._types import Array, Ints
from dectool.errors import ArgumentError, TopologyError
from dectool.topology._schedule import Schedule
from dectool.topology._topology import Topology
from dectool.topology.schedules._side_by_side import repeat_indices

_LINK, _RANK, _NOISE = range(3)


@final
@dataclass(frozen=True, eq=False)
class Links:
    """The arguments of :func:`imperfect`; code that does not obey them gets no graph.

    A table has a row for each step of its period, and a column for each edge or rank, or one for
    all. Edges are numbered in the order of the entries of W. ``steps`` has the shape (steps, 1).
    The seed is ``None`` if nothing is drawn.

    In a joint run, ``seeds`` has the seed of each member, whose ranks and edges follow each other.
    """

    graph: Topology
    rules: tuple[str, ...]
    delay: Array | range
    loss: Array
    noise: Array
    active: Array
    idle_sends: bool
    seed: int | None
    initial: float | None = None
    seeds: tuple[int, ...] = ()

    def __call__(self, k: int) -> NoReturn:
        raise TopologyError(
            "no matrix describes a step of topology.imperfect(...), so only solve, compare, study "
            "and the predictions of theory take it; for the perfect network, pass its graph"
        )

    @cached_property
    def ends(self) -> list[Ints]:
        """The receiver and the sender of each edge."""
        graph = self.graph
        if not self.seeds:
            return [*graph._edge_ends]
        return [repeat_indices(ranks, graph.size, len(self.seeds)) for ranks in graph._edge_ends]

    @cached_property
    def has_noise(self) -> bool:
        """Whether any link adds noise."""
        return bool(self.noise.any())

    @cached_property
    def has_idle(self) -> bool:
        """Whether any rank can be idle."""
        return not (self.active == 1).all()

    @cached_property
    def longest(self) -> Ints:
        """The longest delay of each edge [steps]."""
        delay = self.delay
        longest = max(delay[0], delay[-1]) if isinstance(delay, range) else delay.max(0)
        longest = np.broadcast_to(longest, self.graph._edge_ends[0].shape)
        return np.tile(longest, len(self.seeds)) if self.seeds else longest

    @cached_property
    def places(self) -> float:
        """The most messages of one exchange that can be in transit, on all edges."""
        return float(self.longest.sum(dtype=float)) + self.longest.size

    def draw_active(self, steps: Ints, ranks: Ints) -> Array:
        """Return whether ranks take some steps, (steps, ranks)."""
        uniform = to_uniform(self._draw(_RANK, ranks, steps))
        return np.asarray(uniform < _look_up(self.active, steps, ranks))

    def draw_delays(self, steps: Ints, edges: Ints) -> tuple[Ints, Array]:
        """Return the delay of each message, and whether it arrives; both (steps, edges)."""
        bits = self._draw(_LINK, edges, steps)
        if isinstance(self.delay, range):
            choices = ((bits >> 32) * len(self.delay) >> 32).view(np.int64)
            delays = self.delay.start + self.delay.step * choices
        else:
            delays = _look_up(self.delay, steps, edges)
        arrives = bits.astype(np.uint32) >= _look_up(self.loss, steps, edges) * 2.0**32
        if self.has_idle and not self.idle_sends:
            senders, sender_indices = np.unique(self.ends[1][edges], return_inverse=True)
            arrives &= self.draw_active(steps, senders)[:, sender_indices]
        return delays, arrives

    def draw_noise(self, step: int, message: int, edges: Ints, width: int) -> Array:
        """Return the noise on a step's message with some number, (edges, width)."""
        from scipy.special import ndtri  # slow to import

        steps = np.array([[step]])
        keys = splitmix(self._draw(_NOISE, edges, steps).T, message)
        normal = ndtri(to_uniform(splitmix(keys, np.arange(width, dtype=np.uint64))))
        return np.asarray(normal * _look_up(self.noise, steps, edges).T)

    @cached_property
    def _keys(self) -> Array:
        """The key of each purpose and member, (3, members)."""
        purposes = _LINK, _RANK, _NOISE
        return np.array([[splitmix(s, purpose) for s in self.seeds] for purpose in purposes], "u8")

    def _draw(self, purpose: int, items: Ints, steps: Ints) -> Array:
        key: Any = splitmix(self.seed or 0, purpose)
        if self.seeds:
            count = self.graph.size if purpose == _RANK else len(self.graph._edge_ends[0])
            members, items = np.divmod(items, max(count, 1))
            key = self._keys[purpose, members]
        keys = splitmix(key, items.astype(np.uint64))
        return np.asarray(splitmix(keys, steps.astype(np.uint64)))


def _look_up(table: Array, steps: Ints, items: Ints) -> Array:
    width = table.shape[1]
    return np.asarray(table[steps % len(table), items % width if width > 1 else 0])


@final
@dataclass(frozen=True)
class _Obeyed:
    """The steps of a schedule whose holder applies the links itself."""

    links: Links

    def __call__(self, k: int) -> Topology:
        return self.links.graph


def find_links(schedule: Any) -> Links | None:
    """Return the links of a result of :func:`imperfect` or of :func:`open_links`."""
    make = getattr(schedule, "_make", None)
    return make.links if type(make) is _Obeyed else make if type(make) is Links else None


def open_links(schedule: Schedule, *, needs_period: bool = False) -> Schedule:
    """Return a schedule with the graph of an imperfect network, for a caller that obeys its links.

    Any other schedule is returned as it is.

    Raises:
        ArgumentError: The caller ``needs_period``, and the links are random.
    """
    if (links := find_links(schedule)) is None:
        return schedule
    period = 1
    if needs_period:
        if links.seed is not None:
            raise ArgumentError(
                f"{schedule.name} is random, which no prediction covers; pass constant delays or "
                "tables, or measure it with dectool.solve"
            )
        period = math.lcm(len(links.delay), len(links.loss), len(links.active))
    return Schedule(_Obeyed(links), size=schedule.size, period=period, name=schedule.name)
