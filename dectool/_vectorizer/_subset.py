"""The clock and the oracle of any subset of the rows of "stacked".

Rank i of the run with ``seeds[m]`` is row m n + i. Each row has its own counters, so it draws the
minibatches, the noise and the compute times that it would draw alone.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from types import SimpleNamespace
from typing import Any, ClassVar, final

import numpy as np

from dectool.communicator import Communicator, generator
from dectool.communicator._random import create_streams
from dectool.problems import Oracle, Problem
from dectool.problems._arrays import IndexArray
from dectool.problems._oracle import _Counts
from dectool.problems._samplers import PHILOX, SAMPLERS, Sampler, check_sampler
from dectool.sim.stacked._clock import RowsClock


@final
class SubsetClock:
    """The part of the clock of "stacked" that some rows advance by computing."""

    virtual: ClassVar[bool] = True

    def __init__(self, clock: RowsClock, rows: IndexArray, seed: int) -> None:
        self._clock = clock
        self.rows = rows
        self.own_seed = seed
        self.work = clock.work

    def draw(self, flops: float | None) -> Any:
        """Return the duration [s] of each row's next computation."""
        clock = self._clock
        if not clock.has_compute_model:
            return 0.0
        if len(self.rows) == len(clock.clocks.time):
            return clock.draw(flops)
        return np.array([clock.draw_one(row, flops) for row in self.rows.tolist()])

    def compute(self, flops: float | None) -> None:
        """Advance the rows by one computation."""
        if self._clock.has_compute_model:
            self.elapse(self.draw(flops))

    def elapse(self, seconds: Any) -> None:
        """Advance the rows by a number of seconds, or by one for each."""
        of_all = np.zeros(len(self._clock.clocks.time))
        of_all[self.rows] = seconds
        self._clock.elapse(of_all)


@final
class SubsetOracle(Oracle):
    """An oracle whose methods serve the rows that :meth:`call` selects; a ``number`` is an array.

    Args:
        comm: The communicator of all rows.
        problem, batch_size, sampler: As for :class:`Oracle`.
        seeds: The seed of each run.

    Attributes:
        numbers: The minibatches that each row has drawn.
        totals: The per-sample gradients that each row has evaluated.
    """

    def __init__(
        self,
        comm: Communicator,
        problem: Problem,
        batch_size: int | None,
        sampler: str | None,
        seeds: Sequence[int],
    ) -> None:
        n = problem.size
        self._every = np.arange(n * len(seeds))
        self._clock = SubsetClock(comm._clock, self._every, seeds[0])  # type: ignore[arg-type]
        ranks: Any = SimpleNamespace(rank=problem.ranks, _clock=self._clock)
        self._set_up(ranks, problem, batch_size, _Counts(0), sampler)
        self._bound = batch_size, None
        self._whole = None
        if len(seeds) == 1:
            self._whole = Oracle._create(comm, problem, batch_size, _Counts(0), sampler)
        self._seeds = [*dict.fromkeys(seeds)]
        self._seed_of_run = np.array([*map(self._seeds.index, seeds)])
        self._of_ranks = self._sizes
        self._samplers: dict[tuple[int, int | None], Sampler] = {}
        self._selected: IndexArray | None = None
        self.numbers = np.zeros(len(self._every), np.int64)
        self.totals = np.zeros(len(self._every), np.int64)

    @property
    def counts(self) -> Any:
        """The counters of all rows, as a report reads them from an oracle."""
        return _AllCounts(self)

    def count_samples(self, rows: IndexArray) -> IndexArray:
        """Return the sizes of the rows' shards."""
        return self._of_ranks[rows % len(self._of_ranks)]

    def is_whole(self, count: int) -> bool:
        """Return whether ``count`` rows are all of them, and have made equally many draws."""
        return count == len(self.numbers) and _are_equal(self.numbers)

    def call(self, rows: IndexArray, function: Callable[[Oracle], Any]) -> Any:
        """Return a function of the oracle of some rows, which are in ascending order."""
        numbers = self.numbers
        if self._whole is not None and self.is_whole(len(rows)):
            return self._call_whole(self._whole, function)
        self._select(rows)
        counts = self._counts
        counts.number = numbers[rows]  # type: ignore[assignment]
        counts.evaluations = self.totals[rows]
        result = function(self)
        numbers[rows] = counts.number
        self.totals[rows] = counts.evaluations
        return result

    def _call_whole(self, oracle: Oracle, function: Callable[[Oracle], Any]) -> Any:
        """Call the usual oracle, which is faster, while all ranks make the same draw."""
        counts = oracle._counts
        counts.step = self.step
        counts.number = int(self.numbers[0])
        counts.evaluations = self.totals
        result = function(oracle)
        self.numbers[:] = counts.number
        self.totals = counts.evaluations
        return result

    def _select(self, rows: IndexArray) -> None:
        if rows is self._selected:
            return
        self._selected = self._clock.rows = rows
        runs, self._rank = np.divmod(rows, len(self._of_ranks))
        self._seed_indices: Any = self._seed_of_run[runs]
        is_whole = len(rows) == len(self.numbers) == len(self._of_ranks)
        self._rows = slice(None) if is_whole else self._rank
        self._ranks = self._rank.tolist()
        self._sizes = self._of_ranks[self._rank]
        self._lead = (len(rows),)
        self._shape = (len(rows), self._dim)

    def _list_draws(self, numbers: Any) -> Iterator[tuple[int, int, IndexArray]]:
        """Yield the seed and the number of each distinct draw, and the indices of its rows."""
        count = len(self._seeds)
        keys = np.asarray(numbers) * count + self._seed_indices
        order = keys.argsort(kind="stable")
        ordered = keys[order]
        starts = [0, *(np.flatnonzero(ordered[1:] != ordered[:-1]) + 1).tolist()]
        for start, stop, key in zip(
            starts, [*starts[1:], None], ordered[starts].tolist(), strict=True
        ):
            number, seed_index = divmod(key, count)
            yield self._seeds[seed_index], number, order[start:stop]

    def _get_sampler(self, seed: int, rank: int | None) -> Sampler:
        """Return the sampler of one rank, or of all."""
        if (seed, rank) not in self._samplers:
            sizes = self._of_ranks if rank is None else self._of_ranks[rank : rank + 1]
            create = SAMPLERS[check_sampler(self._sampler_name)]
            self._samplers[seed, rank] = create(seed, rank or 0, sizes)
        return self._samplers[seed, rank]

    def _draw_positions(self, number: Any, size: int) -> IndexArray:
        positions = np.empty((len(self._ranks), size), np.int64)
        n = len(self._of_ranks)
        # Philox draws a thousand positions in the time of a call; the others loop over the ranks.
        per_call = 1000 / size if check_sampler(self._sampler_name) == PHILOX else 1
        for seed, draw, indices in self._list_draws(number):
            ranks = self._rank[indices]
            if len(indices) * per_call >= n:
                positions[indices] = self._get_sampler(seed, None).positions(draw, size)[ranks]
                continue
            for index, rank in zip(indices.tolist(), ranks.tolist(), strict=True):
                positions[index] = self._get_sampler(seed, rank).positions(draw, size)[0]
        return positions

    def _create_generator(self, number: Any, size: Any, j: int, purpose: str) -> Any:
        seed = self._seeds[self._seed_indices[j]]
        draw = int(np.broadcast_to(number, len(self._ranks))[j])
        if purpose == "minibatch":
            return self._get_sampler(seed, None).generator(self._ranks[j], draw, size)
        return generator(seed, self._ranks[j], purpose, draw)

    def _create_generators(self, number: Any, purpose: str) -> Iterable[Any]:
        generators: list[Any] = [None] * len(self._ranks)
        n = len(self._of_ranks)
        for seed, draw, indices in self._list_draws(number):
            # The streams of all ranks together cost an eighth as much each.
            is_many = 8 * len(indices) >= n
            unused = dict(enumerate(create_streams(seed, n, purpose, draw) if is_many else ()))
            for index in indices.tolist():  # runs with one seed repeat a rank, and its draws
                rank = self._ranks[index]
                generators[index] = unused.pop(rank, None) or generator(seed, rank, purpose, draw)
        return generators

    def lend_counts(self, row: int) -> Any:
        """Return the counters of one row, for an oracle of that rank alone."""
        return _RowCounts(self, row)


def _are_equal(numbers: Any) -> bool:
    """Return whether all entries are equal, in a tenth of the time of a reduction."""
    entries: bytes = numbers.tobytes()
    return entries[numbers.itemsize :] == entries[: -numbers.itemsize]


@final
class _AllCounts:
    def __init__(self, oracle: SubsetOracle) -> None:
        self._oracle = oracle

    @property
    def number(self) -> list[int]:
        return self._oracle.numbers.tolist()

    @property
    def evaluations(self) -> IndexArray:
        return self._oracle.totals.copy()

    @evaluations.setter
    def evaluations(self, counts: IndexArray) -> None:
        totals: Any = counts  # of any integer dtype
        self._oracle.totals = totals


@final
class _RowCounts:
    """Has the attributes of ``_Counts``, in the arrays of all rows."""

    on_evaluations = None

    def __init__(self, oracle: SubsetOracle, row: int) -> None:
        self._oracle = oracle
        self._row = row

    @property
    def step(self) -> int:
        return self._oracle.step

    @property
    def number(self) -> int:
        return self._oracle.numbers.item(self._row)

    @number.setter
    def number(self, number: int) -> None:
        self._oracle.numbers[self._row] = number

    @property
    def evaluations(self) -> int:
        return self._oracle.totals.item(self._row)

    @evaluations.setter
    def evaluations(self, count: int) -> None:
        self._oracle.totals[self._row] = count
