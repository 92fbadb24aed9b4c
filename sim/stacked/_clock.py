"""Clock of the stacked backend, with times and counters of all ranks."""

from __future__ import annotations

import copy
from collections import Counter
from typing import Any, ClassVar, Self

import numpy as np

from dectool._batched._values import RUNNING_RANK
from dectool.communicator import Clock, Observation, Observer, StopRun, generator
from dectool.sim._random import StackedGenerator
from dectool.sim.compute import _ComputeTimes
from dectool.sim.stacked._clocks import Clocks
from dectool.sim.stacked._shared_rng import SharedGenerators


class RowsClock(Clock):
    """Times, counters and random generators of all ranks; times have shape (n,).

    Args:
        clocks: Times and counters.
        compute: Compute times of all ranks.
        seed: Seed of the run.
        observer: Receives the observation of each step, or ``None``.

    Attributes:
        told: Non-empty once the program has read ``comm.rank`` or called ``comm.per_rank``.
        shared: The shared generators.
        ahead: The number of computations that single ranks have made besides the common ones.
    """

    virtual: ClassVar[bool] = True

    def __init__(
        self, clocks: Clocks, compute: _ComputeTimes, *, seed: int, observer: Observer | None = None
    ) -> None:
        super().__init__(seed, 0)
        self.clocks = clocks
        self.told: set[str] = set()
        self.shared = SharedGenerators()
        self.ahead: Counter[int] = Counter()
        self._size = len(clocks.time)
        self._computes = compute
        self._computations = 0
        self._observer = observer

    def twin(self) -> Self:
        """Return a copy for a non-blocking operation, starting at the current times."""
        twin = copy.copy(self)
        twin.clocks = copy.copy(self.clocks)
        twin.clocks.time = self.clocks.time.copy()
        return twin

    def now(self) -> Any:
        """Return the virtual time of each rank in seconds."""
        return self.clocks.time.copy()

    def elapse(self, seconds: Any) -> None:
        """Advance the clocks by ``seconds``: a number, or one per rank."""
        self.clocks.advance(seconds)

    def compute(self, flops: float | None) -> None:
        """Advance each rank's clock by one computation."""
        if self._computes.model is not None:
            self.clocks.advance(self.draw(flops))

    def draw(self, flops: float | None) -> Any:
        """Return the duration [s] of each rank's next computation."""
        number = self._computations
        self._computations = number + 1
        if not self.ahead:
            return self._draw_all(number, flops)
        draw = self._draw_row
        return np.array([draw(r, number + self.ahead[r], flops) for r in range(self._size)])

    def draw_one(self, rank: int, flops: float | None) -> float:
        """Return the duration [s] of a computation that only one rank makes."""
        if not self.has_compute_model:
            return 0.0
        self.ahead[rank] += 1
        return self._draw_row(rank, self._computations + self.ahead[rank] - 1, flops)

    def save_timing(self) -> dict[str, Any]:
        """Return what the times of later steps depend on, with an entry for each rank."""
        computations = np.full(self._size, self._computations)
        if self.ahead:
            computations[list(self.ahead)] += list(self.ahead.values())
        clocks = self.clocks
        return {"computations": computations, "clocks": self.now(), "ports": clocks.port.copy()}

    def restore_timing(self, timing: dict[str, Any]) -> None:
        """Continue from a :meth:`save_timing`, before anything has taken time."""
        self._computations = int(timing["computations"].min())
        further = timing["computations"] - self._computations
        self.ahead.update({int(rank): int(further[rank]) for rank in np.flatnonzero(further)})
        self.clocks.advance(timing["clocks"])
        self.clocks.port[:] = timing["ports"]

    def _draw_all(self, number: int, flops: float | None) -> Any:
        return self._computes.all_ranks(number, flops)

    def _draw_row(self, row: int, number: int, flops: float | None) -> float:
        return self._computes.one_rank(row, number, flops)

    @property
    def has_compute_model(self) -> bool:
        """Whether a computation takes time."""
        return self._computes.model is not None

    def list_shared(self, purpose: str, number: int | None) -> list[np.random.Generator]:
        """Return the shared generator of each run that has rows here."""
        return [self.shared_rng(purpose, number)]

    def spend(self, what: str, nbytes: Any) -> None:
        """Advance the clocks by the time that the network model's codec takes for ``nbytes``."""
        self.clocks.spend(getattr(self.clocks.network.codec, what), nbytes)

    @property
    def bytes_sent(self) -> Any:
        """Payload bytes that each rank has sent."""
        return self.clocks.sent.by_rank.copy()

    def _discount(self, nbytes: Any, messages: Any = 1) -> None:
        self.clocks.sent.by_rank[:] -= nbytes
        self.clocks.messages -= int(np.add.reduce(messages, None))

    def rng(self, purpose: str, number: int | None = None) -> Any:
        """Return a generator that draws from the streams (seed, rank, ``purpose``) of all ranks."""
        rank = RUNNING_RANK.get()
        if number is not None and rank is not None:
            return generator(self.seed, rank, purpose, number)
        if number is not None:
            return StackedGenerator(self.seed, self._size, purpose, number, self.told)
        if purpose not in self._generators:
            self._generators[purpose] = StackedGenerator(
                self.seed, self._size, purpose, told=self.told
            )
        rng = self._generators[purpose]
        return rng if rank is None else rng.of(rank)

    def shared_rng(self, purpose: str, number: int | None = None) -> Any:
        """Return the generator of (seed, ``purpose``), which ``per_rank`` rewinds for each rank."""
        if number is not None:
            rng = super().shared_rng(purpose, number)
            return self.shared.track(rng) if RUNNING_RANK.get() is None else rng
        name = f"(shared) {purpose}"
        if name not in self._generators:
            self._generators[name] = self.shared.track(super().shared_rng(purpose))
        return self._generators[name]

    def observe(self, step: int, value: Any) -> None:
        """Pass the ranks' values of a step to the run's observer."""
        observation = Observation(
            step,
            value,
            stacked=True,
            time=self.clocks._latest,
            messages=self.clocks.messages,
            bytes=self.clocks.bytes,
        )
        if self._observer is not None and self._observer.collect(observation):
            raise StopRun
