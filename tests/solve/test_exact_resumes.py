"""A resumed run is the uninterrupted one: in each rank's state, its clock and its end."""

import argparse
import itertools
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest

import dectool
from dectool import History, algorithms, problems, sim, topology
from dectool.algorithms import Algorithm, State
from dectool.errors import AdviceWarning, ArgumentError, ArgumentTypeError, UnsupportedOperation
from tests.solve import unlisted_values
from tests.solve.generated_resumes import Traced, check_seeds

PROBLEM = problems.Quadratic.random(4, 3, seed=0)
DGD = algorithms.DGD(0.02)


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.usefixtures("_always_groups")
@pytest.mark.parametrize("first", range(0, 400, 20))
def test_generated_runs_that_are_cut_twice(first, tmp_path):
    assert check_seeds(range(first, first + 20), tmp_path) >= {"batched", "lockstep", "per rank"}


@pytest.mark.sample(1)
@pytest.mark.parametrize("first", range(0, 60, 6))
def test_generated_runs_on_mpi_with_either_gather(cluster, first, tmp_path):
    seeds = range(first, first + 6)
    assert check_seeds(seeds, tmp_path, backends=[cluster], gathers=[True, False]) == {"per rank"}


@pytest.mark.parametrize("kind", unlisted_values.VALUES)
def test_a_value_resumes_exactly_or_is_refused(kind, tmp_path):
    for backend, since in (("stacked", 0), ("sim", 2)):
        resumes = unlisted_values.check(kind, tmp_path / f"{backend}.npz", since, backend=backend)
        assert resumes == (kind in unlisted_values.STORED)


@pytest.mark.sample(2)
@pytest.mark.parametrize("kind", unlisted_values.VALUES)
def test_a_value_on_mpi_resumes_exactly_or_is_refused(cluster, kind, tmp_path):
    for gather in (True, False):
        file = tmp_path / f"{gather}.npz"
        resumes = unlisted_values.check(kind, file, 2, backend=cluster, gather=gather, size=8)
        assert resumes == (kind in unlisted_values.STORED)


@dataclass(frozen=True)
class Server(Algorithm):
    """Rank 0 has a momentum, and each rank a rate that is a Python float."""

    extra: object = None

    def init(self, comm, x, grad):
        return State(x=x, rate=0.01 * (1 + comm.rank))

    def step(self, comm, s, grad):
        g = comm.allreduce(grad(s.x))
        if comm.rank:
            return s.replace(x=s.x - s.rate * g)
        m = 0.9 * getattr(s, "m", 0.0) + g
        return State(x=s.x - s.rate * m, rate=s.rate, m=m, extra=self.extra)


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_a_history_and_its_metrics_have_the_fields_of_all_ranks(backend):
    metrics = {"fields": lambda X, state: len(state)}
    half = dectool.solve(Server(), PROBLEM, steps=3, metrics=metrics, backend=backend)
    assert [*half.state] == ["x", "rate"]
    assert half.state["rate"].dtype == np.float64
    assert half["fields"].tolist() == [2] * 4
    resumed = dectool.solve(Server(), PROBLEM, steps=6, resume=half, backend=backend)
    np.testing.assert_array_equal(resumed.x, dectool.solve(Server(), PROBLEM, steps=6).x)


def test_a_large_state_keeps_the_fields_of_some_ranks():
    problem = problems.Quadratic(h=np.ones((4, 300_000)), b=np.ones((4, 300_000)))
    options = {"backend": "sim", "x0": None}
    half = dectool.solve(Server(), problem, steps=2, **options)
    resumed = dectool.solve(Server(), problem, steps=4, resume=half, **options)
    np.testing.assert_array_equal(resumed.x, dectool.solve(Server(), problem, steps=4).x)


@dataclass
class Memory:
    g: np.ndarray


class Normalized(Algorithm):
    """The memory holds the array y, which each step changes in place."""

    def init(self, comm, x, grad):
        y = grad(x)
        return State(x=x, y=y, memory=Memory(y))

    def step(self, comm, s, grad):
        y = s.y
        y += grad(s.x)
        return s.replace(x=s.x - 0.1 * s.memory.g / np.linalg.norm(s.memory.g))


def test_a_vectorized_step_resumes_with_each_ranks_dataclass(tmp_path):
    half = dectool.solve(Normalized(), PROBLEM, steps=3, checkpoint=tmp_path, checkpoint_every=3)
    assert half.about["execution"] == "batched"
    whole = dectool.solve(Normalized(), PROBLEM, steps=6, backend="sim")
    for resume in (half, tmp_path):
        resumed = dectool.solve(Normalized(), PROBLEM, steps=6, resume=resume)
        np.testing.assert_array_equal(resumed.x, whole.x)


def test_a_dataclass_may_refer_to_itself():
    class Linked(Normalized):
        def init(self, comm, x, grad):
            state = super().init(comm, x, grad)
            state.memory.owner = state.memory
            return state

    linked = dectool.solve(Linked(), PROBLEM, steps=3)
    np.testing.assert_array_equal(linked.x, dectool.solve(Normalized(), PROBLEM, steps=3).x)


def test_a_dataclass_that_version_0_11_has_stored_for_all_ranks_is_refused():
    half = dectool.solve(Normalized(), PROBLEM, steps=3)
    half.about["version"] = "0.11.0"
    dectool.solve(Normalized(), PROBLEM, steps=6, resume=half)
    half.state["memory"][:] = [Memory(half.state["y"])] * 4
    with pytest.raises(ArgumentError, match=r"arrays of all ranks .* 'memory'; start a new run"):
        dectool.solve(Normalized(), PROBLEM, steps=6, resume=half)


def test_an_edit_of_the_history_takes_effect():
    half = dectool.solve(Server(), PROBLEM, steps=3)
    half.state["rate"][1] = 0.0
    resumed = dectool.solve(Server(), PROBLEM, steps=6, resume=half)
    assert (resumed.x == half.x).all(axis=1).tolist() == [False, True, False, False]


def test_a_field_of_some_ranks_that_cannot_be_stored_is_refused_after_one_step(tmp_path):
    method = Server(extra=len)
    with pytest.raises(ArgumentTypeError, match="'extra' holds a builtin_function") as caught:
        dectool.solve(method, PROBLEM, steps=30, checkpoint=tmp_path, checkpoint_every=30)
    assert caught.value.history["step"].tolist() == [0, 1]
    resumed = dectool.solve(method, PROBLEM, steps=6, resume=caught.value.history)
    np.testing.assert_array_equal(resumed.x, dectool.solve(method, PROBLEM, steps=6).x)


@pytest.mark.parametrize("backend", ["stacked", "sim"])
@pytest.mark.parametrize("kind", ["namespace", "masked", "overlap", "cycle", "on one rank"])
def test_a_saved_history_keeps_its_records_but_does_not_resume_without_a_field(
    kind, backend, tmp_path
):
    solve = partial(unlisted_values.run, kind, 0, PROBLEM)
    history = solve(steps=2, backend=backend)
    with pytest.warns(AdviceWarning, match=r"cannot be resumed: .*'held'"):
        loaded = History.load(history.save(tmp_path / "run.npz"))
    np.testing.assert_equal(loaded.records, history.records)
    np.testing.assert_array_equal(loaded.x, history.x)
    with pytest.raises(ArgumentError, match=r"resume lacks a part of its state.*'held'"):
        solve(steps=4, resume=loaded)
    if kind == "overlap":  # the history in memory has separate arrays too
        with pytest.raises(UnsupportedOperation, match="share memory"):
            solve(steps=4, resume=history)
    else:
        assert solve(steps=4, resume=history).step == 4


class Halves(Algorithm):
    vectorized = True

    def init(self, comm, x, grad):
        both = np.concatenate([x, x], axis=-1)
        return State(x=x, both=both, second=both[..., 3:])

    def step(self, comm, s, grad):
        s.second[...] += grad(s.x)
        return s.replace(x=s.x - 0.01 * s.both[..., 3:])


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_a_view_in_a_state_with_a_rank_axis_is_restored(backend, tmp_path):
    dectool.solve(
        Halves(), PROBLEM, steps=2, checkpoint=tmp_path, checkpoint_every=2, backend=backend
    )
    resumed = dectool.solve(Halves(), PROBLEM, steps=5, resume=tmp_path, backend=backend)
    np.testing.assert_array_equal(resumed.x, dectool.solve(Halves(), PROBLEM, steps=5).x)


@pytest.mark.parametrize(
    "backend", ["stacked", "sim", pytest.param("sim-processes", marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("version", ["0.11", "0.10", "0.9"])
def test_clocks_continue_at_the_time_of_the_last_record(version, backend):
    options = {"network": Traced(), "compute": sim.Constant(0.5), "backend": backend}
    half = dectool.solve(DGD, PROBLEM, steps=3, **options)
    if version == "0.9":
        half._timing = None
    elif version == "0.10" and half._timing:  # after an earlier resume
        half._timing |= {name: half._timing[name] - 1.0 for name in ("clocks", "ports")}
    resumed = dectool.solve(DGD, PROBLEM, steps=6, resume=half, **options)
    whole = dectool.solve(DGD, PROBLEM, steps=6, **options)
    np.testing.assert_allclose(resumed["time"], whole["time"], rtol=1e-12)


@pytest.mark.parametrize(
    "network", [sim.AlphaBeta(0.1, 100.0), sim.Fabric(nic=100.0)], ids=["links", "fabric"]
)
def test_a_resumed_trace_starts_at_0(network):
    options = {"network": network, "compute": sim.Constant(0.5), "trace": True}
    options["topology"] = topology.one_peer_exponential(4)  # its ranks end each step together
    half = dectool.solve(DGD, PROBLEM, steps=4, **options)
    trace = dectool.solve(DGD, PROBLEM, steps=8, resume=half, **options).trace
    for name in ("spans", "messages"):
        starts = [[event.start for event in getattr(t, name)] for t in (trace, half.trace)]
        np.testing.assert_allclose(*map(sorted, starts), atol=1e-9)
    found, expected = (
        {link.name: link.utilization for link in t.links} for t in (trace, half.trace)
    )
    assert found == pytest.approx(expected)


def run_jobs(stop, file):
    options = {"checkpoint": file, "checkpoint_every": 2, "resume": file, "record_every": 2}
    return [dectool.solve(DGD, PROBLEM, steps=50, stop=stop, **options).step for _ in range(3)]


def test_a_stateless_stop_function_ends_the_run_for_later_jobs(tmp_path):
    assert run_jobs(lambda record: record["step"] >= 6, tmp_path / "a.npz") == [6, 6, 6]
    args = argparse.Namespace(last=9)
    assert run_jobs(lambda record: record["step"] >= args.last, tmp_path / "b.npz") == [10, 10, 10]


@pytest.mark.filterwarnings("ignore:resume holds")
def test_other_stop_functions_end_only_their_job(tmp_path):
    calls = itertools.count(1)
    first, second, third = run_jobs(lambda _: next(calls) % 3 == 0, tmp_path / "run.npz")
    assert first < second < third
    assert run_jobs(lambda record: record["step"] >= 40, tmp_path / "run.npz") == [40] * 3


def test_records_and_the_mean_load_without_the_state(tmp_path):
    file = tmp_path / "run.npz"
    history = dectool.solve(Server(), PROBLEM, steps=4, checkpoint=file, checkpoint_every=2)
    curve = History.load(file, state=False)
    np.testing.assert_equal(curve.records, history.records)
    np.testing.assert_array_equal(curve.mean, history.mean)
    with pytest.raises(UnsupportedOperation, match="state=False"):
        _ = curve.state
    with pytest.raises(ArgumentError, match="state=False"):
        dectool.solve(Server(), PROBLEM, steps=6, resume=curve)
    with pytest.warns(AdviceWarning, match="has not replaced"):
        curve.save(file)
    np.testing.assert_array_equal(History.load(file).x, history.x)
    np.testing.assert_array_equal(History.load(curve.save(tmp_path / "curve.npz")).mean, curve.mean)
