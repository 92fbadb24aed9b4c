"""A correct run agrees or is inconclusive, a wrong one disagrees, and only agreement is true."""

import matplotlib as mpl
import numpy as np
import pytest

import dectool
from benchmarks.theory import verdicts
from dectool import algorithms, problems, theory, topology
from dectool.errors import ArgumentError
from tests.theory.q8 import QUADRATIC, RING

mpl.use("Agg")
_RNG = np.random.default_rng(0)
_A = _RNG.normal(size=(80, 3)) * [2.0, 1.5, 1.0]
_Y = np.sign(_A @ [1.0, -1.0, 2.0] + _RNG.normal(size=80))
LOGISTIC = problems.LogisticRegression(_A, _Y, n=8, l2=0.1)
NIDS = algorithms.NIDS(lr=0.5)
LAZY = topology.from_matrix(0.99 * RING.to_dense() + 0.01 * np.eye(8), name=RING.name)


def judge(algorithm, problem, graph=RING, **options):
    history = dectool.solve(algorithm, problem, topology=graph, **options)
    return theory.compare(history, theory.predict(algorithm, problem, RING, history.x0))


def test_a_short_run_is_false_and_names_the_steps_that_suffice():
    short = judge(NIDS, LOGISTIC, steps=5)
    assert (short.outcome, bool(short), bool(short.verdict)) == ("inconclusive", False, False)
    assert repr(short).startswith("INCONCLUSIVE: the run is too short")
    assert f"steps={short.steps_needed} " in repr(short)
    assert "FAIL" not in repr(short)
    assert judge(NIDS, LOGISTIC, steps=short.steps_needed).outcome == "agrees"
    assert judge(NIDS, LOGISTIC, steps=short.steps_needed - 1).outcome == "inconclusive"


def test_a_run_without_steps_confirms_nothing():
    assert judge(algorithms.DGD(lr=0.1), QUADRATIC, steps=0).steps_needed == 1


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "options",
    [
        {"steps": 1000, "record_every": 7},  # most of it at the rounding floor
        {"steps": 1000, "stop": {"gap": 1e-12}},
        {"steps": 400, "x0": np.full(3, 1e3)},
        {"steps": 200, "x0": np.ones(3, np.float32)},
        {"steps": 200, "optimum": False},
        {"steps": 60, "backend": "sim"},
    ],
    ids=lambda options: list(options)[-1],
)
def test_correct_runs_agree_and_those_on_another_matrix_disagree(options):
    assert judge(NIDS, LOGISTIC, **options)
    wrong = judge(NIDS, LOGISTIC, LAZY, **options)
    assert (wrong.outcome, bool(wrong)) == ("disagrees", False)


@pytest.mark.parametrize("problem", [QUADRATIC, LOGISTIC], ids=["quadratic", "logistic"])
def test_a_resumed_run_is_checked_on_the_columns_that_each_part_has(problem):
    method = algorithms.NIDS(lr=0.4)
    first = dectool.solve(method, problem, topology=RING, steps=13, optimum=False)
    whole = dectool.solve(method, problem, topology=RING, steps=93, resume=first)
    agreement = theory.compare(whole, theory.predict(method, problem, RING))
    assert agreement
    assert agreement.checks[-1].quantity.startswith("grad_norm (worst of 14 steps")
    assert agreement.checks[-2].quantity.startswith("gap (worst of 80 steps")


def test_without_distances_the_gradient_norm_exposes_a_wrong_learning_rate():
    # All ranks are equal, so the consensus error shows nothing.
    run = dectool.solve(algorithms.AllReduceGD(lr=0.11), QUADRATIC, steps=9, optimum=False)
    run.about["parameters"]["lr"] = 0.1
    found = theory.compare(run, theory.predict(algorithms.AllReduceGD(lr=0.1), QUADRATIC, RING))
    assert found.outcome == "disagrees"
    assert "FAIL grad_norm" in repr(found)


def test_records_after_convergence_do_not_confirm_a_rate():
    found = judge(NIDS, LOGISTIC, steps=400, record_every=400)
    assert (found.outcome, found.steps_needed) == ("inconclusive", None)
    assert "use a smaller record_every" in found.reason


def test_a_predicted_divergence_agrees():
    with pytest.warns(RuntimeWarning, match="diverged"):
        found = judge(algorithms.DGD(lr=20.0), QUADRATIC, steps=300)
    assert found.prediction.rate > 1.0
    assert found


def test_minibatches_are_inconclusive():
    found = judge(NIDS, LOGISTIC, steps=20, batch_size=2)
    assert found.outcome == "inconclusive"
    assert "batch_size=2" in found.reason


@pytest.mark.slow
def test_a_noisy_run_is_compared_with_the_steady_state():
    noisy, method = QUADRATIC.with_noise(2.0), algorithms.ATCGradientTracking(lr=0.1)
    short = judge(method, noisy, steps=50)
    assert short.outcome == "inconclusive"
    found = judge(method, noisy, steps=short.steps_needed, seed=1)
    assert found
    variance = theory.steady_state(method, QUADRATIC, RING, noise=2.0).variance
    assert found.checks[0].predicted == pytest.approx(8 * variance)
    assert found.checks[0].tolerance <= 0.25
    weaker = theory.predict(method, QUADRATIC.with_noise(1.5), RING)
    assert theory.compare(found.history, weaker).outcome == "disagrees"


def test_noise_far_above_the_start_is_not_taken_for_a_divergence():
    problem = problems.Quadratic(h=[[1.0]] * 8, b=[[0.0]] * 8).with_noise(1.0)
    found = judge(algorithms.DGD(lr=0.01), problem, steps=2, x0=[1e-9])
    assert found.history.status == "completed"
    assert found.steps_needed > 2


def test_a_bound_on_a_column_that_was_not_recorded_is_refused():
    method = algorithms.DGD(lr=0.01)
    history = dectool.solve(method, QUADRATIC, topology=RING, steps=3, optimum=False)
    (bound, *_) = (b for b in theory.bounds(method, QUADRATIC, RING) if "distance" in b.column)
    with pytest.raises(ArgumentError, match="pass optimum=True"):
        bound.check(history)


def test_the_standard_error_of_the_noise_floor_is_that_of_an_autoregression():
    # x+ = a x + noise: x^2 has the variance 2 v^2, and the autocorrelation a^(2j) at lag j.
    problem = problems.Quadratic(h=[[1.0]], b=[[0.0]]).with_noise(1.0)
    method, alone, a = algorithms.DGD(lr=0.25), topology.complete(1), 0.75
    history = dectool.solve(method, problem, topology=alone, steps=198)
    (check,) = theory.compare(history, theory.predict(method, problem, alone)).checks
    assert check.predicted == pytest.approx(0.25**2 / (1 - a**2))
    assert check.tolerance == pytest.approx(0.01 + 6 * np.sqrt(2 * (1 + a**2) / (1 - a**2) / 100))


@pytest.mark.parametrize(
    ("algorithm", "problem", "options", "reason"),
    [
        (NIDS, QUADRATIC.with_noise(1.0), {"optimum": False}, "pass optimum=True"),
        (algorithms.DGD(lr=1.0), QUADRATIC.with_noise(1.0), {}, "no steady state"),
        (algorithms.DGD(lr=0.1), QUADRATIC.with_noise(1e-17), {}, "too small"),
    ],
)
def test_noise_that_cannot_be_checked_is_inconclusive(algorithm, problem, options, reason):
    assert reason in judge(algorithm, problem, steps=2, **options).reason


@pytest.mark.slow
def test_the_notebook_view_shows_the_outcome():
    method = algorithms.ATC(lr=0.1)
    views = {
        "agrees": judge(method, QUADRATIC, steps=9, optimum=False),
        "DISAGREES": judge(method, QUADRATIC, LAZY, steps=9),
        "INCONCLUSIVE": judge(NIDS, LOGISTIC, steps=3),
    }
    for word, agreement in views.items():
        assert agreement._repr_html_().startswith(f"<div><div>{word}")
        assert "<img" in agreement._repr_html_()
        assert word in repr(agreement)


def test_evidence_is_true_only_if_every_check_passes():
    right, wrong = (theory.Check.equal("one", 1.0, value, tolerance=0.0) for value in (1.0, 2.0))
    assert theory.Evidence("claim", (right,))
    assert not theory.Evidence("claim", (right, wrong))


@pytest.mark.slow
@pytest.mark.sample(3)
@pytest.mark.parametrize("load", verdicts.DATASETS[1:])
@pytest.mark.parametrize("name", ["DGD", "NIDS", "PushDIGing", "DmSGD", "LocalSGD", "LEAD"])
def test_verdicts_on_real_data(name, load):
    pytest.importorskip("sklearn")
    prediction, graph = verdicts.predict(name, load())
    for steps in (10, 100):
        assert verdicts.run(prediction, steps, graph).outcome != "disagrees"
    outcomes = [found.outcome for _, found in verdicts.plant_mistakes(prediction, graph, 10)]
    assert set(outcomes) == {"disagrees"}


@pytest.mark.parametrize("name", ["GTSAGA", "GTSARAH", "ProxSkip"])
def test_variance_reduction_and_random_communication_are_refused(name):
    with pytest.raises(ArgumentError, match="from step to step and no single matrix"):
        theory.predict(algorithms.get(name, lr=0.1), LOGISTIC, RING)
