"""Plots: their contents, also on given axes, without opening a window."""

import dataclasses
import io
import itertools
import math

import matplotlib as mpl
import numpy as np
import pytest
from matplotlib.collections import LineCollection, PathCollection
from matplotlib.colors import to_hex, to_rgb, to_rgba
from matplotlib.figure import Figure
from matplotlib.patches import FancyArrowPatch

import dectool
from dectool import algorithms, plotting, problems, sim, theory, topology
from dectool.comparison import Comparison, Run
from dectool.errors import ArgumentError, MissingDependencyError
from dectool.metrics import COLUMNS
from dectool.plotting import draw_topology, literal
from dectool.plotting._line_styles import COLORS

mpl.use("Agg")


@pytest.fixture
def ax():
    return Figure().subplots()


@pytest.fixture(autouse=True)
def _closed():
    from matplotlib import pyplot

    yield
    pyplot.close("all")


@pytest.fixture(scope="module")
def history():
    problem = problems.Quadratic.random(8, 2, seed=1)
    return dectool.solve(
        algorithms.EXTRA(lr=0.05),
        problem,
        topology=topology.ring(8),
        steps=40,
        compute=dectool.sim.Exponential(1e-3),
    )


@pytest.fixture(scope="module")
def sweep():
    return dectool.compare(
        {"DGD": algorithms.DGD(lr=0.05), "D2": algorithms.D2(lr=0.05)},
        lambda seed: problems.Quadratic.random(8, 2, seed=seed),
        topologies={"ring": topology.ring(8), "lazy": topology.ring(8).lazy()},
        networks={"ideal": None, "slow": dectool.sim.AlphaBeta(1e-3)},
        seeds=range(3),
        steps=20,
        processes=1,
    )


@pytest.mark.slow
def test_history(history):
    axes = history.plot()
    (line,) = axes.lines
    assert line.get_xdata().tolist() == history["step"].tolist()
    assert line.get_ydata().tolist() == history["distance"].tolist()
    assert axes.get_yscale() == "log"
    assert (axes.get_xlabel(), axes.get_ylabel()) == ("step", "distance to $x^*$")
    assert axes.get_legend().get_texts()[0].get_text() == "EXTRA, ring of 8"
    axes.figure.canvas.draw()


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("x", ["step", "time", "bytes", "messages"])
def test_history_over(history, ax, x):
    assert history.plot("distance", x, ax=ax) is ax
    assert ax.lines[0].get_xdata().tolist() == history[x].tolist()


def test_the_key_stands_below_the_name_of_the_axis(history):
    axes = history.plot()
    axes.figure.canvas.draw()
    name, key = axes.xaxis.label.get_window_extent(), axes.get_legend().get_window_extent()
    assert key.y1 <= name.y0 + 1.0


@pytest.mark.slow
def test_line_is_passed_on(history, ax):
    history.plot(ax=ax, color="red", label="mine", linewidth=3)
    assert ax.lines[0].get_color() == "red"
    assert ax.lines[0].get_label() == "mine"


def test_what_has_no_logarithm_is_left_out(history, ax):
    history.plot("consensus_error", ax=ax)
    assert ax.lines[0].get_xdata()[0] == 1
    history.plot("change", ax=ax)
    assert np.isfinite(ax.lines[1].get_ydata()).all()


@pytest.mark.slow
def test_what_is_not_finite_is_left_out(history, ax):
    lost = dectool.History(history.records, history.state, history.x0, "diverged", history.about)
    lost.records["distance"] = np.array([1.0, 1e200, np.inf, np.nan] + [np.nan] * 37)
    lost.plot(ax=ax)
    assert ax.lines[0].get_ydata().tolist() == [1.0, 1e200]
    ax.figure.draw_without_rendering()


def test_unknown_column(history, ax):
    for names in (("gpa",), ("gap", "tiem")):
        with pytest.raises(
            ArgumentError, match=r"no column '.*'; did you mean .* Available: step, "
        ):
            history.plot(*names, ax=ax)


@pytest.mark.parametrize(
    "graph",
    [
        topology.ring(8),
        topology.exponential(8),
        topology.ring(1),
        topology.star(8, weights="best_constant"),
        topology.one_peer_exponential(8).at(1),
        topology.ring(100),
    ],
    ids=lambda graph: graph.name,
)
def test_topology(graph, ax):
    assert draw_topology(graph, ax=ax) is ax
    ax.figure.canvas.draw()
    assert graph.name in ax.get_title()
    assert f"{graph.spectral_gap:.4g}" in ax.get_title()
    assert len(ax.texts) == (graph.size if graph.size <= 64 else 0)


@pytest.mark.parametrize(
    ("schedule", "edges", "text"),
    [
        (topology.one_peer_exponential(8, symmetric=True), 12, "all 3 steps"),
        (topology.random_matching(topology.ring(8), seed=1), 8, "the first 64 steps"),
    ],
)
def test_all_steps_of_a_schedule(schedule, edges, text, ax):
    draw_topology(schedule, ax=ax)
    assert ax.get_title() == f"{schedule.name}\n{text}"
    (lines,) = (found for found in ax.collections if hasattr(found, "get_segments"))
    assert len(lines.get_segments()) == edges
    if schedule.period:
        # Each of the 12 edges has weight 1/2 in one of 3 steps.
        np.testing.assert_allclose(lines.get_linewidths(), 4.0 / 6 + 0.3)


def test_topology_on_new_axes():
    assert draw_topology(topology.ring(4)).get_title().startswith("ring of 4")


def test_comparison(sweep, ax):
    assert sweep.plot(ax=ax) is ax
    labels = [line.get_label() for line in ax.lines]
    # D2 is refused on the ring.
    assert labels == [
        "DGD, ring, ideal",
        "DGD, ring, slow",
        "DGD, lazy, ideal",
        "DGD, lazy, slow",
        "D2, lazy, ideal",
        "D2, lazy, slow",
    ]
    assert len(ax.collections) == 6
    runs = sweep.select(algorithm="DGD", topology="ring", network="ideal")
    distances = np.array([run.records["distance"] for run in runs])
    np.testing.assert_allclose(ax.lines[0].get_ydata(), np.median(distances, axis=0))
    # Of three values, a quartile is half way from the median to an end.
    ends = (np.sort(distances, axis=0)[[0, 2]] + np.median(distances, axis=0)) / 2
    (band,) = ax.collections[0].get_paths()
    np.testing.assert_allclose(band.get_extents().ymin, ends.min())
    np.testing.assert_allclose(band.get_extents().ymax, ends.max())
    ax.figure.canvas.draw()


def test_styles_of_a_comparison(sweep, ax):
    sweep.plot(ax=ax)
    by_label = {line.get_label(): line for line in ax.lines}
    ring, lazy = by_label["DGD, ring, ideal"], by_label["DGD, lazy, ideal"]
    slow, other = by_label["DGD, ring, slow"], by_label["D2, lazy, ideal"]
    assert to_rgba(ring.get_color()) == to_rgba(slow.get_color())
    assert to_rgba(ring.get_color()) != to_rgba(other.get_color())
    assert lazy.get_linestyle() == other.get_linestyle() != ring.get_linestyle()
    assert slow.get_marker() != ring.get_marker()


@pytest.mark.slow
def test_comparison_over_time(sweep, ax):
    runs = sweep.select(algorithm="DGD", topology="ring", network="slow")
    runs.plot("distance", "time", ax=ax)
    np.testing.assert_allclose(ax.lines[0].get_xdata()[-1], 20 * 1e-3)
    assert ax.lines[0].get_label() == "DGD, ring"
    assert ax.get_xlabel() == "time [s]"
    runs.plot("distance", "seconds", ax=ax)
    assert ax.lines[1].get_xdata().tolist() == ax.lines[0].get_xdata().tolist()


def test_comparison_of_one_seed_has_no_band(sweep, ax):
    sweep.select(seed=0).plot(ax=ax, linewidth=1)
    assert len(ax.collections) == 0


def test_comparison_of_refused_runs_only(sweep, ax):
    sweep.select(status="refused").plot(ax=ax)
    assert len(ax.lines) == 0
    assert ax.get_legend() is None


def test_comparison_of_an_unknown_column(sweep, ax):
    for names in (("gpa",), ("gap", "tiem")):
        with pytest.raises(ArgumentError, match=r"no column '.*'; did you mean"):
            sweep.plot(*names, ax=ax)


def test_without_matplotlib(history, sweep, monkeypatch):
    import importlib

    def without(name):
        raise ImportError(name)

    monkeypatch.setattr(importlib, "import_module", without)
    draws = (history.plot, sweep.plot, topology.ring(4).plot, sim.Trace(1).plot, plotting.style)
    for draw in draws:
        with pytest.raises(MissingDependencyError, match=r"pip install '.\[plot\]'"):
            draw()


@pytest.mark.parametrize("name", ["a$b$c", r"\frac", "_mine_", r"\$x$", "$", "x^2"])
def test_names_are_drawn_letter_by_letter(ax, name):
    """A label that is text is as wide as the same one where formulas are off, and in the legend."""
    ax.plot([0, 1], label=literal(name))
    (shown,) = ax.legend().get_texts()
    plain = ax.text(0, 0, name, fontsize=shown.get_fontsize(), parse_math=False)
    blank = ax.text(0, 0, " ", fontsize=shown.get_fontsize())
    ax.figure.canvas.draw()
    margin = blank.get_window_extent().width if name.startswith("_") else 0
    assert shown.get_window_extent().width == pytest.approx(
        plain.get_window_extent().width + margin, abs=1
    )


def looks(ax):
    """What tells each line apart by eye."""
    return [
        (
            to_hex(line.get_color()),
            str(line._unscaled_dash_pattern),
            line.get_marker(),
            line.get_fillstyle() if line.get_marker() else "",
        )
        for line in ax.lines
    ]


def made(*names, seeds=1, time=1.0):
    """Return a comparison of straight lines, one for each combination of names."""
    along = np.arange(20.0)
    runs = []
    for number, key in enumerate(itertools.product(*names)):
        for seed in range(seeds):
            records = dict.fromkeys(COLUMNS, np.exp(-along / (number + 1 + seed)))
            records |= {"step": along, "time": time * along, "bytes": 1e5 * along}
            runs.append(Run(*key, seed, "completed", records=records))
    return Comparison(runs, {"problem": "made"})


def numbered(word, many):
    return [f"{word} {i}" for i in range(many)]


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "many",
    [(12, 5, 1, 1), (1, 30, 1, 1), (7, 13, 1, 1), (9, 4, 3, 2), (45, 1, 2, 1)],
    ids=str,
)
def test_no_two_curves_look_alike(many, ax):
    words = ("method", "graph", "network", "compute")
    comparison = made(*(numbered(*pair) for pair in zip(words, many, strict=True)))
    comparison.plot(ax=ax)
    assert len(ax.lines) == math.prod(many)
    assert len(set(looks(ax))) == len(ax.lines)


@pytest.mark.slow
def test_histories_on_the_same_axes_look_different(history, ax):
    for _ in range(9):
        history.plot(ax=ax)
    assert len(set(looks(ax))) == 9


def test_the_key_has_a_part_for_colors_and_one_for_dashes(ax):
    graphs = ["ring", "torus", "star"]
    made(numbered("method", 3), graphs, ["ideal"], ["none"]).plot(ax=ax)
    key = ax.get_legend()
    texts = [text.get_text() for text in key.get_texts()]
    assert [text for text in texts if text] == [
        *("algorithm", *numbered("method", 3)),
        *("topology", *graphs),
    ]
    shown = dict(zip(texts, key.legend_handles, strict=True))
    by_label = {line.get_label(): line for line in ax.lines}
    for method, graph in itertools.product(numbered("method", 3), graphs):
        line = by_label[f"{method}, {graph}"]
        assert line.get_color() == shown[method].get_color()
        assert line.get_linestyle() == shown[graph].get_linestyle()


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("word", "layout"),
    [
        ("DGD", None),
        ("SemiATCGradientTracking", "constrained"),
        ("SemiATCGradientTracking", "tight"),
        ("a long name of a method " * 4, None),
    ],
    ids=["short", "long", "long and tight", "lines"],
)
def test_the_key_is_in_the_picture_and_off_the_curves_in_a_column(word, layout):
    figure = Figure(figsize=(3.4, 2.6), layout=layout)
    ax = figure.subplots()
    many = 12 if len(word) < 30 else 2
    made(numbered(word, many), numbered("graph", 5), ["ideal"], ["none"]).plot(x="bytes", ax=ax)
    figure.draw_without_rendering()
    key, frame = ax.get_legend().get_window_extent(), ax.get_window_extent()
    written = ax.xaxis.get_tightbbox()
    assert key.y1 <= written.y0 < frame.y0
    assert figure.bbox.x0 <= key.x0 < key.x1 <= figure.bbox.x1 + 1
    assert figure.bbox.y0 <= key.y0
    assert frame.height > 0.2 * figure.bbox.height


def test_what_was_on_the_axes_stays_in_the_key(ax):
    ax.plot([0, 10], [1, 1e-2], label="theory")
    made(numbered("method", 2), ["ring"], ["ideal"], ["none"]).plot(ax=ax)
    texts = [text.get_text() for text in ax.get_legend().get_texts()]
    assert {"theory", *numbered("method", 2)} <= set(texts)


@pytest.mark.slow
def test_bytes_have_units(ax):
    comparison = made(["a", "b"], ["ring"], ["ideal"], ["none"])
    comparison.plot(x="bytes", ax=ax)
    ax.figure.canvas.draw()
    written = {tick.get_text() for tick in ax.get_xticklabels()}
    assert {"500 kB", "1 MB"} <= written
    ax.clear()
    comparison.plot("bytes", ax=ax)
    ax.figure.canvas.draw()
    assert {"100 kB", "1 MB"} <= {tick.get_text() for tick in ax.get_yticklabels()}


def test_seconds_of_a_run_without_a_clock(ax):
    problem = problems.Averaging(np.eye(4))
    timeless = dectool.solve(algorithms.Gossip(), problem, topology=topology.ring(4), steps=3)
    with pytest.raises(ArgumentError, match=r'x="time", but this run has no timing.*network='):
        timeless.plot(x="seconds", ax=ax)
    with pytest.raises(ArgumentError, match=r'y="time", but the run a, ring, ideal, none has no'):
        made(["a"], ["ring"], ["ideal"], ["none"], time=0.0).plot("time", ax=ax)
    assert len(ax.lines) == 0


def test_bands_have_the_color_and_the_dash_of_their_curve(ax):
    made(["a", "b"], ["ring", "star"], ["ideal"], ["none"], seeds=3).plot(ax=ax, linewidth=0.6)
    styles = set()
    for line, band in zip(ax.lines, ax.collections, strict=True):
        (color,), (dashes,) = band.get_edgecolor(), band.get_linestyle()
        assert to_hex(color) == to_hex(band.get_facecolor()[0]) == to_hex(line.get_color())
        assert (dashes[1] is None) == (line.get_linestyle() == "-")
        styles.add((to_hex(color), str(dashes)))
    assert len(styles) == 4


# Linear RGB as dichromats see it: Machado, Oliveira and Fernandes (2009), severity 1.
SEEN = {
    "all colors": np.eye(3),
    "protanopia": [
        [0.152286, 1.052583, -0.204868],
        [0.114503, 0.786281, 0.099216],
        [-0.003882, -0.048116, 1.051998],
    ],
    "deuteranopia": [
        [0.367322, 0.860646, -0.227968],
        [0.280085, 0.672501, 0.047413],
        [-0.011820, 0.042940, 0.968881],
    ],
}


def lab(colors, seen):
    """Return CIELAB coordinates, in which a distance of 2.3 is just noticeable."""
    encoded = np.array([to_rgb(color) for color in colors])
    linear = np.where(encoded > 0.04045, ((encoded + 0.055) / 1.055) ** 2.4, encoded / 12.92)
    linear = np.clip(linear @ np.transpose(seen), 0.0, 1.0)
    to_xyz = [[0.4124, 0.3576, 0.1805], [0.2126, 0.7152, 0.0722], [0.0193, 0.1192, 0.9505]]
    xyz = linear @ np.transpose(to_xyz) / [0.9505, 1.0, 1.089]
    x, y, z = np.where(xyz > 0.008856, np.cbrt(xyz), 7.787 * xyz + 16 / 116).T
    return np.stack([116 * y - 16, 500 * (x - y), 200 * (y - z)], axis=1)


@pytest.mark.parametrize("kind", SEEN)
def test_colors_differ_for_the_color_blind(kind):
    found = lab([*COLORS, "white"], SEEN[kind])
    apart = [np.linalg.norm(a - b) for a, b in itertools.combinations(found, 2)]
    assert min(apart) > 5 * 2.3


def dots(ax):
    (found,) = (part for part in ax.collections if isinstance(part, PathCollection))
    return np.asarray(found.get_offsets())


@pytest.mark.parametrize("graph", [topology.torus(3, 5), topology.torus(3, 5).lazy()])
def test_a_torus_is_a_grid(graph, ax):
    graph.plot(ax=ax)
    np.testing.assert_allclose(dots(ax), [(c, -r) for r in range(3) for c in range(5)])
    inside, around = (part for part in ax.collections if isinstance(part, LineCollection))
    assert len(inside.get_segments()) == 3 * 4 + 5 * 2
    # Two ends of each edge that runs around.
    assert len(around.get_segments()) == 2 * (3 + 5)


def test_trees_stars_and_cubes_have_their_shape(ax):
    topology.star(7).plot(ax=ax)
    np.testing.assert_allclose(np.linalg.norm(dots(ax), axis=1), [0, 1, 1, 1, 1, 1, 1])
    ax.clear()
    topology.tree(15).plot(ax=ax)
    depth = [int(math.log2(rank + 1)) for rank in range(15)]
    np.testing.assert_allclose(np.linalg.norm(dots(ax), axis=1), depth, atol=1e-12)
    for dimension in (3, 4, 5, 6):
        ax.clear()
        topology.hypercube(dimension).plot(ax=ax)
        at = dots(ax)
        # Parallel edges: every bit moves a rank the same way.
        for bit in range(dimension):
            moved = [at[i | 1 << bit] - at[i] for i in range(len(at)) if not i >> bit & 1]
            np.testing.assert_allclose(moved, np.broadcast_to(moved[0], np.shape(moved)))
        assert min(np.linalg.norm(a - b) for a, b in itertools.combinations(at, 2)) > 0.2


def test_arrows_point_to_receivers(ax):
    graph = topology.directed_ring(5)
    graph.plot(ax=ax)
    at = dots(ax)
    arrows = [patch for patch in ax.patches if isinstance(patch, FancyArrowPatch)]
    ends = {
        tuple(int(np.linalg.norm(at - end, axis=1).argmin()) for end in a._posA_posB)
        for a in arrows
    }
    assert ends == {(i, j) for i in range(5) for j in graph.out_neighbors(i)}


def test_a_trace_shows_work_and_messages(ax):
    def program(comm):
        comm.elapse(1.0 + comm.rank)
        comm.neighbor_allreduce(np.zeros(10))

    network = sim.AlphaBeta(latency=0.5)
    ring = topology.ring(4)
    trace = dectool.run(program, backend="sim", topology=ring, network=network, trace=True).trace
    assert trace.plot(ax=ax) is ax
    by_label = {part.get_label(): part for part in ax.collections}
    bars = [path.get_extents() for path in by_label["compute"].get_paths()]
    assert sorted((round((bar.y0 + bar.y1) / 2), bar.width) for bar in bars) == [
        (0, 1.0),
        (1, 2.0),
        (2, 3.0),
        (3, 4.0),
    ]
    sent = by_label["message"].get_segments()
    assert {(int(a[1]), int(b[1])) for a, b in sent} == {
        (i, j) for i in range(4) for j in ring.out_neighbors(i)
    }
    assert all(b[0] - a[0] == pytest.approx(0.5) for a, b in sent)
    texts = [text.get_text() for text in ax.get_legend().get_texts()]
    assert texts == ["compute", "communication", "waiting", "message"]


@pytest.mark.slow
def test_pdf_files_embed_truetype(history):
    before = mpl.rcParams["pdf.fonttype"]
    with plotting.style():
        own = Figure()
        own.text(0, 0, "step")
        written = [pdf_of(own)]
    assert own.get_size_inches().tolist() == pytest.approx([3.4, 2.55])
    written.append(pdf_of(history.plot().figure))
    for content in written:
        assert b"/FontFile2" in content
        assert b"/Type3" not in content
    assert mpl.rcParams["pdf.fonttype"] == before == 3


def pdf_of(figure):
    stream = io.BytesIO()
    figure.savefig(stream, format="pdf")
    return stream.getvalue()


def test_a_style_without_room():
    with pytest.raises(ArgumentError, match="height=0 must be above 0"):
        plotting.style(height=0)


def test_a_diverged_run_leaves_the_picture(ax):
    comparison = made(["good", "bad"], ["ring"], ["ideal"], ["none"])
    good, bad = comparison.runs
    grown = {**bad.records, "distance": 10.0 ** np.arange(20)}
    lost = dataclasses.replace(bad, status="diverged", records=grown)
    Comparison([good, lost], {}).plot(ax=ax)
    assert len(ax.lines[0].get_ydata()) == 20
    assert ax.lines[1].get_ydata().tolist() == [1.0, 10.0]


def test_measured_and_predicted_curves_share_their_colors(ax):
    x = np.arange(1.0, 5.0)
    curves = [theory.Curve(name, x, measured=1 / x, predicted=1 / x) for name in ("DGD", "ATC")]
    check = theory.Check.equal("rate", 1.0, 1.0, 1e-9)
    theory.Evidence("a claim", (check,), tuple(curves)).plot(ax=ax)
    texts = [text.get_text() for text in ax.get_legend().get_texts()]
    assert texts == ["DGD", "ATC", "measured", "predicted"]
    colors = [to_hex(line.get_color()) for line in ax.lines]
    assert colors == [COLORS[0].lower()] * 2 + [COLORS[1].lower()] * 2
