"""Trajectories, means over seeds, and formulas in labels."""

from itertools import combinations

import numpy as np
import pytest
from matplotlib.figure import Figure

import dectool
from dectool import algorithms, problems, topology
from dectool._display import _live_curve
from dectool.errors import ArgumentError

PROBLEM = problems.Quadratic(np.ones((3, 2)), np.ones((3, 2))).with_noise(1.0)
METRICS = {"MSD": lambda X: ((X - 1) ** 2).sum(axis=1), "x": lambda X: X}


def experiment(method, seed, lr=0.5):
    return dectool.solve(method(lr), PROBLEM, steps=60, seed=seed, metrics=METRICS)


def compare(methods, graph=None, **options):
    options = {"steps": 60, "metrics": METRICS, "processes": 1, **options}
    return dectool.compare(methods, PROBLEM, topologies=[graph or topology.ring(3)], **options)


def new_axes():
    return Figure().add_subplot()


def test_an_array_has_a_line_for_each_entry():
    history = experiment(algorithms.ATC, 0)
    axes = history.plot("x", ax=new_axes(), label=["$u$", "v"])
    assert [text.get_text() for text in axes.get_legend().get_texts()] == ["$u$", "v"]
    drawn = [line.get_ydata() for line in axes.lines]
    np.testing.assert_array_equal(drawn, history["x"].reshape(61, 6).T)
    assert (axes.get_yscale(), len({line.get_color() for line in axes.lines})) == ("linear", 2)


@pytest.mark.slow
@pytest.mark.parametrize("is_study", [False, True])
def test_every_figure_over_seeds_can_show_the_mean(is_study):
    grid = {"lr": [0.5]}
    if is_study:
        result = dectool.study(experiment, {algorithms.ATC: grid}, seeds=5, processes=1)
    else:
        result = compare([algorithms.ATC(0.5)], sweep=grid, seeds=range(5))
    values, iterates = (np.array([run.records[name] for run in result]) for name in METRICS)
    axes = result.plot("MSD", ax=new_axes(), average="mean")
    np.testing.assert_allclose(axes.lines[0].get_ydata(), values.mean(axis=0))
    (band,) = axes.collections
    corners = band.get_paths()[0].vertices
    error = values[:, -1].std(ddof=1) / np.sqrt(5)
    assert np.ptp(corners[corners[:, 0] == 60, 1]) == pytest.approx(2 * error)
    assert band.get_edgecolor()[0, 3] == 0  # a noisy band has no outline
    sweep = result.plot_sweep("lr", "MSD", ax=new_axes(), average="mean")
    assert sweep.lines[0].get_ydata() == pytest.approx([values[:, -1].mean()])
    lines = result.plot("x", ax=new_axes(), average="mean").lines
    np.testing.assert_allclose(lines[5].get_ydata(), iterates[:, :, 2, 1].mean(axis=0))
    with pytest.raises(ArgumentError, match="average='avg'"):
        result.plot(average="avg")


@pytest.mark.slow
def test_only_valid_formulas_of_the_users_code_are_typeset(tmp_path):
    long = "$" + " + ".join([r"\alpha_k"] * 12) + "$"
    names = {r"$\sigma = 10$": None, long: None, r"$\nope$": r"\$\nope\$", "for $5": r"for \$5"}
    (tmp_path / "a$b$.txt").write_text("0 1\n1 2\n2 0\n")
    graph = topology.load(tmp_path / "a$b$.txt", directed=False)
    axes = compare(dict.fromkeys(names, algorithms.ATC(0.5)), graph, steps=2).plot(ax=new_axes())
    axes.figure.savefig(tmp_path / "figure.png")
    expected = [shown or name for name, shown in names.items()]
    assert [text.get_text() for text in axes.get_legend().get_texts()] == expected
    assert axes.lines[0].get_label() == r"$\sigma = 10$, a\$b\$"


@pytest.mark.slow
def test_a_live_curve_starts_late_and_takes_a_fiftieth_of_the_time(monkeypatch):
    clock = [0.0]
    drawn = []

    class Handle:
        def update(self, picture, **options):
            drawn.append((clock[0], "image/png" in picture))
            clock[0] += 0.5
            return self

    monkeypatch.setattr(_live_curve, "time", type("Time", (), {"monotonic": lambda: clock[0]}))
    monkeypatch.setattr("IPython.display.display", Handle().update)
    curve = _live_curve.LiveCurve("step")
    for step in range(3200):
        clock[0] += 1 / 64
        curve.add({"step": step, "gap": 0.99**step}, "gap")
    curve.close()
    assert drawn == [(3, True), (28, True), (51, False)]
    steps, values = curve._axes.lines[0].get_data()
    assert len(steps) <= 1000
    np.testing.assert_allclose(values, 0.99**steps)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("x", "along", "values"),
    [
        ("step", (0, 20_000), (1.0, 1e-9)),
        ("step", (0, 10**7), (1e90, 1e-200)),
        ("step", (10**6, 10**6 + 20), (1.234e-5, 1.1e-5)),
        ("step", (0, 1), (3.0, 3.0)),
        ("time", (0.0, 1.75e-4), (0.69315, 0.69314)),
        ("time", (0.0, 175_000.0), (-123_456.7, -123_456.9)),
        ("time", (3600.0, 3600.01), (-0.012345, -0.012385)),
    ],
)
def test_the_labels_of_a_live_curve_are_distinct_and_apart(monkeypatch, x, along, values):
    monkeypatch.setattr(_live_curve, "_DELAY", 0.0)
    monkeypatch.setattr("IPython.display.display", lambda picture, **options: None)
    curve = _live_curve.LiveCurve(x)
    for position, value in zip(along, values, strict=True):
        curve.add({x: position, "consensus_error": value}, "consensus_error")
    axes, texts = curve._axes, []
    for axis in (axes.xaxis, axes.yaxis):
        low, high = axis.get_view_interval()
        ticks = zip(axis.get_ticklocs(), axis.get_ticklabels(), strict=True)
        labels = [label for position, label in ticks if low <= position <= high]
        assert len({label.get_text() for label in labels}) == len(labels) >= 2
        texts += [*labels, axis.label, axis.offsetText]
    boxes = [text.get_window_extent() for text in texts if text.get_text()]
    assert not any(a.padded(2).overlaps(b) for a, b in combinations(boxes, 2))
    assert all(axes.figure.bbox.count_contains(box.corners()) == 4 for box in boxes)
