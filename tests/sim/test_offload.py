"""``offload=False`` keeps the states of "stacked" on the device, for which CPU tensors stand."""

import inspect
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
import torch

import dectool
from benchmarks.cuda_stub.device_solve import create_solve
from dectool import algorithms, compression, problems, sim, topology
from dectool._device_arrays import _device, _host_views
from dectool._vectorizer import _spot_check
from dectool.algorithms import Algorithm, State
from dectool.errors import AdviceWarning, ArgumentError, ArgumentTypeError
from examples.solve_on_gpus import Tracking
from tests.devices import offloading, solves
from tests.devices.offloading import ON_GPU, Choco, LocalSGD

X = np.random.default_rng(0).normal(size=(4, 6))
QUADRATIC = problems.Quadratic(h=1 + X**2, b=X)


@pytest.fixture(autouse=True)
def mock_gpu(monkeypatch):
    monkeypatch.setenv("DECTOOL_DEVICE", "gloo")


@dataclass(frozen=True)
class Applies(Algorithm):
    function: Any

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        return State(x=self.function(comm, s.x - 0.1 * grad(s.x)))


def check_as_on_the_cpu(method, problem=QUADRATIC, **options):
    history = dectool.solve(method, problem, **options, **ON_GPU)
    expected = dectool.solve(method, problem, **options)
    solves.check_histories(history, expected)
    np.testing.assert_array_equal(history["time"], expected["time"])
    return history


@pytest.mark.slow
@pytest.mark.parametrize("name", solves.CASES)
def test_every_kind_of_problem_gives_the_history_of_the_cpu(name):
    solves.check_case(name, "stacked", offload=False)


@pytest.mark.slow
@pytest.mark.sample(12)
@pytest.mark.filterwarnings("ignore:.* falls back to the CPU")
@pytest.mark.parametrize(
    "name", [name for name, kind in algorithms.ALGORITHMS.items() if not kind.asynchronous]
)
def test_the_built_in_algorithms_equal_the_cpus(name):
    solve = create_solve(name)
    history = solve(steps=8, **ON_GPU)
    expected = solve(steps=8)
    np.testing.assert_allclose(history.x, expected.x, 1e-9, 1e-11)
    np.testing.assert_array_equal(history["bytes"], expected["bytes"])


@pytest.mark.slow
def test_generated_steps_equal_the_cpus_also_after_a_resume():
    offloading.check_generated(range(12))


@pytest.mark.slow
def test_many_generated_steps():
    offloading.check_generated(range(12, 200))


OPERATIONS = {
    "max": lambda comm, x: comm.allreduce(x, "max"),
    "ring": lambda comm, x: comm.iallreduce(x, "sum", algorithm="ring").wait() / 4,
    "broadcast": lambda comm, x: comm.broadcast(x, 2),
    "allgather": lambda comm, x: comm.allgather(x)[1] + x,
    "mix": lambda comm, x: comm.mix(comm.neighbor_allgather(x)),
    "with a number": lambda comm, x: np.divide(*comm.neighbor_allreduce((x, 1.0 + comm.rank))),
    "nodes": lambda comm, x: comm.hierarchical_neighbor_allreduce(x, topology.ring(2)),
    "compressed mean": lambda comm, x: comm.allreduce(x, compressor=compression.TopK(1)),
    "a constant": lambda comm, x: np.asarray(np.tri(6), like=x) @ x / np.linalg.norm(x),
}


@pytest.mark.parametrize("name", OPERATIONS)
def test_operations_have_the_values_times_and_costs_of_the_cpu(name):
    network = sim.AlphaBeta(latency=1e-3, bandwidth=1e6)
    check_as_on_the_cpu(Applies(OPERATIONS[name]), steps=3, network=network, ranks_per_node=2)


@pytest.mark.parametrize("spec", offloading.KERNELS)
def test_compressors_with_kernels_stay_on_the_device(spec):
    offloading.check_compressor(spec)


def test_another_compressor_passes_through_the_host_with_a_warning():
    with pytest.warns(AdviceWarning, match=r"offloading\.py:\d+: this communication or compr"):
        check_as_on_the_cpu(Choco(0.1, compression.get("randomk:2")), steps=3)


@pytest.mark.parametrize(
    "options",
    [
        {"steps": 500, "stop": {"distance": 1e-2}},
        {"steps": 20, "topology": topology.random_pair(topology.ring(4)), "optimum": False},
        {"duration": 5.0, "compute": sim.Constant(0.3)},
    ],
    ids=["stop", "changing graphs", "duration"],
)
def test_records_equal_the_cpus(options):
    check_as_on_the_cpu(Tracking(0.05), **options)


def test_a_rank_that_is_not_finite_ends_the_run_and_spares_the_others():
    method = Applies(lambda comm, x: comm.neighbor_allreduce(np.where(comm.rank == 3, np.nan, x)))
    with pytest.warns(RuntimeWarning, match="x of rank 2 at step 1 is not finite"):
        history = dectool.solve(method, QUADRATIC, topology=topology.path(4), steps=5, **ON_GPU)
    assert np.isfinite(history.x).all(axis=1).tolist() == [True, True, False, False]


@pytest.mark.parametrize("method", [Tracking(0.1), Choco(0.1), LocalSGD(0.1)], ids=type)
@pytest.mark.parametrize("length", ["steps", "duration"])
def test_further_steps_copy_no_iterate(monkeypatch, method, length):
    copied = []
    upload = _host_views.copy_to_device
    download = _host_views.copy_to_host
    monkeypatch.setattr(
        _device, "copy_to_device", lambda x, place: copied.append(x.nbytes) or upload(x, place)
    )
    monkeypatch.setattr(
        _host_views, "copy_to_host", lambda x: copied.append(x.nbytes) or download(x)
    )
    problem = problems.Averaging(np.random.default_rng(0).normal(size=(4, 200)))
    # The spot check of the last step tries other ranks in each run, whose small copies differ.
    no_last_step = property(lambda self: -1, lambda self, step: None)
    monkeypatch.setattr(_spot_check.SpotCheck, "_last", no_last_step, raising=False)
    totals = []
    for count in (5, 10):  # both have the same spot checks
        interval = "record_every" if length == "steps" else "record_interval"
        options = {length: count, interval: count, "compute": sim.Constant(0.95)}
        dectool.solve(method, problem, **options, **ON_GPU)
        totals.append(sum(copied))
        copied.clear()
    assert totals[0] == totals[1]


def test_a_checkpoint_resumes_bitwise_and_with_another_offload(tmp_path):
    def solve(steps, name, **placement):
        files = {"checkpoint": tmp_path / name, "resume": tmp_path / name, "checkpoint_every": 3}
        return dectool.solve(Tracking(0.05), QUADRATIC, steps=steps, **files, **placement)

    whole = solve(6, "whole.npz", **ON_GPU)
    solve(3, "parts.npz", **ON_GPU)
    resumed = solve(6, "parts.npz", **ON_GPU)
    np.testing.assert_array_equal(resumed.x, whole.x)
    np.testing.assert_array_equal(resumed["change"], whole["change"])
    solves.check_histories(
        solve(9, "parts.npz", device="cuda", offload=True), solve(9, "whole.npz", **ON_GPU)
    )


def test_an_interrupt_keeps_the_last_iterates_on_the_host():
    def stop(record):
        if record["step"] == 20:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt) as caught:
        dectool.solve(Tracking(0.05), QUADRATIC, steps=30, stop=stop, **ON_GPU)
    assert type(caught.value.history.x) is np.ndarray
    expected = dectool.solve(Tracking(0.05), QUADRATIC, steps=20)
    np.testing.assert_allclose(caught.value.history.x, expected.x)


def keep_positive(comm, x):
    return x if x[0] > 0 else -x


def test_a_step_that_needs_single_ranks_raises_with_its_line():
    line = inspect.getsourcelines(keep_positive)[1] + 1
    with pytest.raises(ArgumentError, match=rf"branches .* line {line}\).*offload=False needs"):
        dectool.solve(Applies(keep_positive), QUADRATIC, steps=3, **ON_GPU)


def test_a_full_gpu_gives_the_size_and_the_way_out():
    def fail(comm, x):
        raise torch.OutOfMemoryError

    with pytest.raises(ArgumentError, match=r"out of memory .* takes 192 B\. Pass offload=True"):
        dectool.solve(Applies(fail), QUADRATIC, steps=3, **ON_GPU)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"offload": False, "backend": "sim"}, "backend='sim' runs the steps on the CPU"),
        ({"offload": True, "backend": "mpi"}, "keeps each rank's state on its GPU"),
        ({"offload": False, "channel": lambda x, source, dest, step: x}, "a channel"),
        ({"offload": "no"}, "expected True, False or None"),
    ],
)
def test_other_placements_are_refused(options, message):
    with pytest.raises((ArgumentError, ArgumentTypeError), match=message):
        dectool.solve(Tracking(0.1), QUADRATIC, steps=1, device="cuda", **options)


def test_offload_changes_nothing_on_the_cpu():
    runs = [dectool.solve(Tracking(0.1), QUADRATIC, steps=3, offload=one) for one in (None, False)]
    np.testing.assert_array_equal(runs[0].x, runs[1].x)


@pytest.mark.slow
@pytest.mark.usefixtures("_long_runs")
def test_a_study_stores_its_runs_and_checkpoints_under_the_same_keys(tmp_path):
    def list_files(method, **placement):
        options = {"topology": topology.ring(4), "steps": 3, "device": "cuda", **placement}
        options["checkpoint_every"] = 3
        folders = {"directory": tmp_path / "runs", "checkpoint": tmp_path / "checkpoints"}
        (run,) = dectool.compare({"mine": method}, QUADRATIC, **folders, **options)
        assert run.status == "completed"
        return sorted(tmp_path.rglob("*"))

    assert list_files(Tracking(0.1), offload=False) == list_files(Tracking(0.1))
    with pytest.raises(ArgumentError, match="offload=False needs"):
        list_files(Applies(keep_positive), offload=False)
    with pytest.warns(AdviceWarning, match="runs on 'sim' instead"):
        list_files(Applies(keep_positive))
