"""Runs of solve without a problem, with metrics of the state, among some ranks, or interrupted."""

import functools
import warnings
from dataclasses import dataclass
from typing import Any

import matplotlib as mpl
import numpy as np
import pytest
from matplotlib import pyplot

import dectool
from dectool import algorithms, problems, sim, theory, topology
from dectool.algorithms import Algorithm, State
from dectool.errors import ArgumentError, ArgumentTypeError, UnsupportedOperation
from tests.solving import BACKENDS, H, quadratic, same_bits, same_records, solve

mpl.use("Agg")

RING = topology.ring(8)
START = np.arange(16.0).reshape(8, 2)
HONEST = [1, 2, 4, 5, 6, 7]
FAULTY = {"backend": "sim", "compute": sim.Constant(1.0), "missing": "renormalize"}


@dataclass(frozen=True)
class Rule(Algorithm):
    """Replaces x by ``rule(comm, x, grad)``, and sums all iterates in place."""

    rule: Any

    def init(self, comm, x, grad):
        return State(x=x, total=np.zeros_like(x), table={"k": 0, "rows": np.tile(x, (20, 1))})

    def step(self, comm, s, grad):
        total = s.total
        total += s.x
        table = {"k": s.table["k"] + 1, "rows": s.table["rows"] + 1.0}
        return State(x=self.rule(comm, s.x, grad), total=total, table=table)


def gossip(comm, x, grad):
    return comm.neighbor_allreduce(x)


def descend(comm, x, grad):
    return x - 0.1 * grad(x)


# -- no problem ------------------------------------------------------------------------------------


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_run_needs_no_problem(backend):
    history = dectool.solve(Rule(gossip), x0=START, steps=5, backend=backend)
    expected = START
    for _ in range(5):
        expected = (expected + np.roll(expected, 1, 0) + np.roll(expected, -1, 0)) / 3
    np.testing.assert_allclose(history.x, expected)
    assert history.last["consensus_error"] == pytest.approx(np.linalg.norm(expected - [7.0, 8.0]))
    for name in ("objective", "gap", "grad_norm", "distance", "worst_distance"):
        assert np.isnan(history[name]).all()
    assert (history.status, history.about["backend"]) == ("completed", backend)
    assert "consensus_error" in repr(history)


@pytest.mark.parametrize(
    ("x0", "shape"), [(np.ones(8), (8, 8)), (np.ones((8, 2, 3)), (8, 2, 3)), ([1, 2], (8, 2))]
)
def test_x0_gives_the_shape(x0, shape):
    assert dectool.solve(algorithms.Gossip(), x0=x0, topology=RING, steps=1).x.shape == shape


def test_a_run_without_a_problem_resumes(tmp_path):
    file = tmp_path / "run.npz"
    dectool.solve(Rule(gossip), x0=START, steps=4, checkpoint=file, checkpoint_every=2)
    resumed = dectool.solve(Rule(gossip), resume=file, steps=9)
    same_records(resumed, dectool.solve(Rule(gossip), x0=START, steps=9))
    with pytest.raises(ArgumentError, match="a history of no problem, not of Quadratic"):
        solve(Rule(gossip), resume=file)


@pytest.mark.slow
def test_a_run_without_a_problem_shows_its_consensus_error():
    history = dectool.solve(Rule(gossip), x0=START, steps=5)
    assert history.plot().lines[0].get_ydata().tolist() == history["consensus_error"].tolist()
    with pytest.raises(ArgumentError, match="the run has no problem; plot 'consensus_error'"):
        history.plot("objective")
    page = history._repr_html_()
    assert ("consensus error" in page, "objective" in page, "<img" in page) == (True, False, True)
    pyplot.close("all")


@pytest.mark.parametrize(
    ("options", "match"),
    [
        ({"algorithm": Rule(descend)}, "calls grad, but solve has no problem.*from_functions"),
        ({"algorithm": algorithms.DGD(0.1)}, "calls grad, but solve has no problem"),
        ({"x0": None}, "needs a problem, or x0="),
        ({"x0": 1.0}, r"x0 has shape \(\); expected"),
        ({"x0": np.ones(2)}, "does not tell the number of ranks"),
        ({"topology": topology.ring(6)}, r"\(8, 2\), but the topology has 6 ranks"),
        ({"stop": {"objective": 1.0}}, "without a problem does not provide"),
        ({"optimum": True}, "no problem to minimize"),
        ({"batch_size": 2}, "no problem to draw samples from"),
    ],
)
def test_what_needs_a_problem_says_so(options, match):
    with pytest.raises(ArgumentError, match=match):
        dectool.solve(**{"algorithm": Rule(gossip), "x0": START, "steps": 2, **options})


# -- metrics of the state --------------------------------------------------------------------------


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_metric_sees_a_copy_of_the_whole_state_at_each_record(backend):
    seen = []

    def vandal(X, state):
        state.total[:] = 0.0
        return 0.0

    metrics = {"vandal": vandal, "seen": lambda X, state: seen.append(state) or state["x"][:, 0]}
    options = {"x0": START, "backend": backend}
    history = dectool.solve(Rule(gossip), steps=3, metrics=metrics, **options)
    assert len(seen) == 4
    for steps, state in enumerate(seen):
        np.testing.assert_equal(
            dict(state), dectool.solve(Rule(gossip), steps=steps, **options).state
        )
    np.testing.assert_equal(dict(seen[-1]), history.state)
    np.testing.assert_allclose(history["seen"], 7.0)


def test_only_a_required_second_parameter_gets_the_state():
    def scaled(X, factor):
        return factor * X.sum()

    def of_state(X, state):
        return state["total"].sum()

    metrics = {
        "ptp": np.ptp,
        "norm": np.linalg.norm,
        "default": lambda X, state=3.0: state,
        "partial": functools.partial(scaled, factor=2.0),
        "supplied": functools.wraps(scaled)(lambda X: scaled(X, 2.0)),
        "decorated": functools.wraps(of_state)(lambda *args: of_state(*args)),
    }
    history = dectool.solve(Rule(lambda comm, x, grad: x), x0=START, steps=3, metrics=metrics)
    found = [history.last[name] for name in metrics]
    assert found == [15.0, np.linalg.norm(START), 3.0, 240.0, 240.0, 360.0]


# -- among -----------------------------------------------------------------------------------------


def attacked(comm, x, grad):
    return np.where(comm.rank % 3 == 0, np.nan, descend(comm, x, grad))


@pytest.mark.parametrize("backend", BACKENDS)
def test_some_ranks_are_judged_as_if_they_were_alone(backend, tmp_path):
    ranks = [1, 2, 4, 5, 7]
    metrics = {"each": lambda X: X[:, 0]}
    options = {"metrics": metrics, "stop": {"change": 0.1}, "backend": backend}
    history = solve(Rule(attacked), among=np.arange(8) % 3 > 0, **options)
    theirs = problems.Quadratic(h=H[ranks], b=np.array(ranks)[:, None])
    alone = solve(Rule(descend), theirs, topology=topology.ring(5), **options)
    assert (history.status, history.step) == ("stopped", alone.step)
    for name in ("objective", "gap", "distance", "consensus_error", "change", "alive", "each"):
        np.testing.assert_allclose(history[name], alone[name], atol=1e-12)
    assert history.last["worst_rank"] == ranks[alone.last["worst_rank"]]
    assert dectool.History.load(history.save(tmp_path / "run.npz")).about["among"] == ranks


def test_a_judged_rank_that_is_not_finite_is_named():
    with pytest.warns(RuntimeWarning, match="x of rank 6 at step 1 is not finite"):
        assert solve(Rule(attacked), among=HONEST).status == "diverged"


def test_among_is_restricted_to_the_survivors():
    faults = [sim.Crash(3, at=1.5), sim.Crash(7, at=3.5)]
    history = solve(Rule(descend), among=HONEST, faults=faults, steps=6, **FAULTY)
    assert history["alive"].tolist() == [6, 6, 6, 6, 5, 5, 5]
    assert history.last["gap"] == solve(Rule(descend), among=HONEST[:-1], steps=6).last["gap"]
    lost = solve(Rule(descend), among=[7], faults=faults, steps=6, metrics={"m": np.sum}, **FAULTY)
    assert (lost.status, lost.last["alive"]) == ("completed", 0)
    assert np.isnan([lost.last["distance"], lost.last["m"]]).all()


def test_among_resumes_and_is_not_forgotten():
    first = solve(among=HONEST, steps=7)
    same_records(solve(among=HONEST[::-1], resume=first), solve(among=HONEST))
    with pytest.raises(
        dectool.errors.ArgumentError, match=r"resume has among=\[1, 2, 4, 5, 6, 7\], but"
    ):
        solve(resume=first)
    with pytest.raises(ArgumentError, match="run without among="):
        theory.compare(first, theory.predict(algorithms.EXTRA(lr=0.1), quadratic(), RING))


def test_among_without_a_problem():
    history = dectool.solve(Rule(gossip), x0=START, steps=0, among={0, 1})
    assert history.last["consensus_error"] == 2.0


def test_compare_takes_among():
    options = {"topologies": [RING], "steps": 20, "processes": 1, "among": range(1, 8)}
    comparison = dectool.compare([algorithms.EXTRA(lr=0.1)], quadratic(), **options)
    assert comparison.about["among"] == [*range(1, 8)]
    assert comparison.runs[0].records["gap"].tolist() == solve(among=range(1, 8))["gap"].tolist()


@pytest.mark.parametrize(
    ("among", "error", "match"),
    [
        (3, ArgumentTypeError, "among=3 is a int; pass ranks"),
        ([0.5], ArgumentTypeError, "contains 0.5, which is not a rank"),
        ([8], ArgumentError, "contains 8; use the ranks 0 to 7"),
        ([-1], ArgumentError, "contains -1"),
        ([], ArgumentError, "selects no rank"),
        (np.zeros(8, bool), ArgumentError, "selects no rank"),
        ([True, False], ArgumentError, "is a mask of length 2"),
        ([0, 1, 1, 1, 1, 1, 1, 1], ArgumentError, "use True and False for a mask"),
    ],
)
def test_bad_among(among, error, match):
    with pytest.raises(error, match=match):
        solve(among=among)


# -- converged and diverged ------------------------------------------------------------------------


def test_ranks_that_disagree_have_not_converged():
    problem = problems.Quadratic(h=np.ones((8, 2)), b=START)
    options = {"topologies": [RING], "steps": 120, "processes": 1}
    silent, extra = dectool.compare([Rule(descend), algorithms.EXTRA(0.3)], problem, **options)
    assert (silent.row()["gap"] < 1e-6, silent.reached) == (True, None)
    assert extra.reached["gap"] <= 1e-6
    assert extra.reached["consensus_error"] <= 1e-3


def lagrangian():
    """That of minimizing x^2 / 2 subject to x = 1, with the saddle point (1, -1)."""
    return problems.from_functions(
        lambda z, rank: z[0] ** 2 / 2 + z[1] * (z[0] - 1),
        n=2,
        shape=(2,),
        grad=lambda z, rank: np.array([z[0] + z[1], z[0] - 1]),
    )


@pytest.mark.parametrize("record_every", [10, 100])
@pytest.mark.parametrize(("lr", "status"), [([0.4, -0.4], "completed"), ([-0.1, 0.0], "diverged")])
def test_only_growing_iterates_diverge(lr, status, record_every):
    rule = Rule(lambda comm, x, grad: x - np.multiply(lr, grad(x)))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        history = dectool.solve(
            rule, lagrangian(), steps=100, x0=[0.01, 0], record_every=record_every
        )
    assert history.last["objective"] > 1e3 * history["objective"][0]
    assert (history.status, len(caught)) == (status, status == "diverged")


def test_iterates_at_rest_on_a_slope_have_not_diverged():
    rule = Rule(lambda comm, x, grad: np.full_like(x, 500.0))
    assert dectool.solve(rule, lagrangian(), steps=4, x0=[0.01, 0]).status == "completed"


@pytest.mark.slow
def test_notes_on_diverged_runs_name_the_swept_value():
    options = {"topologies": [RING], "steps": 200, "processes": 1, "sweep": {"lr": [0.1, 900.0]}}
    page = dectool.compare([algorithms.DGD(0.1)], quadratic(), **options)._repr_html_()
    assert "diverged: DGD (lr=900.0) on ring" in page


# -- interrupts ------------------------------------------------------------------------------------


def interrupted_at_5(comm, x, grad):
    if grad.step == 5:
        raise KeyboardInterrupt
    return gossip(comm, descend(comm, x, grad), grad)


@pytest.mark.parametrize("backend", BACKENDS)
def test_an_interrupt_keeps_the_records(backend):
    with pytest.raises(KeyboardInterrupt, match=r"in this exception's \.history") as caught:
        solve(Rule(interrupted_at_5), backend=backend)
    history = caught.value.history
    # On "sim", the first rank at step 5 may be ahead of others.
    assert (history.status, history.step >= (5 if backend == "stacked" else 1)) == (
        "interrupted",
        True,
    )
    whole = solve(Rule(interrupted_at_5), steps=history.step)
    same_records(history, whole)
    np.testing.assert_equal(history.state, {"x": whole.x})
    with pytest.raises(ArgumentError, match=r"of which only x was kept.*checkpoint="):
        solve(Rule(interrupted_at_5), resume=history)


def test_an_interrupt_within_a_record_leaves_a_run_that_resumes():
    calls = []

    def metric(X):
        calls.append(X)
        if len(calls) == 5:
            raise KeyboardInterrupt
        return 0.0

    with pytest.raises(KeyboardInterrupt) as caught:
        solve(metrics={"m": metric}, stop={"gap": 0.0})  # a stop rule keeps each state whole
    assert caught.value.history["step"].tolist() == [0, 1, 2, 3]
    resumed = solve(resume=caught.value.history)
    same_records(resumed, solve())
    same_bits(resumed, solve())


# -- windows ---------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Pushing(Algorithm):
    waits = False

    def init(self, comm, x, grad):
        return State(x=x, windows={"x": comm.window(x, name="x")})

    def step(self, comm, s, grad):
        s.windows["x"].iput(s.x)
        return s.replace(x=s.windows["x"].update() - 0.1 * grad(s.x))


@dataclass(frozen=True)
class PushingByName(Algorithm):
    waits = False

    def init(self, comm, x, grad):
        comm.window(x, name="x")
        return State(x=x)

    def step(self, comm, s, grad):
        comm.windows["x"].iput(s.x)
        return s.replace(x=comm.windows["x"].update() - 0.1 * grad(s.x))


@pytest.mark.parametrize("length", [{"steps": 4}, {"steps": None, "duration": 4.0}])
def test_a_window_may_be_part_of_the_state(length, tmp_path):
    options = {"backend": "sim", "compute": sim.Constant(1.0), **length}
    options |= {"record_interval": 1.0} if "duration" in length else {}
    history = solve(Pushing(), metrics={"m": lambda X, state: len(state)}, **options)
    same_records(history, solve(PushingByName(), **options))
    saved = dectool.History.load(history.save(tmp_path / "run.npz"))
    assert saved.state["windows"] == {"x": "<window 'x'>"}


def test_a_state_with_a_window_cannot_be_resumed(tmp_path):
    history = solve(Pushing(), backend="sim", steps=1)
    for options in ({"resume": history}, {"checkpoint": tmp_path, "checkpoint_every": 5}):
        with pytest.raises(UnsupportedOperation, match="has a window in 'windows'"):
            solve(Pushing(), backend="sim", **options)


@pytest.mark.parametrize("start", [0.0, 0.1], ids=["zero", "negative"])
def test_a_blow_up_has_diverged_whatever_the_first_objective(start):
    problem = problems.Quadratic(h=np.full((4, 1), 20.0), b=np.full((4, 1), 5.0))
    with pytest.warns(RuntimeWarning, match="diverged"):
        history = dectool.solve(algorithms.DGD(0.3), problem, x0=[start], steps=50, optimum=False)
    assert history["objective"][0] <= 0.0
    assert history.status == "diverged"
