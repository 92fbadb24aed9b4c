"""Runs a linear system with real graphs, compressors and draws, as ``solve`` does with seed 0."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, cycle
from typing import Any, final

import numpy as np

from dectool._utils._types import Floats
from dectool.communicator._random import NO_RANK, generator
from dectool.problems import Regularizer
from dectool.theory.proofs._mixing import EXACT_MEAN, Mixing
from dectool.theory.proofs._operators import Operator, Source
from dectool.theory.proofs._system import Average, LinearStep, LinearSystem
from dectool.topology import Schedule


@final
class Replay:
    """One run of a system, without gradient noise."""

    def __init__(
        self, system: LinearSystem, schedule: Schedule, regularizer: Regularizer | None
    ) -> None:
        self._system = system
        self._schedule = schedule
        self._regularizer = regularizer
        self._weight = np.ones((schedule.size, 1))
        self._generators: dict[tuple[int, str, int | None], np.random.Generator] = {}
        self._k = -1

    def list_iterates(self, x0: Floats, h: Floats, b: Floats) -> Iterator[Floats]:
        """Yield the iterates after ``init`` and after each step, for the gradients h x - b."""
        steps = chain(self._system.warm_up, cycle(self._system.period))
        for step, signals in self._system.run(x0, h, b, lambda k: self._begin(next(steps))):
            yield np.tensordot(step.x, signals, 1)
            if step.weight is None:
                self._weight = np.ones_like(self._weight)
            self._weight = self._average(step.weight or (), self._weight)
            self._k += 1

    def _begin(self, step: LinearStep) -> Average:
        """Draw the outcome of a step, and return the function that answers its calls in turn."""
        ranks = [NO_RANK] if step.has_coin else range(self._schedule.size)
        drawn = np.array([[self._draw(step, rank)] for rank in ranks])
        calls = (call for call, kind in enumerate(step.mixings) if kind is not None)

        def answer(kind: Mixing | Operator, given: Floats) -> Any:
            call = next(calls)
            if step.has_coin and call not in step.outcomes[drawn.item()].calls:
                return 0.0
            if isinstance(kind, Mixing):
                return self._average((kind,), given)
            unit = step.units[len(step.fields) + call]
            return self._apply(kind, unit * given, drawn) / unit

        return answer

    def _draw(self, step: LinearStep, rank: int) -> int:
        values: list[float] = []
        for index, outcome in enumerate(step.outcomes):
            for position, toss in enumerate(outcome.tosses):
                if position == len(values):
                    method = getattr(self._get_generator(toss.source, rank), toss.method)
                    values.append(method(*toss.arguments))
                if not toss.low <= values[position] < toss.high:
                    break
            else:
                return index
        return 0

    def _get_generator(self, source: Source, rank: int) -> np.random.Generator:
        number = source.number
        if number is not None:
            periods = max(0, self._k - self._system.first_step) // len(self._system.period)
            number += periods * self._system.strides.get(source.stream, 0)
        key = (rank, source.stream.purpose, number)
        if key not in self._generators:
            self._generators[key] = generator(0, *key)
        return self._generators[key]

    def _get_matrix(self, mixing: Mixing) -> Any:
        return mixing.weigh((mixing.graphs or self._schedule).at(max(self._k, 0)).W)

    def _average(self, mixings: tuple[Mixing, ...], values: Any) -> Any:
        for mixing in mixings:
            if mixing is EXACT_MEAN:
                values = np.broadcast_to(values.mean(axis=0), values.shape)
            else:
                values = self._get_matrix(mixing) @ values
        return values

    def _apply(self, operator: Operator, given: Floats, drawn: Any) -> Any:
        if (compressor := operator.compressor) is not None:
            rows = []
            for rank, row in enumerate(given):
                rng = self._get_generator(operator.source, rank) if operator.source else None
                rows.append(compressor.decompress(compressor.compress(row, rng)))
            return np.array(rows)
        match operator.kind:
            case "prox":
                assert self._regularizer is not None
                return self._regularizer.prox(given, operator.step)
            case "branch":
                return given * (drawn == operator.index)
            case "delay" | "unbiased":
                return given * (drawn >= operator.index)
            case "self weight":
                return given * self._get_matrix(operator.averages[0]).diagonal()[:, None]
            case "weight":
                return given * self._average(operator.averages, self._weight) ** operator.index
        return 0.0
