"""Extract the matrices of an algorithm's steps on each graph of a distribution, and test them.

Every step draws its own graph, so each step of a period gets its own matrices. ``init`` sees the
graph of step 0, and the two form one step. An *outcome* is a side of the coin, if any, and a graph;
all graphs of the first side are numbered first.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from typing import final

import numpy as np
from scipy import sparse

from dectool._utils._types import Floats, Ints
from dectool.algorithms import State
from dectool.communicator import Communicator
from dectool.errors import ArgumentError, DectoolError
from dectool.problems._memory import check_memory
from dectool.theory._arguments import is_floats
from dectool.theory._diagonal_blocks import BasisChange, split_fields, visit
from dectool.theory._period_map import LATER, WARM, ChangingError, PeriodMap, is_close, is_same
from dectool.theory._scaling import find_gradient_unit, find_units, spread_units
from dectool.theory.random_graphs._exchanges import OpenStep, Sparse, read_affine
from dectool.theory.random_graphs._law_moments import Exchanges, LawMap, Variance
from dectool.theory.random_graphs._moments import REMEDY, RandomMap, check_size, multiply
from dectool.topology import Topology

_SPOT_CHECKS = 8
"""Graphs on which a test is repeated that need not cover all of them."""
_CHUNK = 128
_MANY_CALLS = 200_000
"""Calls of a step that take about a minute."""


class NeedsSampleError(Exception):
    """The first two moments of W do not determine those of a step."""


class _NotAffineError(ArgumentError):
    """A step differs from its matrix."""


@final
@dataclass(frozen=True, eq=False)
class Layout:
    """The form of a state before some step.

    Attributes:
        example: Such a state; all others share its values outside ``fields``.
        fields: Names and shapes of the arrays that make up s.
        units: The units in which s has some of them.
    """

    example: State
    fields: dict[str, tuple[int, ...]]
    units: dict[str, float]

    @cached_property
    def _units(self) -> Floats:
        return spread_units(self.units, self.fields)

    @property
    def size(self) -> int:
        """Length of s."""
        return sum(map(math.prod, self.fields.values()))

    def pack(self, state: State) -> Floats:
        """Return z = (s, 1)."""
        z = np.concatenate([*(np.ravel(state[name]) for name in self.fields), [1.0]])
        z[:-1] /= self._units
        return z

    def unpack(self, z: Floats) -> State:
        """Return the state of a vector that starts with s."""
        s = z[: len(self._units)] * self._units
        return State(**{**self.example, **split_fields(self.fields, s)})

    def locate(self, name: str) -> Ints:
        """Return the indices of an array in s."""
        places = split_fields(self.fields, np.arange(self.size, dtype=np.float64))
        return places[name].ravel().astype(np.int64)

    def list_ranks(self) -> Ints:
        """Return the rank that holds each entry of s."""
        n = len(self.example["x"])
        sizes = map(math.prod, self.fields.values())
        return np.concatenate([np.arange(size) * n // size for size in sizes])

    def list_changes(self, state: State) -> list[str]:
        """Return the names of the values of a state that s cannot express."""
        return [name for name in {**self.example, **state} if not self._fits(state, name)]

    def _fits(self, state: State, name: str) -> bool:
        if name not in state or name not in self.example:
            return False
        before = self.example[name]
        after = state[name]
        if not is_floats(before):
            return not is_floats(after) and is_same(before, after)
        return np.shape(after) == before.shape and (name in self.fields or is_close(after, before))


@final
@dataclass(frozen=True, eq=False)
class Step:
    """A step on all graphs.

    Attributes:
        linear: The matrices A_k, from z to z.
        noise: The matrices G_k, from noise of unit variance to z.
        after: The form of the resulting state.
    """

    linear: RandomMap
    noise: RandomMap
    after: Layout


@final
class StepReader:
    """Extracts the steps of an algorithm.

    Args:
        comm: The communicator of "stacked".
        period: Runs the algorithm on the quadratic model.
        graphs: The graphs; for a periodic schedule, one that stands for that of each step.
        p: The probability of each outcome.
        x0: Starting points, (n, d).
        noise: Standard deviations of the gradients, (n d,); ``None`` leaves out the first steps.
        verified: Steps whose open form was right on all graphs, at another step size. They get only
            spot checks, and further steps are added.
        variance: That of the schedule's law, if the first graph is its mean.
        check_state: Gets the length of s, before the matrices are extracted.
    """

    def __init__(
        self,
        comm: Communicator,
        period: PeriodMap,
        graphs: Sequence[Topology],
        p: Floats,
        x0: Floats,
        noise: Floats | None,
        verified: set[int],
        variance: Variance | None,
        check_state: Callable[[int], None],
    ) -> None:
        self._comm = comm
        self._period = period
        self._graphs = graphs
        self._p = p
        self._variance = variance
        self._check_state = check_state
        self._sides = range(0, len(p), len(graphs))  # the first outcome of each
        self._x0 = x0
        self._noise = noise
        self._verified = verified
        self._rng = np.random.default_rng(0)
        self._layouts: list[Layout] = []
        self._draws = 0

    def read(self) -> tuple[list[Step], list[Step]]:
        """Return the special first steps, and the period that repeats after them.

        Raises:
            ArgumentError: A step is not affine or does not repeat, or memory is too small.
        """
        with suppress(ChangingError, _NotAffineError):
            return self._read_all(WARM, holds_constants=False)
        # A queue may have to fill first. Constant arrays may be coefficients, as push-sum weights
        # are on doubly stochastic graphs.
        self._verified = set()
        return self._read_all(max(WARM, len(self._x0)), holds_constants=True)

    def _read_all(self, periods: int, *, holds_constants: bool) -> tuple[list[Step], list[Step]]:
        length = self._period.period
        start = periods * length
        self._find_layouts(start, holds_constants)
        steps = [self._read_step(k) for k in range(start, start + length)]
        self._check_period(start, steps)
        if self._noise is None:
            return [], steps
        while start > 1 and self._is_regular(start - 1, steps[-1]):
            steps.insert(0, steps.pop())
            start -= 1
        return [self._read_step(k) for k in range(start)], steps

    def _find_layouts(self, start: int, holds_constants: bool) -> None:
        """Run until a period after step ``start``, and note the form of each state."""
        length = self._period.period
        run = partial(self._run_from, self._draw_outcomes(start + length))
        units = find_units(run, self._x0, find_gradient_unit(self._period.model))
        states = run(self._x0)
        for first in self._sides if len(self._sides) > 1 else ():  # one may take more gradients
            self._run_from([first] * (start + length), self._x0)
        constants = set()
        if holds_constants:
            elsewhere = self._x0 + self._rng.normal(size=self._x0.shape)
            other = self._run_from(self._draw_outcomes(start + length), elsewhere)
            changes = Layout(states[-1], {}, {}).list_changes
            constants = set(states[-1]) - {"x", *changes(other[-1]), *changes(states[start])}
        self._layouts = []
        for state in states:
            names = [name for name in sorted(state) if name not in constants]
            fields = {name: state[name].shape for name in names if is_floats(state[name])}
            self._layouts.append(Layout(state, fields, units))
        check_size(self._layouts[-1].size)
        self._check_state(self._layouts[-1].size)
        self._period.refuse_changes(self._layouts[start].list_changes(states[-1]))

    def _list_graphs(self, k: int) -> Sequence[Topology]:
        schedule = self._period.schedule
        return self._graphs if schedule.period is None else [schedule.at(k)]

    def _step_on(
        self, index: int, state: State | Floats, k: int, noise: dict[int, Floats]
    ) -> State:
        """Return the state after step k, for an outcome."""
        side, graph = divmod(int(index), len(self._graphs))
        if self._period.coin is not None:
            self._period.coin.side = side
        return self._period.step_on(self._list_graphs(k)[graph], state, k, noise)

    def _run_from(self, outcomes: list[int], x0: Floats) -> list[State]:
        states = [State()]
        for k, index in enumerate(outcomes):
            states.append(self._step_on(index, states[-1] if k else x0, k, {}))
            if self._noise is not None and self._noise.any():
                self._draws = max(self._draws, self._period.draws)
        return states

    def _draw_outcomes(self, count: int) -> list[int]:
        return [*self._rng.integers(len(self._p), size=count)]

    def _choose_spots(self) -> list[int]:
        return [*self._rng.permutation(len(self._p))[:_SPOT_CHECKS]]

    def _draw_input(self, k: int, size: float = 1.0) -> Floats:
        """Return a random u = (s, 1, noise) for step k."""
        one = self._layouts[k].size
        u = size * self._rng.normal(size=one + 1 + self._draws * self._x0.size)
        u[one] = 1.0
        return u

    def _evaluate(self, k: int, index: int, u: Floats, later: int = 0) -> Floats:
        """Return z after step k on a graph, or after the step ``later`` periods from it."""
        before, after = self._layouts[k : k + 2]
        noise = {}
        if self._noise is not None:
            scaled = u[before.size + 1 :].reshape(-1, self._x0.size) * self._noise
            noise = dict(enumerate(scaled.reshape(-1, *self._x0.shape)))
        given = before.unpack(u) if k else self._x0
        number = k + later * self._period.period
        try:
            state = self._step_on(index, given, number, noise)
        except DectoolError:
            raise
        except Exception as error:
            raise self._not_affine() from error
        changes = after.list_changes(state)
        if any(is_floats(state.get(name)) for name in changes):
            raise self._not_affine()
        if noise and self._period.draws > self._draws:
            changes.append("its number of gradients")
        self._period.refuse_changes(changes)
        return after.pack(state)

    def _agrees(self, k: int, index: int, matrix: Sparse, u: Floats, later: int = 0) -> bool:
        return is_close(self._evaluate(k, index, u, later), matrix @ u, u)

    def _check_affine(self, k: int, index: int, matrix: Sparse) -> None:
        far = 1e6 * float(abs(matrix).max())
        # A clip acts on large states, and a threshold on small ones.
        for size in (1.0, far, -far, 1e-4):
            if not self._agrees(k, index, matrix, self._draw_input(k, size)):
                raise self._not_affine()

    def _read_step(self, k: int) -> Step:
        before, after = self._layouts[k : k + 2]
        outcomes = range(len(self._p))
        height = after.size + 1
        width = len(self._draw_input(k))
        opened = [self._open_step(k, first, width) for first in self._sides]
        stack = sparse.vstack([self._close_step(k, step, width) for step in opened], format="csr")
        u = self._draw_input(k, float(abs(stack[:height]).max()))
        expected = (stack @ u).reshape(len(outcomes), height)

        def differs(index: int) -> bool:
            error = np.abs(self._evaluate(k, index, u) - expected[index]).max()
            return not error <= 1e-11 * np.abs(expected[index]).max()

        def select(index: int) -> Sparse:
            return stack[index * height : (index + 1) * height]

        spots = self._choose_spots()
        wrong = []
        if k not in self._verified or any(map(differs, spots)):
            wrong = [*filter(differs, outcomes)]
        if wrong and self._variance is not None:
            raise NeedsSampleError
        if wrong:
            matrices = [*map(select, outcomes)]
            for index in wrong:
                with self._period.skip_watching():
                    matrices[index] = read_affine(
                        partial(self._evaluate, k, index), width, before.size
                    )
                self._check_affine(k, index, matrices[index])
                if index == wrong[0]:
                    self._check_entries(matrices[index])
                    self._warn_if_slow(len(wrong) * width)
            stack = sparse.vstack(matrices, format="csr")
        else:
            self._verified.add(k)
        for index in spots:
            self._check_affine(k, index, select(index))
        rows = np.append(after.list_ranks(), len(self._x0))
        parts = slice(before.size + 1), slice(before.size + 1, None)
        linear, noise = (self._create_map(stack, rows, columns, opened) for columns in parts)
        return Step(linear, noise, after)

    def _create_map(
        self, stack: Sparse, ranks: Ints, columns: slice, opened: list[OpenStep | None]
    ) -> RandomMap:
        """Return the map from some entries of a step's input."""
        if self._variance is None:
            return RandomMap(stack[:, columns], ranks)
        sides = []
        for first, step in zip(self._sides, opened, strict=True):
            if step is None or (factors := step.factorize()) is None:
                raise NeedsSampleError
            B, C = factors
            sides.append(Exchanges(first, B, C[:, columns]))
        return LawMap(stack[:, columns], ranks, self._variance, sides)

    def _open_step(self, k: int, index: int, width: int) -> OpenStep | None:
        """Return the open form of step k for an outcome, if it has one."""
        step = partial(self._evaluate, k, index)
        # It may depend on the values that it receives.
        with suppress(DectoolError, ValueError), self._period.skip_watching():
            return OpenStep(self._comm, step, width, self._layouts[k].size)
        return None

    def _close_step(self, k: int, step: OpenStep | None, width: int) -> Sparse:
        """Return the matrices that an open form gives on all graphs, or zeros without one."""
        graphs = self._list_graphs(k)
        if step is None:
            return sparse.csr_array((len(graphs) * (self._layouts[k + 1].size + 1), width))
        self._check_entries(step.close(graphs[:1]))
        starts = range(0, len(graphs), _CHUNK)
        return sparse.vstack([step.close(graphs[j : j + _CHUNK]) for j in starts], format="csr")

    def _check_entries(self, matrix: Sparse) -> None:
        count = len(self._p)
        # An entry has indices too, and is kept in several arrangements.
        check_memory(128 * count * matrix.nnz, f"the steps on {count:,} graphs", REMEDY)

    def _warn_if_slow(self, calls: int) -> None:
        if calls > _MANY_CALLS:
            warnings.warn(
                f"{self._period.algorithm.name} uses its graph beyond neighbor_allreduce, so its "
                f"matrices take {calls:,} steps to extract; it is faster with fewer ranks or "
                "variables",
                RuntimeWarning,
                stacklevel=2,
            )

    def _repeats(self, k: int, step: Step, later: int = 0) -> bool:
        """Return whether step k, or the one ``later`` periods from it, has these matrices."""
        return all(
            self._agrees(k, index, _join(step, index), self._draw_input(k), later)
            for index in self._choose_spots()
        )

    def _is_regular(self, k: int, step: Step) -> bool:
        """Return whether step k equals the step a period later."""
        later = self._layouts[k + self._period.period]
        return not self._layouts[k].list_changes(later.example) and self._repeats(k, step)

    def _check_period(self, start: int, steps: list[Step]) -> None:
        """Test the matrices in later periods, and along the mean of the runs up to its limit."""
        for k, step in enumerate(steps, start):
            if not (self._repeats(k, step, 1) and self._repeats(k, step, LATER)):
                self._period.refuse_period()
        layout = self._layouts[start]
        mean = multiply(step.linear.combine(self._p) for step in steps)
        warm = layout.pack(layout.example)[:-1]
        if not np.abs(warm).max() < 1e100:
            return
        for s in visit(mean[:-1, :-1], mean[:-1, -1], warm, BasisChange(layout.fields)):
            z = np.append(s, 1.0)
            for k, step in enumerate(steps, start):
                (index,) = self._draw_outcomes(1)
                u = np.append(z, np.zeros(step.noise.shape[1]))
                z = step.linear.select(index) @ z
                if not is_close(self._evaluate(k, index, u), z, u):
                    raise self._not_affine()

    def _not_affine(self) -> ArgumentError:
        return _NotAffineError(
            f"{self._period.algorithm.name} is not affine in its state on "
            f"{self._period.schedule.name}, so its mean square follows no linear recursion. "
            "Clips and projections are not affine, nor is the division by push-sum weights, which "
            "keep changing on random graphs; measure it with dectool.solve over several seeds"
        )


def _join(step: Step, index: int) -> Sparse:
    return sparse.hstack([step.linear.select(index), step.noise.select(index)], format="csr")
