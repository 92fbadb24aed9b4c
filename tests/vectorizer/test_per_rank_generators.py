"""Inside ``comm.per_rank``, every generator of ``comm.rng`` draws what it does on "sim"."""

from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

import dectool
from dectool.algorithms import Algorithm, State


def inside(comm, create, kept):
    return comm.per_rank(lambda i: create().normal(size=(4, 2))[i])


def around(comm, create, kept):
    draw = create().random
    return draw(2) + comm.per_rank(lambda i: draw((4, 2))[i]) + draw(2)


def from_state(comm, create, kept):
    return comm.per_rank(lambda i: np.ones(2) * bool(kept.random() < 2)) + kept.random(2)


def returned(comm, create, kept):
    return comm.per_rank(lambda i: create()).random(2)


def unequal(comm, create, kept):
    return comm.per_rank(lambda i: kept.random((i + 1, 2))[i]) + kept.random(2)


@dataclass(frozen=True)
class Noisy(Algorithm):
    use: Any
    shared: bool
    number: Any = None

    def init(self, comm, x, grad):
        return State(x=x, rng=comm.rng("kept", self.number, shared=self.shared))

    def step(self, comm, s, grad):
        noise = self.use(comm, lambda: comm.rng("new", self.number, shared=self.shared), s.rng)
        return s.replace(x=s.x + noise)


class Vectorized(Noisy):
    vectorized = True


def solve(method, steps=3, **options):
    return dectool.solve(method, x0=np.zeros((4, 2)), steps=steps, **options)


@pytest.mark.parametrize("number", [None, 7])
@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("use", [inside, around, from_state, returned])
def test_the_draws_are_those_of_the_simulator(use, shared, number):
    method = Noisy(use, shared, number)
    expected = solve(method, backend="sim").x.tolist()
    assert solve(method).x.tolist() == expected
    assert dectool.solve(method, steps=3, resume=solve(method, 1)).x.tolist() == expected
    if use is not returned:
        assert solve(Vectorized(use, shared, number)).x.tolist() == expected


@pytest.mark.usefixtures("_long_runs")
def test_unequal_draws_from_a_shared_generator_run_rank_by_rank_or_warn():
    with pytest.warns(RuntimeWarning, match="not equally on all ranks.*runs on 'sim'"):
        found = solve(Noisy(unequal, True))
    assert found.x.tolist() == solve(Noisy(unequal, True), backend="sim").x.tolist()
    with pytest.warns(RuntimeWarning, match="later draws on 'stacked' differ"):
        solve(Vectorized(unequal, True))


def test_a_run_inside_per_rank_has_all_its_ranks():
    method = Noisy(around, False)
    outer = dectool.run(
        lambda comm: comm.per_rank(lambda i: solve(method).x), n=2, backend="stacked"
    )
    assert outer.values[1].tolist() == solve(method).x.tolist()
