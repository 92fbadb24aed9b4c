"""A token costs one step per hop if the ranks wait for it, and a slow run is told so."""

from dataclasses import dataclass
from pathlib import Path

import pytest

import dectool
from dectool import problems, topology
from dectool.algorithms import Algorithm, State
from dectool.errors import AdviceWarning

N = 12
PROBLEM = problems.Quadratic.random(N, 2, seed=0)


def create_relay(tokens):
    """Return a method that passes tokens around a ring; a new class, since each is advised once."""

    @dataclass(frozen=True)
    class Relay(Algorithm):
        def init(self, comm, x, grad):
            return State(x=x, k=0)

        def step(self, comm, s, grad):
            place, x = (comm.rank - s.k) % N, s.x
            if place < tokens:
                comm.send(x - 0.1 * grad(x), (comm.rank + 1) % N)
            if (place - 1) % N < tokens:
                x = comm.recv((comm.rank - 1) % N)
            return State(x=x, k=s.k + 1)

    return Relay()


def solve(method, steps=5, **options):
    return dectool.solve(method, PROBLEM, topology=topology.ring(N), steps=steps, **options)


@pytest.mark.usefixtures("_long_runs")
@pytest.mark.parametrize("options", [{}, {"metrics": {"messages": lambda state: 1e9}}])
def test_a_slow_token_is_pointed_to_its_recipe_once(options):
    method = create_relay(1)
    with pytest.warns(AdviceWarning, match="recv_any.*'A token that walks'") as caught:
        solve(method, **options)
    solve(method, **options)
    assert len(caught) == 1
    page = Path(__file__).parents[2] / str(caught[0].message).split()[-1]
    assert "## A token that walks" in page.read_text(encoding="utf-8")


@pytest.mark.usefixtures("_long_runs")
def test_a_resumed_run_is_judged_by_its_own_steps():
    past = solve(create_relay(1), 20, backend="sim")
    with pytest.warns(AdviceWarning, match="recv_any"):
        solve(create_relay(1), 22, resume=past)


@pytest.mark.usefixtures("_long_runs")
@pytest.mark.parametrize("tokens", [2, N])
def test_no_advice_if_many_ranks_send(tokens):
    assert "rank by rank" in solve(create_relay(tokens)).about["fallback"]


def test_no_advice_for_a_short_run():
    assert solve(create_relay(1)).last["messages"] == 5
