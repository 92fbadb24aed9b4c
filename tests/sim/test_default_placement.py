"""Without ``offload``, the state stays on the device, or the run is that of ``offload=True``."""

import logging
import re
from dataclasses import dataclass

import numpy as np
import pytest
import scipy.special
import torch

import dectool
from benchmarks.cuda_stub.device_solve import create_solve
from dectool import algorithms, metrics, problems, sim, topology
from dectool._device_arrays import _device, _host_views
from dectool._device_arrays._placement import current_device
from dectool._solve.records._device_meter import DeviceMeter
from dectool.algorithms import Algorithm, State
from dectool.errors import AdviceWarning
from examples.solve_on_gpus import Tracking
from tests.devices import placement, solves
from tests.sim.test_offload import QUADRATIC, Applies, X, keep_positive, mock_gpu  # noqa: F401

LOG = logging.getLogger(__name__)


@dataclass(frozen=True)
class Late(Tracking):
    """Needs the CPU from one step on."""

    first: int = 5

    def step(self, comm, s, grad):
        if grad.step >= self.first:
            s = s.replace(x=s.x + 0.1 * scipy.special.erf(s.x))
        return Tracking.step(self, comm, s, grad)


@dataclass(frozen=True)
class OfAllRanks(Algorithm):
    function: object
    vectorized = True

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        return State(x=self.function(s.x - 0.1 * grad(s.x)))


class Judged(Tracking):
    measured_rank = 1


def write_log(comm, x):
    LOG.debug("a step")
    return x


def invert(comm, x):
    try:
        with np.errstate(divide="raise"):
            return x + 1 / (x - x)
    except FloatingPointError:
        return x


def convert(x):
    return x * (type(x) is np.ndarray)


REASONS = {
    r"branches on a value that differs between ranks \(test_offload": Applies(keep_positive),
    r"needs the CPU \(test_default_placement.py:\d+: erf falls back": Late(0.05, first=0),
    "an effect that cannot be repeated": Applies(write_log),
    "handles floating-point errors": Applies(invert),
    "has vectorized = True": OfAllRanks(convert),
    "raises TypeError": OfAllRanks(lambda x: np.frombuffer(x).reshape(x.shape)),
    "measured_rank": Judged(0.05),
}


def check_as_with_offload(method, problem=QUADRATIC, **options):
    history = dectool.solve(method, problem, device="cuda", **options)
    expected = dectool.solve(method, problem, device="cuda", offload=True, **options)
    solves.check_histories(history, expected)
    np.testing.assert_array_equal(history["time"], expected["time"])
    return history


@pytest.fixture
def copies(monkeypatch):
    """The bytes of each upload, and of each download."""
    up, down = [], []
    upload = _device.copy_to_device
    download = _host_views.copy_to_host
    monkeypatch.setattr(
        _device, "copy_to_device", lambda x, to: up.append(x.nbytes) or upload(x, to)
    )
    monkeypatch.setattr(_host_views, "copy_to_host", lambda x: down.append(x.nbytes) or download(x))
    return up, down


def count_further(copies, run):
    """Return the uploads and the downloads that ``run(10)`` makes beyond ``run(8)``."""
    made = []
    for count in (8, 10):
        assert "offload" not in run(count).about
        made.append([np.array([len(sizes), sum(sizes)]) for sizes in copies])
        for sizes in copies:
            sizes.clear()
    return [((long - short) / 2).tolist() for short, long in zip(*made, strict=True)]


@pytest.mark.parametrize("reason", REASONS)
def test_a_doubt_moves_the_state_to_the_cpu_without_a_warning(reason):
    history = check_as_with_offload(REASONS[reason], steps=3)
    assert re.search(reason, history.about["offload"])


def test_a_channel_keeps_the_state_on_the_cpu():
    history = check_as_with_offload(Tracking(0.05), steps=2, channel=lambda x, i, j, step: 0.9 * x)
    assert "channel" in history.about["offload"]


@pytest.mark.parametrize("dim", [6, 600])
def test_a_launch_for_each_rank_pays_only_for_many_variables(dim):
    problem = problems.Averaging(np.random.default_rng(0).normal(size=(16, dim)))
    history = check_as_with_offload(Applies(lambda comm, x: np.roll(x, 1)), problem, steps=2)
    assert ("for each rank" in history.about.get("offload", "")) == (dim == 6)


def test_an_error_of_the_user_stays_that_error():
    with pytest.raises(ValueError, match="could not be broadcast"):
        dectool.solve(OfAllRanks(lambda x: x + np.ones(5)), QUADRATIC, steps=1, device="cuda")


@pytest.mark.parametrize("first", [0, 11])
def test_the_spot_check_repairs_a_step(first):
    placement.check_spot_check(first)


def test_a_failed_spot_check_overrules_offload_false():
    with pytest.warns(AdviceWarning, match="spot check .* in spite of offload=False"):
        placement.check_spot_check(3, np.float32, offload=False)


def test_the_spot_check_lets_rounding_pass(monkeypatch):
    norm = torch.linalg.norm
    monkeypatch.setattr(torch.linalg, "norm", lambda x, *a: norm(x, *a) * (1 + 1e-6 * x.ndim))
    placement.check_rounding_passes(4, 100)


@pytest.mark.parametrize(
    "length",
    [{"steps": 20}, {"steps": 20, "record_every": 4}, {"duration": 9.0, "record_interval": 1.5}],
    ids=["steps", "few records", "duration"],
)
def test_callbacks_see_each_record_once_across_a_restart(length):
    def run(**placement):
        seen, measured = [], []
        own = {"sum": lambda X: measured.append(X) or X.sum(), "mean": metrics.of_mean(np.sum)}
        options = {"compute": sim.Constant(0.4), "metrics": own, "on_record": seen.append}
        history = dectool.solve(Late(0.05, 14), QUADRATIC, **length, **options, **placement)
        assert [record["step"] for record in seen] == history["step"].tolist()
        assert [*map(type, measured)] == [np.ndarray] * len(history)
        return history

    history = run(device="cuda")
    assert "erf" in history.about["offload"]
    solves.check_histories(history, run())


@pytest.mark.parametrize("record", [0, 2, 4])
@pytest.mark.parametrize("length", ["steps", "duration"])
def test_a_record_that_fills_the_gpu_restarts_the_run(monkeypatch, length, record):
    measure = DeviceMeter.measure
    left = iter(range(record, -1, -1))

    def fill(*args):
        if not next(left):
            raise torch.OutOfMemoryError
        return measure(*args)

    monkeypatch.setattr(DeviceMeter, "measure", fill)
    options = {"steps": 4} if length == "steps" else {"duration": 4.0, "record_interval": 1.0}
    history = check_as_with_offload(Tracking(0.05), compute=sim.Constant(0.3), **options)
    assert "does not fit" in history.about["offload"]


def test_a_restart_undoes_what_the_run_has_changed():
    def run(**placement):
        calls = {"count": 0}

        def lr(k):
            calls["count"] += k > 0
            if calls["count"] == 3 and current_device.get() is not None:
                raise torch.OutOfMemoryError
            return 0.1 / (1 + calls["count"])

        return dectool.solve(algorithms.ATC(lr), QUADRATIC, steps=5, check=False, **placement)

    history = run(device="cuda")
    assert "does not fit" in history.about["offload"]
    solves.check_histories(history, run())


@pytest.mark.parametrize("saved", [3, 6])
def test_a_checkpoint_resumes_before_and_after_a_restart(tmp_path, saved):
    def solve(steps, **more):
        return dectool.solve(Late(0.05), QUADRATIC, steps=steps, device="cuda", **more)

    file = tmp_path / "run.npz"
    files = {"checkpoint": file, "resume": file, "checkpoint_every": 3}
    assert ("offload" in solve(saved, **files).about) == (saved == 6)
    solves.check_histories(solve(9, **files), solve(9, offload=True))
    solves.check_histories(dectool.History.load(file), solve(9, offload=True))
    assert [*tmp_path.glob("*.npz")] == [file]


def test_a_diverged_run_has_its_small_fields():
    def run(**placement):
        with pytest.warns(RuntimeWarning, match="is not finite"):
            return dectool.solve(Tracking(1e120), QUADRATIC, steps=9, **placement)

    history, expected = run(device="cuda"), run()
    assert (history.step, [*history.state]) == (expected.step, ["x", "y", "g"])
    assert type(history.state["y"]) is np.ndarray
    assert "offload" not in history.about


@pytest.mark.parametrize("n", [8, 140])
@pytest.mark.parametrize("operation", ["average", "gather", "laplacian"])
def test_the_graphs_of_a_schedule_go_up_once(copies, operation, n):
    operate = {
        "average": lambda comm, x: comm.neighbor_allreduce(x),
        "gather": lambda comm, x: comm.mix(comm.neighbor_alltoall(comm.neighbor_allgather(x))),
        "laplacian": lambda comm, x: x - 0.001 * comm.laplacian(x),
    }[operation]
    graphs = topology.periodic([topology.complete(n), topology.ring(n)])
    problem = problems.Averaging(np.random.default_rng(0).normal(size=(n, 2)))

    def run(steps):
        options = {"topology": graphs, "steps": steps, "record_every": steps}
        return dectool.solve(Applies(operate), problem, device="cuda", **options)

    assert count_further(copies, run) == [[0, 0], [0, 0]]


@pytest.mark.parametrize("n", [4, 600])
def test_the_indices_of_a_step_go_up_in_one_copy(copies, n):
    A = np.random.default_rng(0).normal(size=(3 * n, 2))
    problem = problems.LogisticRegression(A, A[:, 0] > 0, n=n, l2=0.1)

    def run(steps):
        options = {"batch_size": 32, "steps": steps, "record_every": steps}
        return dectool.solve(algorithms.ATC(0.1), problem, device="cuda", **options)

    assert count_further(copies, run) == [[1, 8 * 32 * n], [0, 0]]


@pytest.mark.parametrize("name", ["quadratic", "averaging", "least squares", "softmax", "lasso"])
def test_a_record_takes_one_download(copies, name):
    problem, options = solves.CASES[name]()

    def run(steps):
        method = options.get("algorithm", Tracking(0.05))
        return dectool.solve(method, problem, steps=steps, among=[0, 2], device="cuda")

    assert count_further(copies, run)[1][0] == 1


def test_only_the_last_state_is_downloaded(copies):
    problem = problems.Averaging(np.random.default_rng(0).normal(size=(8, 1000)))
    options = {"steps": 50, "stop": lambda record: record["step"] == 3, "device": "cuda"}
    history = dectool.solve(Tracking(0.1), problem, **options)
    assert copies[1].count(history.x.nbytes) == len(history.state) == 3
    solves.check_histories(history, dectool.solve(Tracking(0.1), problem, **options, offload=True))


def test_the_mean_of_a_network_stays_on_the_device(copies):
    problem = problems.Network(torch.nn.Linear(6, 400).double(), (X, np.arange(4)), n=4)

    def run(steps):
        return dectool.solve(Tracking(0.1), problem, steps=steps, record_every=1, device="cuda")

    (_, up), (_, down) = count_further(copies, run)
    assert up + down < problem.dim


@pytest.mark.slow
@pytest.mark.sample(6)
@pytest.mark.parametrize(
    "name", [name for name, kind in algorithms.ALGORITHMS.items() if not kind.asynchronous]
)
def test_a_built_in_algorithm_leaves_the_device_only_for_the_cpus_functions(name):
    solve = create_solve(name)
    history = solve(steps=8, device="cuda")
    np.testing.assert_allclose(history.x, solve(steps=8).x, 1e-9, 1e-11)
    assert "needs the CPU" in history.about.get("offload", "needs the CPU")


@pytest.mark.slow
def test_generated_steps_equal_those_with_offload():
    placement.check_generated(range(12))


@pytest.mark.slow
def test_many_generated_steps():
    placement.check_generated(range(12, 200))
