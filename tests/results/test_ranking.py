"""The table, the figures and the report of a comparison, from runs with known numbers."""

import math
import re
import sys

import numpy as np
import pytest
from scipy import stats

from dectool import Comparison
from dectool.comparison import Run
from dectool.comparison._significance import judge, welch
from dectool.errors import ArgumentError


def runs(name, finals, seconds=1.0, metric="val", network="net", **settings):
    """Return runs whose metric falls linearly from 5 to a final value in 10 steps."""
    steps = np.arange(1.0, 11.0)
    costs = {"step": steps, "time": seconds * steps, "bytes": 8 * steps, "exposed": steps / 4}
    return [
        Run(
            *(name, "ring", network, "none", seed),
            status="completed" if math.isfinite(final) else "diverged",
            records={**costs, metric: 5 + (final - 5) * steps / 10},
            settings=settings,
            training=True,
            output="<script>alert(1)</script>\x1b[31m red\nold\rnew",
        )
        for seed, final in enumerate(finals)
    ]


STUDY = Comparison(
    [
        *runs("ddp", [2.0, 2.1, 1.9], 10.0, lr=0.1),
        *runs("ddp", [1.0, 1.0, math.inf], 10.0, lr=0.3),
        *runs("fast", [3.0, 3.1, 3.2], lr=0.1),
        *runs("fast", [1.0, 1.1, 0.9], lr=0.3),
        *runs("equal", [2.05, 2.0, 1.9], 10.0, lr=0.1),
        *runs("poor", [3.4, 3.45, 3.3], 2.0, lr=0.1),
        *runs("no communication", [3.3, 3.4, 3.6], 0.5, lr=0.1),
    ],
    {"problem": "<b>", "metric": "val", "assumptions": ["a & b"], "command": "dectool <x>"},
)


def test_each_strategy_stands_at_its_best_setting_against_the_baselines_worst_seed():
    assert (STUDY.ranking().target, STUDY.ranking()["fast"].speedup) == (2.1, 10.0)
    ranking = STUDY.ranking(target=2.1)
    assert [one.strategy for one in ranking][:3] == ["fast", "ddp", "equal"]
    assert (ranking["ddp"].settings, ranking["fast"].settings) == ({"lr": 0.1}, {"lr": 0.3})
    fast, poor = ranking["fast"], ranking["poor"]
    assert (fast.steps, fast.speedup, fast.bytes, fast.exposed) == ((8, 8, 8), 12.5, 80, 0.25)
    # The baseline passes 3.45 after 6, 6 and 5 steps of 10 s; this strategy after 20 s.
    assert (poor.time_to_target, poor.level, poor.speedup) == (math.inf, 3.45, 3.0)
    verdicts = [ranking[name].final_verdict for name in ("ddp", "fast", "equal", "poor")]
    assert verdicts == ["baseline", "better", "within noise", "worse"]
    text = " ".join(str(STUDY).split())
    assert "2.000 (1.900 to 2.100)" in text
    assert "Diverged: (ddp, lr=0.3, seed 2)" in text
    assert "Within noise of training without communication: poor." in text
    assert "own training loss" not in text
    assert STUDY.ranking(baseline="poor", target=4.0)["fast"].steps == (3, 3, 3)


def test_noise_is_judged_as_by_welchs_test():
    rng, seen = np.random.default_rng(0), set()
    for _ in range(60):
        a, b = rng.normal(0, 1, 3), rng.normal(rng.uniform(-5, 5), rng.uniform(0.1, 2), 5)
        test = stats.ttest_ind(a, b, equal_var=False)
        sign = "better" if test.statistic < 0 else "worse"
        seen.add(verdict := judge(a, b, 1))
        assert verdict == (sign if test.pvalue < 0.05 else "within noise")
    assert len(seen) == 3


def test_noise_is_judged_without_the_slow_import_of_scipy_stats(monkeypatch):
    monkeypatch.delattr("scipy.stats")
    monkeypatch.setitem(sys.modules, "scipy.stats", None)
    assert welch([1.0, 1.1, 1.2], [2.0, 2.1, 2.3], 1) == "better"


def test_times_that_do_not_vary_differ_unless_they_are_equal():
    found = [welch([1.0, 1.0], [other, other], 1) for other in (0.5, 1.0, 2.0)]
    assert found == ["worse", "within noise", "better"]


@pytest.mark.parametrize(("finals", "words"), [([2.0], "one seed"), ([2.0] * 3, "same value")])
def test_without_differing_seeds_no_difference_is_claimed(finals, words):
    both = [*runs("a", finals, metric="loss"), *runs("b", [1.0] * len(finals), metric="loss")]
    ranking = Comparison(both, {}).ranking()
    assert ranking["b"].final_verdict == "noise unknown"
    assert words in " ".join(ranking.notes)
    assert "own training loss" in " ".join(ranking.notes)


def test_higher_accuracy_is_better():
    both = [*runs("a", [8, 8.1], metric="val_acc"), *runs("b", [11, 11.1], metric="val_acc")]
    comparison = Comparison(both, {"metric": "val_acc"})
    first = comparison.ranking()[0]
    assert (first.strategy, first.steps, first.final_verdict) == ("b", (5, 5), "better")
    assert comparison.ranking(maximize=False)["b"].final_verdict == "worse"


def test_simulated_and_real_runs_share_a_table_and_a_file(tmp_path):
    real = Comparison([*runs("ddp", [2.0], 11.0, network="real", lr=0.1)], {})
    both = Comparison.load((STUDY + real).save(tmp_path / "both.json"))
    times = {one.network: one.time_to_target for one in both.ranking() if one.strategy == "ddp"}
    assert times == {"net": 100.0, "real": 110.0}
    assert both.select(strategy="fast", lr=0.3, seed=0).runs[0].row()["time_to"] == 8.0
    assert str(both) == str(STUDY + real)
    with pytest.raises(ArgumentError, match="both comparisons have the run"):
        STUDY + STUDY


@pytest.mark.slow
def test_figures_and_report(tmp_path):
    pyplot = pytest.importorskip("matplotlib.pyplot")
    axes = STUDY.plot()
    np.testing.assert_allclose(axes.lines[1].get_xydata()[-1], [10.0, 1.0])
    assert max(band.zorder for band in axes.collections) < min(one.zorder for one in axes.lines)
    lines = {line.get_label(): line for line in STUDY.plot_sweep("lr").lines}
    np.testing.assert_allclose(lines["fast"].get_xydata(), [[0.1, 3.1], [0.3, 1.0]])
    pyplot.close("all")
    page = STUDY.to_html(tmp_path / "report.html").read_text()
    assert "&lt;script&gt;alert(1)&lt;/script&gt; red\nnew" in page
    assert not any(tag in page for tag in ("<script", "<b>", "<x>", 'src="http'))
    assert (page.count("<img"), page.count("a &amp; b")) == (4, 1)
    assert re.findall("<figcaption>(\\w+ \\w+)", page) == [
        *("Against time", "Against steps", "Time of", "Final val"),
    ]


@pytest.mark.slow
def test_a_report_has_no_figure_that_only_rescales_another(tmp_path):
    pytest.importorskip("matplotlib")
    same_pace = Comparison([*runs("a", [2.0], 3.0), *runs("b", [1.0], 3.0)], {"metric": "val"})
    page = same_pace.to_html(tmp_path / "report.html").read_text()
    assert "Against time" in page
    assert "Against steps" not in page


@pytest.mark.slow
def test_tables_have_words_and_units(tmp_path):
    pytest.importorskip("matplotlib")
    both = [*runs("a", [2.0], 1 / 3, metric="val_loss"), *runs("b", [3.0], 1e-6, metric="val_loss")]
    study = Comparison(both, {"metric": "val_loss", "problem": ""})._with_target()
    page = study.to_html(tmp_path / "report.html").read_text()
    cells = re.findall("<t[hd] [^>]*>([^<]*)", page)
    assert {"strategy", "final val loss", "time to target", "not reached"} <= {*cells}
    assert {"3.33 s", "10 us"} <= {*cells}
    assert "_" not in "".join(cells) + str(study) + re.sub("<[^>]*>", "", study._repr_html_())
