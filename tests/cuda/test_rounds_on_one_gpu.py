"""What the rounds of simulated ranks cost on the GPU that they share."""

from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
import torch

import dectool
from dectool import algorithms
from dectool._device_arrays._device import ArrayDevice
from tests.cuda.checks import read_counters
from tests.cuda.test_networks import run_on_one_gpu
from tests.problems import shared_gpu, test_clients

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]


def count_one_more(algorithm, problem, *, has_record=False, **options):
    """Return the launches, the bytes to and from the host, and the waits of a further step."""

    def read():
        counters = read_counters()
        frees = torch.cuda.memory_stats().get("num_device_free", 0)  # they depend on earlier runs
        return np.array([counters.launches, counters.host_bytes, counters.waits - frees])

    def count(steps):
        before = read()
        every = 1 if has_record else steps
        dectool.solve(algorithm, problem, steps=steps, record_every=every, device="cuda", **options)
        return read() - before

    _, short, long = map(count, (2, 2, 3))
    return long - short


@pytest.mark.parametrize(
    ("n", "network"),
    [
        (6, "nodes"),
        *(
            (n, network)
            for n, network in [(1, "none"), (4, "links"), (5, "scaled"), (7, "links"), (8, "nodes")]
        ),
    ],
)
def test_collectives_have_the_bits_and_the_timeline_of_the_cpu(gpus, n, network):
    run_on_one_gpu(gpus, partial(shared_gpu.check_collectives, n, network))


def test_large_values_are_summed_in_tiles(gpus):
    def check():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("dectool.sim._reduction._TILE_BYTES", 50_000)
            shared_gpu.check_collectives(3, "none")

    run_on_one_gpu(gpus, check)


@pytest.mark.parametrize("host_rank", [0, 2])
def test_a_rank_may_pass_its_value_on_the_host(gpus, host_rank):
    run_on_one_gpu(gpus, partial(shared_gpu.check_mixed_devices, host_rank))


@dataclass(frozen=True)
class Reduces(algorithms.TorchAlgorithm):
    operation: str

    def train_round(self, comm, local):
        getattr(comm, self.operation)(torch.ones(20_000, device="cuda"))


@pytest.mark.parametrize("operation", ["allreduce", "allgather"])
@pytest.mark.parametrize("n", [6, 20])
def test_the_launches_of_a_collective_are_linear_in_the_ranks(gpus, n, operation):
    problem = shared_gpu.create_problem(n)
    launches, _, waits = run_on_one_gpu(gpus, lambda: count_one_more(Reduces(operation), problem))
    assert 0 < launches <= 12 * n
    assert waits == 0


@pytest.mark.parametrize("form", ["pairs", "samples"])
def test_clients_have_the_history_of_the_cpu(gpus, form):
    run_on_one_gpu(gpus, partial(shared_gpu.check_clients, form))


def compute_loss(model, batch):
    return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])


class Epochs(algorithms.TorchAlgorithm):
    def train_round(self, comm, local):
        test_clients.train(local.model, local.epoch(comm.size * local.round_index + comm.rank))


class Minibatches(algorithms.Algorithm):
    def init(self, comm, x, grad):
        return algorithms.State(x=x)

    def step(self, comm, s, grad):
        cohort = comm.rng("clients", shared=True).choice(4 * comm.size, comm.size, replace=False)
        return s.replace(x=s.x - grad(s.x, grad.sample(client=cohort[comm.rank])))


@pytest.mark.parametrize(("algorithm", "samples"), [(Epochs(), 10), (Minibatches(), 5)])
@pytest.mark.parametrize(
    ("n", "form"), [(2, {"compute_loss": compute_loss}), (6, {})], ids=["2", "6"]
)
def test_a_round_of_clients_uploads_only_indices(gpus, n, form, algorithm, samples):
    problem = shared_gpu.create_problem(n, clients=4 * n, **form)
    count = partial(count_one_more, algorithm, problem, batch_size=5)
    _, copied, waits = run_on_one_gpu(gpus, count)
    assert 0 <= copied - 8 * n * samples < 64  # a spot check copies a few numbers
    assert waits == 0


@pytest.mark.parametrize("name", shared_gpu.RECORDS)
def test_records_are_those_of_the_cpu(gpus, name):
    run_on_one_gpu(gpus, partial(shared_gpu.check_records, name))


@pytest.mark.parametrize(
    ("n", "algorithm"), [(3, shared_gpu.Served()), (8, shared_gpu.Gossip())], ids=["3", "8"]
)
def test_a_record_downloads_no_model(gpus, n, algorithm):
    problem = shared_gpu.create_problem(n, width=50)
    count = partial(count_one_more, algorithm, problem, has_record=True, batch_size=5)
    _, copied, waits = run_on_one_gpu(gpus, count)
    assert copied < 8 * problem.dim / 4
    assert waits <= 5


@pytest.mark.parametrize("records", [1, 5])
def test_records_take_a_bounded_share_of_a_small_gpu(gpus, records):
    problem = shared_gpu.create_problem(4, width=50)
    models = 8 * problem.size * problem.dim
    solve = partial(dectool.solve, shared_gpu.Alone(), problem, batch_size=5, record_every=1)

    def measure_peak(steps):
        torch.cuda.reset_peak_memory_stats()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(ArrayDevice, "memory", 8 * records * models)
            return solve(steps=steps, device="cuda"), torch.cuda.max_memory_allocated()

    (_, short), (history, long) = run_on_one_gpu(gpus, lambda: [*map(measure_peak, (3, 7))])
    assert long < short + models
    shared_gpu.check_histories(history, solve(steps=7))
