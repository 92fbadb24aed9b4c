"""Steps that cannot be vectorized run without the event simulator, and have its records."""

import math
import warnings
from dataclasses import dataclass

import numpy as np
import pytest

import dectool
from dectool import compression, problems, topology
from dectool._solve.execution import _program
from dectool.algorithms import Algorithm, State
from dectool.errors import DeadlockError
from dectool.sim import compute, network
from tests.solving import same_bits, same_records

N = 6
RATES = np.linspace(0.5, 1.0, N).tolist()
RNG = np.random.default_rng(0)
PROBLEM = problems.LeastSquares(RNG.normal(size=(31, 3)), RNG.normal(size=31), n=N, l2=0.1)


def overlap(comm, x, grad):
    request = comm.ineighbor_allreduce(x)
    g = grad(x)
    return request.wait() - 0.1 * g


def pass_on(comm, x, grad):
    right, left = (comm.rank + 1) % N, (comm.rank - 1) % N
    return (x + comm.sendrecv(x, right, left)) / 2 - 0.1 * grad(x)


def straggle(comm, x, grad):
    comm.elapse(1e-3 * comm.rank)
    comm.barrier()
    return comm.allreduce(x, op="mean") - 0.1 * grad(x) + 1e-3 * comm.now()


def reuse_batch(comm, x, grad):
    g, batch = grad(x), grad.sample(2)
    return comm.neighbor_allreduce(x) - 0.1 * (g + grad(x, batch) - grad(0 * x, batch))


def mix_containers(comm, x, grad):
    mixed = comm.neighbor_allreduce({"x": x, "weight": (1.0 + comm.rank,)})
    return mixed["x"] - 0.1 * grad(x) / mixed["weight"][0]


STEPS = {
    "average": lambda comm, x, grad: comm.neighbor_allreduce(x - 0.1 * grad(x)),
    "median": lambda comm, x, grad: np.median(comm.neighbor_allgather(x), 0) - 0.1 * grad.full(x),
    "some ranks": lambda comm, x, grad: comm.neighbor_allreduce(
        x - 0.1 * grad(x) if comm.rank % 2 else x
    ),
    "noise": lambda comm, x, grad: comm.broadcast(x, root=1) - comm.rng("a").random() * grad(x),
    "coin": lambda comm, x, grad: x - 0.1 * comm.rng("a", shared=True).random() * grad(x),
    "pairs": lambda comm, x, grad: comm.pair_gossip(x, comm.rank ^ 1) - 0.1 * grad(x),
    "compressed": lambda comm, x, grad: comm.allreduce(
        x - 0.1 * grad(x), op="mean", compressor=compression.RandomK(2)
    ),
    "overlap": overlap,
    "straggle": straggle,
    "batch": reuse_batch,
    "containers": mix_containers,
    "pass on": pass_on,
}
CLOCKS = {
    "ideal": {},
    "timed": {
        "network": network.AlphaBeta(latency=1e-4, bandwidth=1e6),
        "compute": compute.LogNormal(1e-3, 0.5),
    },
}


@dataclass(frozen=True)
class RankByRank(Algorithm):
    update: object

    def init(self, comm, x, grad):
        return State(x=x, length=0.0)

    def step(self, comm, s, grad):
        x = RATES[comm.rank] * self.update(comm, s.x, grad)
        return State(x=x, length=s.length + math.sqrt(x @ x))


def solve(update, steps=8, backend="stacked", **options):
    options = {"topology": topology.path(N), "batch_size": 2, "seed": 3, **options}
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*it runs on 'sim' instead")
        return dectool.solve(RankByRank(update), PROBLEM, steps=steps, backend=backend, **options)


@pytest.fixture
def simulated(monkeypatch):
    """The ranks that the event simulator has started."""
    ranks, call = [], _program.Program.__call__

    def note(self, comm):
        if comm.backend == "sim":
            ranks.append(comm.rank)
        call(self, comm)

    monkeypatch.setattr(_program.Program, "__call__", note)
    return ranks


@pytest.mark.parametrize("clock", CLOCKS)
@pytest.mark.parametrize("name", STEPS)
def test_the_records_are_those_of_the_simulator(name, clock, simulated):
    found = solve(STEPS[name], **CLOCKS[clock])
    # Messages between two ranks take turns at a port, which only events can time.
    assert bool(simulated) == (name == "pass on" and clock == "timed")
    path = "per rank" if simulated else "lockstep"
    expected = solve(STEPS[name], backend="sim", **CLOCKS[clock])
    same_bits(found, expected)
    same_records(found, expected)
    assert "it runs on 'sim' instead" in found.about.pop("fallback")
    assert found.about == expected.about | {"execution": path}


@pytest.mark.parametrize("name", ["some ranks", "noise", "coin", "compressed", "batch"])
def test_a_run_resumes_on_either_path(name, tmp_path):
    for first, second in (("stacked", "sim"), ("sim", "stacked")):
        half = solve(STEPS[name], 3, first).save(tmp_path / "half.npz")
        same_bits(solve(STEPS[name], resume=half, backend=second), solve(STEPS[name]))


def test_a_late_call_that_needs_events_repeats_no_record(simulated):
    def split_late(comm, x, grad):
        within = comm.split(comm.rank % 2) if grad.step == 5 else comm
        return within.allreduce(x, op="mean") - 0.1 * grad(x)

    calls = []
    found = solve(split_late, metrics={"calls": lambda X: calls.append(0) or len(calls)})
    assert simulated
    assert found["calls"].tolist() == list(range(1, 10))
    same_records(found, solve(split_late, backend="sim"))


def test_values_that_ranks_keep_outside_their_state_start_over_too(simulated):
    def create():
        totals, memory = [np.zeros(3) for _ in range(N)], {}

        def update(comm, x, grad):
            totals[comm.rank] += grad(x)
            memory[comm.rank] = 0.5 * memory.get(comm.rank, 0.0) + totals[comm.rank]
            within = comm.split(0) if grad.step == 5 else comm
            return within.allreduce(x, op="mean") - 0.01 * memory[comm.rank]

        return update

    with pytest.warns(RuntimeWarning, match="outside its state"):
        same_bits(solve(create()), solve(create(), backend="sim"))
    assert len(simulated) == 2 * N


def test_ranks_that_disagree_get_the_error_of_the_simulator():
    with pytest.raises(DeadlockError):
        solve(lambda comm, x, grad: comm.allreduce(x) if comm.rank else x)
