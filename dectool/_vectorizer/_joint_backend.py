"""The backend "stacked" for several runs, the *members*: rank i of member m is row m n + i.

The members are copies of one network between which no message passes. So the operations and clocks
of "stacked" give each row the sums, times and bytes that it has in a run of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, partial
from typing import Any, NoReturn, cast, final

import numpy as np
import scipy.sparse as sp

from dectool._batched._buffered_generators import Streams
from dectool._batched._graph_breaks import NotVectorized
from dectool._batched._rank_objects import Served
from dectool._batched._values import RUNNING_RANK
from dectool.communicator import Communicator, Settings, generator
from dectool.communicator._random import NO_RANK, create_joint_streams
from dectool.communicator.arrays._packing import Buffer, Layout, pack
from dectool.communicator.operations._rounds import Rounds
from dectool.sim import AlphaBeta, ComputeModel, NetworkModel
from dectool.sim._random import StackedGenerator
from dectool.sim.compute import _ComputeTimes
from dectool.sim.stacked._clock import RowsClock
from dectool.sim.stacked._clocks import Clocks, MessageEdges, Sent
from dectool.sim.stacked._operations import ByRows
from dectool.sim.stacked._plan import StackedPlan
from dectool.sim.stacked._requests import take
from dectool.topology import Schedule, Topology
from dectool.topology.schedules._side_by_side import repeat_indices

_NO_SEED = -1
"""The seed of members that have different ones; creating a generator from it raises."""
_KEPT_WEIGHTS = 1 << 21
"""Number of weights in all cached plans."""


def create_communicator(
    schedule: Schedule, first: Topology, seeds: Sequence[int], options: Mapping[str, Any]
) -> Communicator:
    """Return the communicator of members with these seeds, for the options of ``solve``."""
    n = schedule.size
    network = options["network"] or AlphaBeta()
    copies: Any = _JointNetwork(network, n)
    clock = _JointClock(_JointClocks(n * len(seeds), copies), options["compute"], seeds)
    operations = _JointRows(n, clock, local_size=options["ranks_per_node"] or 1)
    return Communicator(operations, Settings(n, first, schedule, missing=options["missing"]))


def _join_draws(draw: Callable[[int], Any], seeds: Sequence[int]) -> Any:
    """Return the rows of all members, from one draw per seed."""
    drawn = {seed: draw(seed) for seed in dict.fromkeys(seeds)}
    return np.concatenate([drawn[seed] for seed in seeds])


@final
class _JointNetwork:
    """A network model that takes rows in place of ranks."""

    def __init__(self, network: NetworkModel, n: int) -> None:
        self._network = network
        self._n = n

    def __getattr__(self, name: str) -> Any:
        return getattr(self._network, name)

    def transfer(self, sources: Any, targets: Any, nbytes: Any, start: Any) -> Any:
        """See :meth:`dectool.sim.NetworkModel.transfer`."""
        return self._network.transfer(sources % self._n, targets % self._n, nbytes, start)


@final
class _JointGenerator:
    """One stream of all rows. Members of a seed share each draw, unless single rows draw."""

    def __init__(self, size: int, seeds: Sequence[int], purpose: str, number: int | None) -> None:
        self._create = partial(StackedGenerator, size=size, purpose=purpose, number=number)
        self._stream = size, purpose, number
        self._seeds = seeds
        self._by_seed: dict[int, StackedGenerator] = {}

    @cached_property
    def _generators(self) -> Any:
        if self._by_seed:
            raise NotVectorized("draws for single ranks from a stream that members share", "")
        generators = create_joint_streams(self._seeds, *self._stream)
        if self._stream[-1] is not None:  # no later step would use what it draws ahead
            return generators
        return Served(Streams(generators), np.arange(len(generators)))

    def of(self, row: int) -> Any:
        """Return the generator of one row."""
        return self._generators[row]

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return partial(self._draw, name)

    def _draw(self, name: str, /, *args: Any, **options: Any) -> Any:
        if "_generators" in vars(self):
            return np.stack([getattr(rng, name)(*args, **options) for rng in self._generators])
        self._by_seed = self._by_seed or {seed: self._create(seed) for seed in set(self._seeds)}
        return _join_draws(
            lambda seed: getattr(self._by_seed[seed], name)(*args, **options), self._seeds
        )


@final
class _JointClocks(Clocks):
    """Counts the messages to neighbors by row, since their number may depend on the seed."""

    def __init__(self, size: int, network: NetworkModel) -> None:
        super().__init__(size, network)
        self.to_neighbors = Sent(size)  # as if each had one byte

    def exchange(self, edges: MessageEdges, nbytes: Any, delays: Any = None) -> Any:
        self.to_neighbors.count(edges, 1)
        return super().exchange(edges, nbytes, delays)

    def count_messages(self, members: int) -> Any:
        """Return the number of messages that each member has sent, (members,)."""
        per_member = self.to_neighbors.by_rank.reshape(members, -1).sum(axis=1)
        return per_member + (self.messages - per_member.sum()) // members


@final
class _JointClock(RowsClock):
    """Gives each member the compute times and the generators of its seed."""

    clocks: _JointClocks

    def __init__(
        self, clocks: _JointClocks, compute: ComputeModel | None, seeds: Sequence[int]
    ) -> None:
        self.seeds = seeds
        self._n = len(clocks.time) // len(seeds)
        self._times = {seed: _ComputeTimes(compute, self._n, seed) for seed in seeds}
        self._shared: dict[str, list[np.random.Generator]] = {}
        common = seeds[0] if len(self._times) == 1 else _NO_SEED
        super().__init__(clocks, self._times[seeds[0]], seed=common)

    def _discount(self, nbytes: Any, messages: Any = 1) -> None:
        super()._discount(nbytes, messages)
        self.clocks.to_neighbors.by_rank[:] -= messages

    def _draw_all(self, number: int, flops: float | None) -> Any:
        if not self.has_compute_model:
            return 0.0
        return _join_draws(lambda seed: self._times[seed].all_ranks(number, flops), self.seeds)

    def _draw_row(self, row: int, number: int, flops: float | None) -> float:
        member, rank = divmod(row, self._n)
        return self._times[self.seeds[member]].one_rank(rank, number, flops)

    def shared_rng(self, purpose: str, number: int | None = None) -> Any:
        if self.seed == _NO_SEED:
            raise NotVectorized(
                "draws from the shared generators of several seeds", fallback="groups"
            )
        return super().shared_rng(purpose, number)

    def list_shared(self, purpose: str, number: int | None) -> list[np.random.Generator]:
        if self.seed != _NO_SEED:
            return super().list_shared(purpose, number)
        known = self._shared if number is None else {}
        if purpose not in known:
            known[purpose] = [generator(seed, NO_RANK, purpose, number) for seed in self.seeds]
        return known[purpose]

    def rng(self, purpose: str, number: int | None = None) -> Any:
        rng: Any = _JointGenerator(self._n, self.seeds, purpose, number)
        row = RUNNING_RANK.get()
        if number is None:
            rng = self._generators.setdefault(purpose, rng)
        elif row is not None:
            raise NotVectorized("creates a numbered generator for each rank", "")
        return rng if row is None else rng.of(row)


@final
class _JointRows(ByRows):
    """Repeats the messages of each operation for every member."""

    def __init__(self, size: int, clock: _JointClock, *, local_size: int) -> None:
        super().__init__(size, clock, local_size=local_size)
        self._members = len(clock.seeds)
        self._ranks = cast(Any, np.tile(self._ranks, self._members))
        self.lead = (size * self._members,)

    def pack(self, x: Any, rows: int = 0) -> tuple[tuple[Buffer, ...], Layout]:
        return pack(x, 1 + rows)

    def check_rows(self, buffers: Sequence[Buffer], rows: int, meaning: str) -> None:
        super().check_rows(buffers, self.lead[0] if meaning == "ranks" else rows, meaning)

    def plan(self, topology: Topology) -> StackedPlan:
        if topology.size > self.size:  # it has the graphs of all members
            return StackedPlan(topology.W)
        if id(topology) not in self._plans:
            W = topology.W
            weights = np.tile(W.data, self._members)
            starts = np.append(self._shift(W.indptr[:-1], W.nnz), len(weights))
            blocks = (weights, self._shift(W.indices, self.size), starts)
            if len(self._plans) * len(weights) > _KEPT_WEIGHTS:
                self._plans.clear()
            shape = (self.lead[0], self.lead[0])
            self._plans[id(topology)] = topology, StackedPlan(sp.csr_array(blocks, shape=shape))
        return self._plans[id(topology)][1]

    def _list_traffic(self, rounds: Rounds, buffers: Sequence[Buffer], cuts: Any) -> Any:
        for messages in super()._list_traffic(rounds, buffers, cuts):
            yield messages._replace(
                senders=self._shift(messages.senders, self.size),
                receivers=self._shift(messages.receivers, self.size),
                nbytes=np.tile(messages.nbytes, self._members),
            )

    def _repeat_row(self, buffer: Buffer, rank: int) -> Buffer:
        rows_of_member = buffer.shape[0] // self._members
        return take(buffer, self._shift(np.full(self.size, rank), rows_of_member))

    def _shift(self, indices: Any, stride: int) -> Any:
        """Return some indices of the first member, followed by the same of each other one."""
        return repeat_indices(indices, stride, self._members)

    def _refuse(self, *args: Any, **options: Any) -> NoReturn:
        raise NotVectorized("uses a collective that would mix the members", "")

    coded_broadcast = _refuse
    compressed_allreduce = _refuse
