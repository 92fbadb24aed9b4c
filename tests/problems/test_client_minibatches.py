"""Minibatches of clients in an ``Algorithm``: ``grad.sample(client=k)``."""

import copy
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import dectool
from dectool import algorithms, problems, sim
from dectool._kernels._buffer_pool import _ROOM
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.problems.torch._model_copies import Copies
from tests.problems.test_clients import (
    FORMS,
    PARTS,
    SIZES,
    N,
    X,
    Y,
    create_model,
    create_problem,
    create_server,
    flatten,
    train,
)

ORDER = np.concatenate(PARTS)


@dataclass(frozen=True)
class FedAvg(algorithms.Algorithm):
    """Keeps the clients and the positions of its last round."""

    among: Any = (*np.flatnonzero(SIZES).tolist(),)
    local_steps: int = 2

    def init(self, comm, x, grad):
        drawn = np.zeros((self.local_steps, grad.batch_size), int)
        return algorithms.State(x=x, client=np.int64(0), drawn=drawn)

    def step(self, comm, s, grad):
        cohort = comm.rng("clients", shared=True).choice(self.among, comm.size, replace=False)
        x = s.x
        drawn = []
        for _ in range(self.local_steps):
            batch = grad.sample(client=cohort[comm.rank])
            x = x - 0.5 * grad(x, batch)
            drawn.append(batch.indices)
        return s.replace(x=comm.allreduce(x), client=cohort[comm.rank], drawn=np.stack(drawn))


@dataclass(frozen=True)
class Calls(algorithms.Algorithm):
    function: Any

    def init(self, comm, x, grad):
        return algorithms.State(x=x, result=self.function(comm, x, grad))

    def step(self, comm, s, grad):
        return s


def call(function, problem=None, **options):
    options = {"steps": 1, "batch_size": 4} | options
    return dectool.solve(Calls(function), problem or create_problem(), **options).state["result"]


@pytest.mark.parametrize(("cohort", "clients"), [(3, 8), (50, 1000)])
def test_fedavg_equals_a_loop_on_the_same_batches(cohort, clients, monkeypatch):
    rng = np.random.default_rng(0)
    sizes = rng.integers(1, 9, clients)
    parts = np.split(rng.permutation(sizes.sum()), sizes.cumsum()[:-1])
    inputs = torch.tensor(rng.normal(size=(sizes.sum(), 4)))
    labels = (inputs[:, 0] > 0).long()
    problem = problems.Network(
        create_model(), (inputs, labels), n=cohort, clients=clients, partition=parts
    )
    copies = []
    gradients = Copies.gradients
    monkeypatch.setattr(
        Copies, "gradients", lambda *given: copies.append(len(given[1])) or gradients(*given)
    )
    metrics = {
        name: lambda X, s, name=name: np.ravel(s[name])[None] for name in ("client", "drawn")
    }
    history = dectool.solve(FedAvg(clients), problem, steps=3, batch_size=4, metrics=metrics)
    assert history.about["execution"] == "batched"
    assert copies.count(cohort) == 3 * 2
    assert history.last["gradients"] == 3 * cohort * 2 * 4

    server = create_model()
    for sampled, drawn in zip(history["client"][1:], history["drawn"][1:], strict=True):
        batches = np.concatenate(parts)[drawn.astype(int)].reshape(cohort, 2, 4)
        models = [copy.deepcopy(server) for _ in batches]
        for model, client, own in zip(models, sampled[0].astype(int), batches, strict=True):
            assert np.isin(own, parts[client]).all()
            train(model, [(inputs[batch], labels[batch]) for batch in own])
        mean = torch.tensor(np.mean([*map(flatten, models)], axis=0))
        nn.utils.vector_to_parameters(mean, server.parameters())
    np.testing.assert_allclose(history.x, np.tile(flatten(server), (cohort, 1)), atol=1e-14)


@pytest.mark.parametrize("backend", ["sim", pytest.param("mpi", marks=pytest.mark.slow)])
@pytest.mark.parametrize("form", FORMS)
def test_all_backends_draw_and_train_alike(form, backend):
    options = {"steps": 3, "batch_size": 4}
    expected = dectool.solve(FedAvg(), create_problem(), backend="stacked", **options)
    history = dectool.solve(FedAvg(), create_problem(**FORMS[form]), backend=backend, **options)
    np.testing.assert_array_equal(history.state["drawn"], expected.state["drawn"])
    np.testing.assert_allclose(history.x, expected.x, atol=1e-14)
    assert history.last["gradients"] == expected.last["gradients"]


def create_dropout_problem():
    model = create_model(nn.Dropout(0.5))
    return problems.Network(model, (X, Y), n=N, clients=len(PARTS), partition=PARTS)


def test_dropout_is_equal_on_the_simulators():
    problem = create_dropout_problem()
    stacked, each = (
        dectool.solve(FedAvg(), problem, steps=2, batch_size=4, backend=backend)
        for backend in ("stacked", "sim")
    )
    np.testing.assert_array_equal(stacked.x, each.x)


@pytest.mark.filterwarnings("ignore::dectool.errors.AdviceWarning")
def test_a_step_that_cannot_be_batched_has_the_same_result():
    class Branching(FedAvg):
        def step(self, comm, s, grad):
            return super().step(comm, s, grad) if comm.rank else FedAvg.step(self, comm, s, grad)

    problem = create_dropout_problem()
    branching, plain = (
        dectool.solve(method, problem, steps=2, batch_size=4) for method in (Branching(), FedAvg())
    )
    assert branching.about["execution"] != "batched"
    np.testing.assert_array_equal(branching.x, plain.x)


@dataclass(frozen=True)
class Weighted(algorithms.Algorithm):
    """Weighs each client by its size; ``select`` returns the client of a rank."""

    select: Any

    def init(self, comm, x, grad):
        return algorithms.State(x=x)

    def step(self, comm, s, grad):
        client = self.select(comm, grad.step)
        x = s.x - 0.5 * grad(s.x, grad.sample(client=client))
        weight = SIZES[client] / comm.allreduce(SIZES[client], "sum")
        return s.replace(x=comm.allreduce(weight * x, "sum"))


def select_in_per_rank(comm, k):
    rng = comm.rng("clients", k, shared=True)
    return comm.per_rank(lambda rank: rng.permutation(7)[rank])


@pytest.mark.parametrize(
    "select",
    [
        lambda comm, k: comm.rng("clients", k, shared=True).permutation(7)[: comm.size][comm.rank],
        lambda comm, k: 8 + comm.rng("clients", shared=True).integers(9, size=4)[comm.rank],
        lambda comm, k: comm.rng("clients").integers(7),
        select_in_per_rank,
    ],
)
def test_other_ways_to_choose_and_weigh_clients_are_vectorized(select):
    stacked, each = (
        dectool.solve(Weighted(select), create_problem(n=4), steps=3, batch_size=4, backend=backend)
        for backend in ("stacked", "sim")
    )
    assert stacked.about["backend"] == "stacked"
    np.testing.assert_allclose(stacked.x, each.x, atol=1e-14)


def test_the_samples_of_a_client_are_uniform_and_differ_between_ranks():
    drawn = call(lambda comm, x, grad: grad.sample(4000, client=8).indices)
    samples, counts = np.unique(ORDER[drawn], return_counts=True)
    assert samples.tolist() == sorted(PARTS[8])
    np.testing.assert_allclose(counts / drawn.size, 1 / SIZES[8], rtol=0.1)
    assert len({*map(bytes, drawn)}) == N


@pytest.mark.parametrize("form", FORMS)
def test_values_products_and_single_samples_read_the_same_minibatch(form):
    def evaluate(comm, x, grad):
        batch = grad.sample(client=6 + 2 * comm.rank)  # on both sides of the empty client
        slope = (grad(x + 1e-5 * x, batch) - grad(x - 1e-5 * x, batch)) / 2e-5
        return {
            "drawn": batch.indices,
            "value": grad.value(x, batch),
            "mean": grad.per_sample(x, batch).mean(axis=0) - grad(x, batch),
            "product": grad.hvp(x, x, batch) - slope,
        }

    found = call(evaluate, create_problem(**FORMS[form]))
    losses = [cross_entropy(create_model()(X[b]), Y[b]).item() for b in ORDER[found["drawn"]]]
    np.testing.assert_allclose(found["value"], losses)
    np.testing.assert_allclose(found["mean"], 0, atol=1e-14)
    np.testing.assert_allclose(found["product"], 0, atol=1e-8)


def test_a_minibatch_of_a_client_takes_the_time_of_a_gradient():
    options = {"steps": 3, "batch_size": 4, "compute": sim.Constant(1.0)}
    assert dectool.solve(FedAvg(), create_problem(), **options).last["time"] == 3 * 2


def test_a_run_resumes_bitwise(tmp_path):
    options = {"problem": create_problem(), "batch_size": 4}
    whole = dectool.solve(FedAvg(), steps=4, **options)
    options |= {"checkpoint": tmp_path / "run.npz", "checkpoint_every": 2}
    for steps in (2, 4):
        resumed = dectool.solve(FedAvg(), steps=steps, **options)
    np.testing.assert_array_equal(resumed.x, whole.x)
    np.testing.assert_array_equal(resumed["gradients"], whole["gradients"])


@pytest.mark.parametrize("backend", ["stacked", "sim"])
@pytest.mark.parametrize(
    ("client", "options", "message"),
    [
        (lambda rank: 38 + rank, {}, "client=40 on rank 2 does not exist; pass one from 0 to 39"),
        (lambda rank: rank - 1, {}, "client=-1 on rank 0 does not exist"),
        (lambda rank: 6 + rank, {}, "client=7 on rank 1 has no samples"),
        (lambda rank: rank / 2, {}, "pass one integer from 0 to 39"),
        (lambda rank: True, {}, "pass one integer from 0 to 39"),
        (lambda rank: np.arange(N), {}, "pass one integer from 0 to 39"),
        (lambda rank: None, {}, r"use grad\(x, grad.sample\(client=k\)\)"),
        (lambda rank: 0, {"batch_size": None}, "pass batch_size="),
        (lambda rank: 0, {"sampler": "epochs"}, "does not support sampler='epochs'"),
        (lambda rank: 0, {"problem": create_server()}, "Network with clients="),
    ],
)
def test_a_wrong_client_is_refused(client, options, message, backend):
    def draw(comm, x, grad):
        return grad.sample(client=client(comm.rank))

    with pytest.raises((ArgumentError, ArgumentTypeError), match=message):
        call(draw, backend=backend, **options)


def test_a_dense_problem_has_no_clients():
    problem = problems.LeastSquares(np.ones((4, 1)), np.ones(4), n=2)
    with pytest.raises(ArgumentError, match="Network with clients="):
        call(lambda comm, x, grad: grad.sample(client=0) if comm.rank else 0, problem)


@pytest.mark.parametrize(
    "action",
    [
        lambda p: call(lambda comm, x, grad: grad(x, [0]), p),
        lambda p: call(lambda comm, x, grad: grad(x), p.with_noise(0.1)),
        lambda p: call(lambda comm, x, grad: grad.full(x), p),
        lambda p: p.sample_grad(p.initial(0), 0, np.random.default_rng(0), 2),
    ],
)
def test_a_rank_has_no_samples_of_its_own(action):
    with pytest.raises(ArgumentError, match="belong to clients"):
        action(create_problem())


def test_large_rows_reuse_memory_with_the_same_bits_until_the_run_ends(monkeypatch):
    def solve():
        return dectool.solve(FedAvg(), create_problem(), steps=3, batch_size=4).x

    expected = solve()
    monkeypatch.setattr("dectool._batched._operators._UNMAPPED", 0)
    monkeypatch.setattr("dectool._kernels._buffer_pool.SMALLEST", 0)
    np.testing.assert_array_equal(solve(), expected)
    assert not _ROOM._kept
