"""Generated steps and built-in algorithms equal a plain loop, on all backends and resumed."""

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, topology
from dectool.errors import UnsupportedOperation
from tests.imperfect.generated import RULES, Case
from tests.imperfect.loop import Tables, assert_equals_loop, assert_same_run, run_loop
from tests.solving import ALL

pytestmark = pytest.mark.filterwarnings("ignore::dectool.errors.AdviceWarning")

GLOBAL = {"AllReduceGD", "LocalSGD", "GossipPGA", "SlowMo", "ByteGrad", "OneBitAdam", "QAdam"}
COMPLETE = {"QSGD", "EFSGD", "EF21", "DGC"}
COUNTING = {"ChebyshevGossip", "ShiftRegisterGossip", "NIDS", "ECD", "CEDAS", "PowerGossip", "QSGD"}
"""Their states have a number that depends on how many steps the rank has taken."""


@pytest.mark.sample(16)
@pytest.mark.parametrize("seed", range(150))
def test_a_generated_step_equals_the_loop(seed, tmp_path):
    Case(seed).check(tmp_path)


@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", range(16))
def test_a_generated_step_has_the_same_bits_on_mpi(seed, cluster, tmp_path):
    Case(seed, n=8).check(tmp_path, ("stacked", cluster))


@pytest.mark.parametrize("rule", ["newest", "sum"])
def test_ranks_that_keep_their_states_resume_with_their_messages(rule, cluster, tmp_path):
    network = topology.imperfect(
        topology.grid(2, 4), receive=rule, delay=range(4), loss=0.1, noise=0.01, active=0.8
    )
    task = algorithms.DIGing(0.02), problems.Quadratic.random(8, 3, seed=0)
    whole = dectool.solve(*task, topology=network, steps=20)
    options = {"topology": network, "backend": cluster, "gather": False}
    dectool.solve(*task, steps=9, checkpoint=tmp_path / "run", **options)
    dectool.solve(*task, steps=15, resume=tmp_path / "run", checkpoint=tmp_path / "run", **options)
    rest = dectool.solve(
        *task, topology=network, steps=20, resume=tmp_path / "run", backend=cluster
    )
    assert_same_run(rest, whole)


def choose_graph(name):
    if name in COMPLETE:
        return topology.complete(5)
    if name == "LowPrecisionDecentralized":
        return topology.ring(5)
    return topology.tree(5).lazy()


def assert_unchanged(state, given):
    np.testing.assert_equal(dict(given), dict(state))


@pytest.mark.sample
@pytest.mark.parametrize("activity", [1, 0.7])
@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("name", ALL)
@pytest.mark.filterwarnings("ignore:MSDA diverged")
def test_a_built_in_algorithm_equals_the_loop_or_is_refused(name, rule, activity):
    rng, graph, steps = np.random.default_rng(0), choose_graph(name), 7
    delay, lost = rng.integers(3, size=(steps, 5, 5)), rng.random((steps, 5, 5)) < 0.2
    tables = Tables((rule,), delay, lost, rng.random((steps, 5)) < activity)
    tables.active[0, 0] = activity == 1
    network = topology.imperfect(graph, receive=rule, delay=delay, loss=lost, active=tables.active)
    problem = problems.LeastSquares(rng.normal(size=(20, 4)), rng.normal(size=20), n=5)
    x0 = rng.normal(size=(5, 4))

    def solve(**options):
        return dectool.solve(ALL[name], problem, topology=network, steps=steps, x0=x0, **options)

    lacks_own_value = name in ("PowerGossip", "RelaySum", "RelaySGD") and rule in RULES[2:]
    if name in GLOBAL or lacks_own_value or (name == "LEAD" and activity < 1):
        for backend in (None, "sim"):
            with pytest.raises(UnsupportedOperation, match=r"topology\.imperfect does not"):
                solve(backend=backend)
        return
    history = solve()
    assert history.about["backend"] == ("sim" if name in COUNTING and activity < 1 else "stacked")
    assert_same_run(solve(backend="sim"), history)
    # The rows of idle ranks are kept without a copy, except for GT-SAGA's table.
    check = None if name == "GTSAGA" else assert_unchanged
    assert_equals_loop(
        history, *run_loop(ALL[name], problem, graph, tables, x0, steps, None, check)
    )
