"""An algorithm that is written for NumPy runs on GPUs, in ``solve`` and as a training strategy."""

from __future__ import annotations

import warnings
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
import torch

import dectool
from benchmarks.cuda_stub import device_solve
from dectool import algorithms, optim, problems, topology
from dectool.errors import ArgumentError
from examples.solve_on_gpus import Tracking, create_problem
from tests.algorithms import numpy_oracle
from tests.cuda import step_costs
from tests.cuda.checks import checked, read_counters
from tests.devices import solves
from tests.devices.programs import train, trainer, values
from tests.solving import ALL as SYNCHRONOUS
from tests.vectorizer import idioms

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]


def run(gpus, program, *args, **how):
    return gpus.run(checked, args=(program, *args), timeout=120, **how).values


@dataclass(frozen=True)
class Adaptive(algorithms.Algorithm):
    """Calls NumPy, and has a scalar, a nested array and a matrix in its state."""

    def init(self, comm, x, grad):
        return algorithms.State(x=x, moments={"v": np.zeros_like(x)}, scale=1.0, past=x[None])

    def step(self, comm, s, grad):
        g = grad(s.x)
        scale = 0.5 * s.scale + comm.allreduce(np.linalg.norm(g))
        v = 0.9 * s.moments["v"] + g**2
        x = comm.neighbor_allreduce(s.past.mean(0) - 0.01 * g / (np.sqrt(v) + scale))
        return algorithms.State(x=x, moments={"v": v}, scale=scale, past=np.stack([s.x, x]))


@dataclass(frozen=True)
class Transformed(algorithms.Algorithm):
    function: object

    def init(self, comm, x, grad):
        return algorithms.State(x=x)

    def step(self, comm, s, grad):
        g = grad(s.x)
        g *= 0.1 * comm.rng("scale").random()
        return algorithms.State(x=comm.neighbor_allreduce(s.x) - self.function(g))


def clip_to_percentile(g):
    return np.minimum(g, np.percentile(g, 75))


@pytest.mark.filterwarnings("ignore:Setting the shape on a NumPy array:DeprecationWarning")
def test_steps_equal_numpy(gpus):
    lines = [*idioms.ON_DEVICE.strip().splitlines(), *idioms.THROUGH_HOST.strip().splitlines()]
    sources = [
        *map(numpy_oracle.write_single, lines),
        *map(numpy_oracle.write_generated, range(10)),
    ]
    for k, source in enumerate(sources):
        fallbacks = numpy_oracle.check_source(
            source, 5, "f8", partial(run, gpus, topology=topology.ring(2))
        )
        assert k >= len(lines) or bool(fallbacks) == (lines[k] in idioms.THROUGH_HOST), source


@pytest.mark.parametrize("name", solves.CASES)
def test_every_kind_of_problem_gives_the_history_of_the_cpu(gpus, name):
    solves.check_case(name, gpus)


@pytest.mark.parametrize("name", ["softmax", "autograd", "network"])
def test_one_gpu_serves_simulated_ranks(gpus, name):
    def program(comm, where):
        before = read_counters().launches
        solves.check_case(name, "stacked")
        return read_counters().launches - before

    assert run(gpus, program, n=1)[0] > 0


@pytest.mark.parametrize("algorithm", [Tracking(0.03), Adaptive()], ids=repr)
def test_steps_neither_wait_nor_copy_to_the_host(gpus, algorithm):
    problem = problems.Quadratic.random(4, 6)
    solve = partial(dectool.solve, algorithm, problem, steps=8, record_every=8)
    history, costs = step_costs.measure(gpus, partial(solve, backend=gpus, device="cuda"))
    assert (costs["waits"], costs["host bytes"]) == (0, 0)
    np.testing.assert_allclose(history.x, solve().x, 1e-10)


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    "name", [*SYNCHRONOUS, *sorted(device_solve.METHODS.keys() - {"ASY-SONATA"})]
)
def test_every_synchronous_algorithm_equals_the_simulator(gpus, name):
    assert device_solve.check_algorithm(gpus, name)[0] == "equal"


def test_a_gpu_gets_one_shard_and_records_copy_no_iterate(gpus):
    size = 20_000
    rng = np.random.default_rng(0)
    problem = problems.LeastSquares(rng.normal(size=(4 * 5, size)), np.ones(20), n=4)

    def count_vectors():
        return np.array(gpus.run(lambda comm: read_counters().host_bytes).values) / (8 * size)

    before = count_vectors()
    options = {"optimum": False, "stop": lambda record: record["step"] == 6, "steps": 9}
    dectool.solve(algorithms.DGD(1e-5), problem, backend=gpus, device="cuda", **options)
    # Five samples and the first iterate go to the GPU, and the last iterate comes back.
    np.testing.assert_allclose(count_vectors() - before, 7, atol=0.1)


def test_solve_trains_on_two_nodes_with_a_stop_and_a_resume(gpus, tmp_path):
    solve = partial(dectool.solve, Tracking(0.05), create_problem(4), batch_size=16, record_every=2)
    on_gpus = partial(solve, backend=gpus, device="cuda", ranks_per_node=2)
    stop = {
        "stop": lambda record: record["step"] == 6,
        "checkpoint": tmp_path,
        "checkpoint_every": 4,
    }
    assert on_gpus(steps=12, **stop).status == "stopped"
    assert dectool.History.load(tmp_path / "checkpoint.npz").step == 6
    expected = solve(steps=12)
    assert expected.last["objective"] < 0.8 * expected["objective"][0]
    for resume, start in [(on_gpus, tmp_path), (solve, tmp_path), (on_gpus, solve(steps=6))]:
        history = resume(steps=12, resume=start)
        np.testing.assert_allclose(history.x, expected.x, atol=1e-6)
        for name in ("objective", "change", "bytes"):
            np.testing.assert_allclose(history[name], expected[name], 1e-4)


def train_wrapped(comm, where, algorithm, steps, folder, resumes=False):
    torch.manual_seed(comm.rank)
    inputs = torch.randn(8, 5).to(where)
    module = torch.nn.Sequential(torch.nn.Linear(5, 7), torch.nn.Tanh(), torch.nn.Linear(7, 3))
    model = optim.DistributedDataParallel(module.to(where), algorithm, comm)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    if resumes:
        optim.load(folder, model.optimizers[0])
    for _ in range(steps):
        model(inputs).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    if not resumes:
        optim.save(folder, model.optimizers[0])
    return values(model)


@pytest.mark.parametrize("algorithm", [Tracking(1.0), Adaptive()], ids=repr)
def test_the_wrapper_trains_on_two_nodes_with_a_stop_and_a_resume(gpus, algorithm, tmp_path):
    how = {"n": 4, "ranks_per_node": 2}

    def on_cpus(*args):
        return dectool.run(train_wrapped, args=("cpu", algorithm, *args), **how).values

    on_gpus = partial(run, gpus, train_wrapped, algorithm, **how)
    expected = on_cpus(8, tmp_path / "whole")
    on_gpus(4, tmp_path / "gpus")
    on_cpus(4, tmp_path / "cpus")
    for resume, name in [(on_gpus, "gpus"), (on_cpus, "gpus"), (on_gpus, "cpus")]:
        np.testing.assert_allclose(resume(4, tmp_path / name, True), expected, atol=1e-6)


def test_training_costs_what_the_built_in_twin_does(gpus):
    def program(comm, where, algorithm):
        step = step_costs.metered(trainer(comm, where, algorithm)[3])
        for _ in range(6):
            step()

    own, twin, adaptive = (
        step_costs.measure(gpus, partial(run, gpus, program, algorithm, n=2))[1]
        for algorithm in (Tracking(1.0), algorithms.ATCGradientTracking(1.0), Adaptive())
    )
    assert own["launches"] == twin["launches"]
    assert [(costs["waits"], costs["host bytes"]) for costs in (own, adaptive)] == [(0, 0)] * 2


def test_solve_warns_once_of_a_fallback(gpus):
    solve = partial(dectool.solve, Transformed(clip_to_percentile), solves.least_squares(), steps=3)
    line = clip_to_percentile.__code__.co_firstlineno + 1
    with pytest.warns(RuntimeWarning, match=f"test_own_algorithms.py:{line}: numpy.perc") as caught:
        history = solve(backend=gpus, device="cuda")
    assert len(caught) == 1
    np.testing.assert_allclose(history.x, solve(backend="sim").x, 1e-10)


@pytest.mark.parametrize(
    "function", [clip_to_percentile, lambda g: torch.from_numpy(g).tanh().numpy()]
)
def test_training_warns_once_of_a_fallback(gpus, function):
    def program(comm, where):
        with warnings.catch_warnings(record=True, action="always") as caught:
            weights = train(comm, where, Transformed(function), 3)
        return weights, sum("falls back to the CPU" in str(one.message) for one in caught)

    weights, counts = zip(*run(gpus, program, n=2), strict=True)
    assert counts == (1, 0)
    np.testing.assert_allclose(
        weights, dectool.run(train, n=2, args=("cpu", Transformed(function), 3)).values, atol=1e-6
    )


@pytest.mark.parametrize("kind", [algorithms.DGD, algorithms.ADPSGD])
def test_a_run_that_diverges_ends_with_its_iterates(gpus, kind):
    with pytest.warns(RuntimeWarning) as caught:
        history = dectool.solve(
            kind(1e200), solves.least_squares(), steps=6, backend=gpus, device="cuda"
        )
    assert "is not finite" in str(caught[-1].message)
    assert (history.status, history.x.shape) == ("diverged", (3, 4))
    assert history.step < 6


def test_a_loss_with_a_tensor_on_the_cpu_names_the_fix(gpus):
    weights = torch.ones(3, dtype=torch.float64)
    problem = problems.from_functions(lambda x, rank: (weights * x).square().sum(), n=2, shape=3)
    with pytest.raises(ArgumentError, match=r"tensor\.to\(x\.device\)"):
        dectool.solve(algorithms.DGD(0.1), problem, steps=1, backend=gpus, device="cuda")


def test_idle_gpus_are_mentioned_once(capfd):
    solve = partial(dectool.solve, algorithms.DGD(0.1), problems.Quadratic.random(2, 2), steps=1)
    with dectool.Cluster(2, env={"CUDA_VISIBLE_DEVICES": "0,1"}) as cluster:
        solve(backend=cluster, device="cpu")
        assert "device=" not in capfd.readouterr().err
        solve(backend=cluster)
        solve(backend=cluster)
    assert capfd.readouterr().err.count("pass device='cuda'") == 1
