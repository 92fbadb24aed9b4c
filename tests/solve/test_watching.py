"""Recorded arrays, and the records that ``on_record`` gets, are those of a plain loop."""

import re
import threading
from pathlib import Path

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, sim, topology
from dectool._solve.arguments import _record_interval
from dectool.errors import ArgumentError

pytestmark = pytest.mark.usefixtures("no_torch_in_workers")

N = 4
RING = topology.ring(N)
CENTERS = np.random.default_rng(0).normal(size=(N, 3))
RATES = np.full(N, 0.1)
STREAM = np.full((400, N), 0.1)
PROBLEM = problems.Quadratic(np.ones((N, 3)), CENTERS)
RATE_OF = {
    "batched": lambda comm, k: 0.1,
    "indexed": lambda comm, k: RATES[comm.rank],
    "indexed on another axis": lambda comm, k: STREAM[k, comm.rank],
    "lockstep after a late branch": lambda comm, k: 0.1 if k < 20 or comm.rank else 0.2 / 2,
    "lockstep after a late draw": lambda comm, k: 0.1 + (k > 20 and 0 * np.random.rand()),  # noqa: NPY002
    "per rank": lambda comm, k: 0.1 + (k > 20 and 0 * comm.split(0).size),
}
SLOW = [pytest.mark.slow, pytest.mark.processes]


def create_method(path):
    rate = RATE_OF.get(path)

    class Descent(algorithms.Algorithm):
        def init(self, comm, x, grad):
            return algorithms.State(x=x)

        def step(self, comm, s, grad):
            return s.replace(x=comm.neighbor_allreduce(s.x - rate(comm, grad.step) * grad(s.x)))

    return algorithms.ATC(0.1) if rate is None else Descent()


def loop(steps):
    iterates = [np.zeros((N, 3))]
    for _ in range(steps):
        iterates.append(RING.W @ (iterates[-1] - 0.1 * (iterates[-1] - CENTERS)))
    return np.array(iterates)


def solve(path="vectorized", **options):
    usual = {"topology": RING, "steps": 30, "metrics": {"x": lambda X: X}}
    return dectool.solve(options.pop("method", create_method(path)), PROBLEM, **usual | options)


def watch(path="vectorized", *, skipped=0, **options):
    """Return a history, after checking that on_record has got exactly its new records."""
    seen = []
    lock = threading.Lock()  # it cannot be pickled

    def on_record(record):
        with lock:
            seen.append(record)

    history = solve(path, on_record=on_record, **options)
    got = {name: np.array([record[name] for record in seen]) for name in seen[0]}
    np.testing.assert_equal(got, {name: history[name][skipped:] for name in history.records})
    return history


@pytest.fixture(
    params=[
        "stacked",
        "sim",
        *(pytest.param(name, marks=SLOW) for name in ("sim-processes", "mpi", "elastic")),
    ]
)
def backend(request):
    return request.getfixturevalue("cluster") if request.param == "mpi" else request.param


@pytest.mark.parametrize("path", ["vectorized", *RATE_OF])
def test_every_path_gives_the_records_of_a_loop(path):
    history = watch(path)
    assert path.startswith(history.about["execution"])
    assert ("fallback" in history.about) == (history.about["backend"] == "sim")
    np.testing.assert_allclose(history["x"], loop(30), atol=1e-14)
    np.testing.assert_equal(history.records, solve(path).records)
    watch(path, metrics=None)


@pytest.mark.parametrize(
    "backend",
    [
        "stacked",
        "sim",
        pytest.param("mpi", marks=SLOW),
        pytest.param("sim-processes", marks=SLOW),
        pytest.param("elastic", marks=SLOW),
    ],
    indirect=True,
)
def test_a_stopped_and_a_resumed_run_give_only_their_own_records(backend, tmp_path):
    options = {"backend": backend, "checkpoint": tmp_path, "checkpoint_every": 100, "steps": 300}
    stopped = watch(stop=lambda record: record["step"] == 17, **options)
    assert len(stopped) == 18
    resumed = watch(resume=tmp_path, skipped=18, **options)
    np.testing.assert_allclose(resumed["x"], loop(300), atol=1e-14)


def test_an_exception_ends_the_run_and_has_its_records(backend):
    seen = []

    def on_record(record):
        seen.append(record["step"])
        if record["step"] == 20:
            raise KeyError("mine")

    with pytest.raises(KeyError, match="mine") as caught:
        solve(backend=backend, steps=10**6, on_record=on_record)
    history = caught.value.history
    assert (seen, history.status) == ([*range(21)], "interrupted")
    assert 20 <= history.step < 10**5
    np.testing.assert_allclose(history["x"], loop(history.step), atol=1e-14)


@pytest.mark.sample
@pytest.mark.parametrize(
    "method", [algorithms.ATC(0.1), algorithms.ADPSGD(0.1)], ids=["waits", "own pace"]
)
def test_timed_runs_have_arrays_and_records(method, backend):
    options = {"duration": 0.1, "record_interval": 0.01, "compute": sim.Exponential(0.005)}
    backend = None if backend == "stacked" else backend
    history = watch(method=method, steps=None, backend=backend, **options)
    distances = np.linalg.norm(history["x"] - PROBLEM.optimum, axis=(1, 2))
    np.testing.assert_allclose(distances, history["distance"])


@pytest.mark.parametrize("rng", [np.random, np.random.default_rng(0)], ids=["global", "own"])
def test_on_record_changes_no_number(rng):
    class Noisy(algorithms.Algorithm):
        def init(self, comm, x, grad):
            return algorithms.State(x=x)

        def step(self, comm, s, grad):
            return s.replace(x=s.x + rng.normal())

    drawn = []

    def on_record(record):
        drawn.append(rng.normal())
        record["x"][:] = 0

    for backend in ("stacked", "sim"):
        drawn.clear()
        options = {"method": Noisy(), "backend": backend}
        np.testing.assert_equal(
            solve(**options, on_record=on_record).records, solve(**options).records
        )
        assert len(set(drawn)) == len(drawn) == 31


def test_a_new_array_is_nan_in_earlier_records_and_keeps_its_shape():
    past = solve(metrics=None, steps=3)
    for steps, first in ((3, 3), (5, 4)):
        history = solve(resume=past, steps=steps)
        assert np.isnan(history["x"][:first]).all()
        np.testing.assert_allclose(history["x"][first:], loop(steps)[first:])
    with pytest.raises(ArgumentError, match=r"shape \(2, 3\).*\(4, 3\)"):
        solve(resume=history, metrics={"x": lambda X: X[:2]})


def test_tables_and_thresholds_stay_with_numbers():
    history = solve()
    assert "x" not in history.to_pandas()
    assert "<table" in history._repr_html_()
    with pytest.raises(ArgumentError, match="stop needs a number"):
        solve(stop={"x": 1.0})
    with pytest.raises(ArgumentError, match=r"v\[None\]"):
        solve(metrics={"mean": lambda X: X.mean(axis=0)})


def test_arrays_that_do_not_fit_are_refused_with_an_interval_that_does(monkeypatch):
    monkeypatch.setattr(_record_interval, "memory_limit", lambda: 1 << 25)
    metrics = {"large": lambda X: np.zeros((400, 400))}
    with pytest.raises(ArgumentError, match="record_every=") as caught:
        solve(metrics=metrics, on_record=pytest.fail)
    every = int(re.search(r"record_every=(\d+)", str(caught.value))[1])
    assert solve(metrics=metrics, record_every=every).step == 30


def experiment(method, seed, folder):
    def on_record(record):
        Path(folder, f"{seed}.txt").write_text(str(record["step"]))

    return solve(method=method(0.1), on_record=on_record, stop={"distance": 0.0})


@pytest.mark.parametrize("processes", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_studies_store_arrays(processes, tmp_path):
    options = {"seeds": range(4), "processes": processes, "directory": tmp_path}
    solves = {
        "topologies": [RING],
        "steps": 30,
        "metrics": {"x": lambda X: X},
        "tolerance": {"gap": 1},
    }
    for _ in range(2):
        study = dectool.study(experiment, {algorithms.ATC: {"folder": [str(tmp_path)]}}, **options)
        comparison = dectool.compare([algorithms.ATC(0.1)], PROBLEM, **solves, **options)
        for result in (study, comparison):
            loaded = dectool.Comparison.load(result.save(tmp_path / "all.json"))
            for run in loaded:
                np.testing.assert_allclose(run.records["x"], loop(30), atol=1e-14)
            assert "x" not in loaded.to_pandas()
            assert "ATC" in str(loaded) + str(loaded.table()) + str(loaded.summary())
    assert (tmp_path / "3.txt").read_text() == "30"
    with pytest.raises(ArgumentError, match=r"dectool\.study"):
        dectool.compare([algorithms.ATC(0.1)], PROBLEM, **solves, on_record=print)


def test_without_a_terminal_progress_is_lines_with_the_main_metric(capsys, monkeypatch):
    monkeypatch.setattr("dectool._display._progress._LINES", (0.0, 0.0))
    history = solve(progress=True, record_every=10)
    lines = capsys.readouterr().err.splitlines()
    assert [line.partition(",")[0] for line in lines] == [
        f"ATC: {k}/30 steps" for k in (0, 10, 20, 30)
    ]
    assert lines[-1].endswith(f"distance {history.last['distance']:.4g}")
