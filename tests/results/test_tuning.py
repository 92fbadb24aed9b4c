"""The rule that picks an algorithm's best setting, on curves with known answers."""

import numpy as np
import pytest

from dectool import Comparison
from dectool.comparison import Run
from dectool.errors import AdviceWarning, ArgumentError
from dectool.metrics import COLUMNS


def run(lr, distance, status="completed", seed=0, stop=None, **columns):
    records = {name: np.zeros(len(distance)) for name in COLUMNS}
    records["step"] = np.arange(len(distance))
    records |= {name: np.array(values) for name, values in columns.items()}
    records["distance"] = np.array(distance)
    names = "A", "ring", "ideal", "none"
    return Run(*names, seed, status, records=records, settings={"lr": lr}, stop=stop)


def choose(runs, metric=None, **rule):
    """Return the best step size, on which all outputs must agree."""
    comparison = Comparison(runs, {})
    lr = comparison.best(metric, **rule).runs[0].settings["lr"]
    assert comparison.ranking(metric, **rule)[0].settings == {"lr": lr}
    assert f"lr={lr}" in comparison.table(metric, **rule).iloc[0, 0]
    return lr


SLOW = run(1, [1, 0.8, 0.4, 0.01], bytes=[0, 1, 2, 3], gap=[9, 8, 7, 6])
BIASED = run(2, [1, 0.3, 0.2, 0.2], bytes=[0, 5, 10, 15], gap=[9, 1, 1, 1])


@pytest.mark.parametrize(("target", "best"), [(0.5, 2), (0.1, 1), (1e-3, 1), (None, 1)])
def test_the_cost_decides_if_any_setting_reaches_the_target(target, best):
    assert choose([SLOW, BIASED], target=target) == choose([BIASED, SLOW], target=target) == best


def test_the_cost_is_time_if_it_passes_and_can_be_chosen():
    timed = [run(1, [1, 0.8, 0.4], time=[0, 1, 2]), run(2, [1, 0.3, 0.2], time=[0, 3, 6])]
    assert choose(timed, target=0.5) == 1
    comparison = Comparison([SLOW, BIASED], {})
    assert comparison.table(target=0.5, cost="bytes").iloc[0, 0] == "2 (lr=1*)"
    assert comparison.best(target=0.5, cost="bytes").table("gap").iloc[0, 0] == "6 (lr=1*)"
    with pytest.raises(ArgumentError, match="pass network= or compute="):
        comparison.best(cost="time")


@pytest.mark.parametrize("metric", ["distance", "objective", "own"])
def test_rounding_errors_do_not_decide(metric):
    curves = {1: np.array([1, 1e-6, 1e-13, 1e-16]), 2: np.array([1, 1e-13, 9e-16, 9e-16])}
    runs = [run(lr, errors, objective=0.5 + errors, own=errors) for lr, errors in curves.items()]
    assert choose(runs, metric) == 2


@pytest.mark.parametrize("stop", [{"gap": 0.01}, {"distance": 0.1}, None], ids=str)
def test_stop_is_the_target_also_if_it_is_a_function(stop):
    curves = {1: np.array([1, 0.5, 0.11, 0.05]), 2: np.array([1, 0.3, 0.09])}
    runs = [run(lr, errors, "stopped", stop=stop, gap=errors**2) for lr, errors in curves.items()]
    assert choose(runs) == 2
    assert Comparison(runs, {}).ranking()[0].steps_to_target == 2


def test_a_stop_on_a_budget_is_no_target():
    assert choose([run(1, [1, 0.5, 0.2, 0.1], "stopped"), run(2, [1, 0.3], "stopped")]) == 1


@pytest.mark.parametrize("status", ["completed", "diverged"])
def test_a_lucky_seed_does_not_decide(status):
    steady = [run(1, [1, 0.8, 0.4], seed=seed) for seed in range(3)]
    risky = [run(2, [1, 0.1, 0.1], seed=0), run(2, [1, 0.1, 0.1], seed=1)]
    assert choose([*risky, run(2, [1, 0.1, 0.6], status, 2), *steady], target=0.5) == 1


@pytest.mark.slow
def test_a_figure_shows_the_setting_of_its_table():
    from matplotlib.figure import Figure

    for metric, target, best in [("gap", None, 2), ("distance", None, 1), ("distance", 0.5, 2)]:
        axes = Comparison([SLOW, BIASED], {}).plot(metric, ax=Figure().add_subplot(), target=target)
        assert axes.lines[0].get_label() == f"A, lr={best}"
        assert choose([SLOW, BIASED], metric, target=target) == best


def test_a_loss_that_rises_is_still_minimized():
    runs = [run(1, [1, 1], test_loss=[1, 2]), run(2, [1, 1], test_loss=[1, 3])]
    with pytest.warns(AdviceWarning, match="lower test_loss counts as better"):
        assert choose(runs, "test_loss") == 1


def test_a_direction_that_contradicts_the_runs_is_refused():
    comparison = Comparison([run(1, [1, 1], psnr=[-2, -1]), run(2, [1, 1], psnr=[-2, 30])], {})
    for method in (comparison.table, comparison.best, comparison.ranking):
        with pytest.raises(ArgumentError, match="lower psnr counts as better, but most runs raise"):
            method("psnr")
    assert choose(comparison.runs, "psnr", maximize=False) == 1
    assert choose(comparison.runs, "psnr", target=20, maximize=True) == 2
    assert comparison.best("psnr", target=20, maximize=True).runs[0].row()["steps_to"] == 1
