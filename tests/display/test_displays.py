"""Notebook displays of results: short tables, small pictures, and never an error."""

from __future__ import annotations

import math
import re
import sys
import time
from html.parser import HTMLParser
from typing import Any

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, topology
from dectool.comparison import Comparison, Run
from dectool.history import History
from dectool.metrics import COLUMNS

RING = topology.ring(4)
QUADRATIC = problems.Quadratic(h=np.arange(1.0, 5.0)[:, None], b=np.arange(4.0)[:, None])


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave pictures out of tests that do not ask for ``pictures``."""
    monkeypatch.setitem(sys.modules, "matplotlib.figure", None)


@pytest.fixture
def pictures(_quick: None, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.undo()
    return pytest.importorskip("matplotlib.pyplot", reason="needs the extra plot")


class Page(HTMLParser):
    """The cells of a display, and its text; every tag must be closed."""

    def __init__(self, shown: Any) -> None:
        super().__init__()
        self.rows: list[list[str]] = []
        self.text = ""
        self._open: list[str] = []
        html = shown._repr_html_()
        assert html is not None
        assert "color:" not in html
        self.feed(html)
        assert not self._open

    def handle_starttag(self, tag: str, attrs: Any) -> None:
        self._open.append(tag)
        if tag == "tr":
            self.rows.append([])
        elif tag in ("td", "th"):
            self.rows[-1].append("")

    def handle_endtag(self, tag: str) -> None:
        assert self._open.pop() == tag

    def handle_data(self, data: str) -> None:
        self.text += data
        if self._open and self._open[-1] in ("td", "th"):
            self.rows[-1][-1] += data


def history(records: int, **columns: Any) -> History:
    """Return a history of numbers that fall by half, or are as given."""
    found = {name: 0.5 ** np.arange(records) for name in COLUMNS}
    found |= {"step": np.arange(records), "time": np.zeros(records)}
    about = {"algorithm": "A<b>", "parameters": {"lr": 0.1}, "problem": "P", "topology": "T"}
    return History(found | columns, {"x": np.zeros((4, 1))}, np.zeros((4, 1)), "completed", about)


def test_a_history() -> None:
    page = Page(history(1000))
    assert page.text.startswith("A<b>(lr=0.1) on P, T: completed after 999 steps")
    assert page.rows[0] == ["step", "bytes", "gap", "distance", "consensus error"]
    steps = ["0", "1", "2", "... 994 more ...", "997", "998", "999"]
    assert [row[0] for row in page.rows[1:]] == steps
    assert page.rows[2][1:] == ["0.5"] * 4


def test_bytes_have_a_unit_only_in_the_display() -> None:
    sent = history(4, bytes=np.array([0.0, 1_234_567.0, math.inf, math.nan]))
    assert [row[1] for row in Page(sent).rows] == ["bytes", "0 B", "1.23 MB", "inf", "–"]
    assert sent["bytes"][1] == 1_234_567
    result = dectool.Result([0], 1.0, [1.0], 3, 1_200_000)
    assert "3 messages, 1.2 MB" in Page(result).text
    assert repr(result) == "<Result of 1 ranks: 1 s, 3 messages, 1200000 bytes>"
    trace = dectool.sim.Trace(2)
    trace.message(0, 1, 16_000, 0.0, 1.0, ("world", "message", 0))
    assert "1 messages, 16 kB" in Page(trace).text
    assert repr(trace).endswith("1 messages, 16000 bytes>")


def sending(algorithm: str, sent: float, seed: int = 0) -> Run:
    """Return a run that reaches a distance of 0 with this many bytes."""
    records = {name: np.array([1.0, 0.0]) for name in COLUMNS}
    records |= {"step": np.arange(2), "bytes": np.array([0.0, sent])}
    reached = {"step": 1, "time": 0.0, "bytes": sent, "messages": 1}
    return Run(algorithm, "T", "ideal", "none", seed, "completed", records=records, reached=reached)


def test_bytes_of_a_comparison() -> None:
    compared = Comparison([sending("A", 1.2e6), sending("B", 640.0)], {"problem": "P"})
    assert dict(Page(compared).rows) == {"algorithm": "bytes", "A": "1.2 MB", "B": "640 B"}
    assert compared.runs[0].row()["bytes_to"] == 1.2e6
    equal = Comparison([sending("A", 1.2e6), sending("B", 1.2e6)], {"problem": "P"})
    assert "bytes 1.2 MB" in Page(equal).text


def test_bytes_of_a_study() -> None:
    runs = [sending("A", 1.23e6), sending("A", 1.27e6, seed=1)]
    study = Comparison(runs, {"problem": "P", "across": {}}).best(target=0.5, cost="bytes")
    assert Page(study).rows[1] == ["A", "1.25 MB ± 28 kB"]
    assert "1.25e+06 ± 28284" in str(study)


def test_a_history_with_a_clock_shows_it() -> None:
    assert Page(history(3, time=np.arange(3.0))).rows[0][1] == "time [s]"


@pytest.mark.parametrize("records", [0, 1, 2])
def test_a_short_history(records: int) -> None:
    assert len(Page(history(records)).rows) == 1 + records


def test_a_history_without_numbers() -> None:
    nothing = dict.fromkeys(("gap", "distance", "consensus_error"), np.full(5, math.nan))
    assert Page(history(5, **nothing)).rows[0] == ["step", "bytes"]


@pytest.mark.filterwarnings("ignore:.*diverged")
def test_a_diverged_run_says_where() -> None:
    run = dectool.solve(algorithms.DGD(lr=9.0), QUADRATIC, topology=RING, steps=400)
    page = Page(run)
    assert "diverged" in page.text
    assert re.search(r"x of rank \d is not finite at step \d+", page.text)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*diverged")
def test_a_comparison() -> None:
    compared = dectool.compare(
        {"<i>one": algorithms.EXTRA(lr=0.1), "two": algorithms.DGD(lr=0.1)}
        | {"wild": algorithms.DGD(lr=9.0)},
        QUADRATIC,
        topologies={"ring": RING, "directed": topology.directed_ring(4)},
        steps=150,
        seeds=(0, 1),
        processes=1,
    )
    page = Page(compared)
    assert page.rows[0] == ["algorithm", "topology", "steps", "bytes", "gap", "consensus error"]
    assert [row[:2] for row in page.rows[1:]] == [
        ["<i>one", "ring"],
        ["two", "ring"],
        ["two", "directed"],
    ]
    reached = compared.select(algorithm="<i>one", topology="ring").runs[0].reached
    assert reached is not None
    assert page.rows[1][2] == str(int(reached["step"]))
    assert page.rows[2][2] == "–"
    assert "all runs: network ideal, compute none" in page.text
    assert "refused: <i>one on directed: " in page.text
    assert "must be symmetric" in page.text
    assert "diverged: wild on ring" in page.text


def test_a_diverged_run_shows_the_rank_of_its_warning() -> None:
    # Rank 2 overflows first, when the distances of all ranks are infinite.
    steep = problems.Quadratic(h=np.array([[1.0], [1.0], [1e3], [1.0]]), b=np.ones((4, 1)))
    with pytest.warns(RuntimeWarning, match=r"x of rank 2 at step \d+ is not finite"):
        run = dectool.solve(algorithms.DGD(lr=9.0), steep, topology=RING, steps=400)
    assert "x of rank 2 is not finite" in Page(run).text


def falling(algorithm: str, lr: int) -> Run:
    """Return a run whose distance shrinks the faster, the closer ``lr`` is to 6.1."""
    records = history(31, distance=10.0 ** (-np.arange(31) / (1 + abs(lr - 6.1)) * 1.15)).records
    return Run(
        algorithm, "T", "ideal", "none", 0, "completed", records=records, settings={"lr": lr}
    )


@pytest.mark.parametrize(("values", "rows"), [(9, 9), (12, 10)])
def test_a_sweep_shows_its_best_settings_and_what_ranks_them(values: int, rows: int) -> None:
    runs = [falling(algorithm, lr) for algorithm in "AB" for lr in range(values)]
    head, *body = Page(Comparison(runs, {"problem": "P"})).rows
    order = sorted(range(values), key=lambda lr: abs(lr - 6.1))[:rows]
    assert [row[:2] for row in body] == [[name, f"lr={lr}"] for name in "AB" for lr in order]
    assert head[2:4] == ["steps to distance 1e-10", "distance"]
    assert [body[0][2], body[-1][2]] == ["10", "–"]
    finals = [falling("A", lr).row()["distance"] for lr in order]
    assert [float(row[3]) for row in body[:rows]] == pytest.approx(finals, rel=0.01, abs=0)


def test_a_comparison_in_which_all_failed_or_nothing_ran() -> None:
    runs = [Run(f"A{i}", "T", "ideal", "none", 0, "refused", f"reason {i}") for i in range(40)]
    page = Page(Comparison(runs, {"problem": "P"}))
    assert not page.rows
    assert "reason 5... and 34 more reasons" in page.text
    assert Page(Comparison([], {"problem": "P"})).text == "Comparison on P: 0 runs ()"


def test_a_result_and_its_trace() -> None:
    def program(comm: Any) -> Any:
        comm.elapse(1.0 + comm.rank)
        return "<script>", comm.neighbor_allreduce(np.full(1000, float(comm.rank)))

    result = dectool.run(program, topology=RING, trace=True)
    page = Page(result)
    assert page.rows[0] == ["rank", "value", "time [s]"]
    assert page.rows[1][1].startswith("('<script>', array([")
    assert page.rows[4][2] == "4"
    traced = Page(result.trace)
    assert traced.rows[0] == ["rank", "compute [%]", "communication [%]", "waiting [%]", "idle [%]"]
    assert traced.rows[4] == ["3", "100", "0", "0", "0"]


def test_values_that_cannot_be_printed() -> None:
    class Odd:
        def __repr__(self) -> str:
            raise ValueError

    result = dectool.Result([Odd(), 1], 0.0, [0.0, 0.0], 0, 0)
    assert "Odd" in Page(result).rows[1][1]


def test_a_topology() -> None:
    page = Page(topology.star(5))
    rows = dict(page.rows)
    assert rows["neighbors"] == "1 to 4"
    assert float(rows["ρ"]) == pytest.approx(topology.star(5).rho, abs=1e-3)


def test_a_periodic_schedule() -> None:
    rows = dict(Page(topology.one_peer_exponential(8)).rows)
    facts = {"ranks": "8", "period": "3", "neighbors in a step": "1"}
    assert rows == facts | {"contraction of a period": "0"}
    twice = dict(Page(topology.periodic([RING, RING])).rows)
    assert float(twice["contraction of a period"]) == pytest.approx(RING.rho**2, abs=1e-3)


def test_a_random_schedule() -> None:
    rows = dict(Page(topology.random_matching(RING)).rows)
    assert (rows["period"], rows["steps"]) == ("none", "random, independent")
    assert rows["underlying graph"] == RING.name
    assert "neighbors in steps 0 to 5" in rows


def test_a_schedule_whose_function_fails() -> None:
    graphs = [RING, topology.star(4)]
    page = Page(topology.Schedule(lambda k: graphs[k], size=4, period=None, name="<b>short"))
    assert page.text.startswith("<b>short")
    assert dict(page.rows)["neighbors in steps 0 to 1"] == "1 to 3"
    assert "Step 2 raises IndexError" in page.text


def test_showing_a_schedule_changes_no_draw_and_has_no_effect() -> None:
    graphs = [RING, topology.star(4)]
    rng = np.random.default_rng(0)
    turns = iter(range(9))
    calls: list[int] = []
    inner = topology.Schedule(lambda k: graphs[rng.integers(2)], size=4, period=2, name="inner")
    before = np.random.get_state()[1:3]  # noqa: NPY002
    for make in (
        lambda k: graphs[rng.integers(2)],
        lambda k: graphs[np.random.randint(2)],  # noqa: NPY002
        lambda k: graphs[next(turns) % 2],
        lambda k: calls.append(k) or RING,
        lambda k: inner.at(k // 2),
    ):
        page = Page(topology.Schedule(make, size=4, period=3, name="own"))
        assert dict(page.rows) == {"ranks": "4", "period": "3"}
        assert "plot_steps()" in page.text
    assert rng.random() == np.random.default_rng(0).random()
    np.testing.assert_equal(np.random.get_state()[1:3], before)  # noqa: NPY002
    assert (next(turns), calls) == (0, [])


def test_a_large_schedule_computes_no_step() -> None:
    page = Page(topology.Schedule(lambda k: 1 / 0, size=10_000, period=10**9 - 1, name="large"))
    assert page.text == "largeranks10000period999999999"


@pytest.mark.timed
def test_large_ones_are_quick_and_short() -> None:
    n = 10_000
    result = dectool.Result([np.zeros(9)] * n, 1.0, np.linspace(0.5, 1.0, n).tolist(), 0, 0)
    trace = dectool.sim.Trace(n)
    for rank in range(n):
        trace.span(rank, "compute", 0.0, 1.0, "compute")
        trace.message(rank, 0, 8, 0.0, 1.0, ("world", "message", 0))
        trace.message(0, rank, 8, 0.0, 1.0, ("world", "message", 0))
    for shown in (result, trace, topology.ring(n), history(n)):
        began = time.perf_counter()
        assert len(Page(shown).rows) <= 9
        assert time.perf_counter() - began < 2.0


@pytest.mark.slow
def test_each_has_a_small_picture_that_pyplot_does_not_know(pictures: Any) -> None:
    before, size = pictures.get_fignums(), pictures.rcParams["font.size"]
    result = dectool.run(lambda comm: comm.elapse(1.0 + comm.rank), n=3, trace=True)
    records = {name: np.arange(1.0, 4.0) for name in COLUMNS}
    runs = [Run("A", "T", "ideal", "none", 0, "completed", records=records)]
    compared = Comparison(runs, {"problem": "P"})
    overflown = history(5, gap=np.array([1.0, 2.0, 4.0, math.inf, math.nan]))
    schedules = topology.one_peer_exponential(8), topology.random_matching(RING)
    for shown in (history(3), overflown, compared, result, result.trace, RING, *schedules):
        html = shown._repr_html_()
        assert html is not None
        assert html.count('width="326" height="230" src="data:image/png;base64,') == 1
        assert len(html) < 80_000
    assert (pictures.get_fignums(), pictures.rcParams["font.size"]) == (before, size)


def test_what_cannot_be_shown_is_left_to_its_repr() -> None:
    assert Comparison([], {})._repr_html_() is None
