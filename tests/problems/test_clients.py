"""Clients that no rank owns, a server without samples, and the loader of a round."""

import copy
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, random_split

import dectool
from dectool import algorithms, problems, sim, topology
from dectool.errors import ArgumentError
from dectool.problems.torch._tensor_pairs import Pairs

N, CLIENTS, ROUNDS = 3, 40, 5
_rng = np.random.default_rng(0)
SIZES = _rng.integers(2, 9, CLIENTS) * (np.arange(CLIENTS) != 7)
PARTS = np.split(_rng.permutation(SIZES.sum()), SIZES.cumsum()[:-1])
X = torch.tensor(_rng.normal(size=(SIZES.sum(), 4)))
Y = (X[:, 0] > 0).long()
PLAN = [[7, 3, 39], *(_rng.choice(CLIENTS, N, replace=False) for _ in range(ROUNDS - 1))]
FORMS = {"pairs": {}, "samples": {"collate_fn": torch.utils.data.default_collate}}
BACKENDS = ["sim", pytest.param("mpi", marks=pytest.mark.slow)]


def create_model(*layers):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 5), *layers, nn.Tanh(), nn.Linear(5, 2)).double()


def create_problem(**options):
    options = {"n": N, "clients": CLIENTS, "partition": PARTS} | options
    return problems.Network(create_model(), (X, Y), **options)


def train(model, batches):
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    for inputs, labels in batches:
        optimizer.zero_grad()
        cross_entropy(model(inputs), labels).backward()
        optimizer.step()


def flatten(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach().cpu().numpy()


def mean_loss(model, parts):
    return np.mean([cross_entropy(model(X[p]), Y[p]).item() for p in parts if len(p)])


class FedAvg(algorithms.TorchAlgorithm):
    def train_round(self, comm, local):
        train(local.model, local.epoch(PLAN[local.round_index][comm.rank]))
        local.model.load_state_dict(comm.allreduce(local.model.state_dict()))


@dataclass(frozen=True)
class Calls(algorithms.TorchAlgorithm):
    function: Any

    def train_round(self, comm, local):
        local.memory["result"] = self.function(local)


def call(function, problem, **options):
    return dectool.solve(Calls(function), problem, **{"steps": 1} | options)


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("form", FORMS)
def test_fedavg_on_clients_equals_a_loop(form, backend):
    server = create_model()
    for clients in PLAN:
        models = [copy.deepcopy(server) for _ in clients]
        for model, part in zip(models, [PARTS[client] for client in clients], strict=True):
            train(model, [(X[part], Y[part])] if len(part) else [])
        mean = torch.tensor(np.mean([*map(flatten, models)], axis=0))
        nn.utils.vector_to_parameters(mean, server.parameters())
    problem = create_problem(test=(X[:50], Y[:50]), **FORMS[form])
    history = dectool.solve(FedAvg(), problem, steps=ROUNDS, backend=backend)
    np.testing.assert_allclose(history.x, np.tile(flatten(server), (N, 1)), atol=1e-14)
    assert history.last["objective"] == pytest.approx(mean_loss(server, PARTS), rel=1e-12)
    assert history.last["accuracy"] == (server(X[:50]).argmax(1) == Y[:50]).double().mean()
    assert history.last["gradients"] == SIZES[np.concatenate(PLAN)].sum()
    np.testing.assert_equal(problem.shards, PARTS)


@pytest.mark.parametrize(("batch_size", "seconds"), [(None, 1.0), (2, SIZES[3] / 2)])
def test_the_batches_of_a_client_are_timed(batch_size, seconds):
    options = {"batch_size": batch_size, "compute": sim.Constant(1.0)}
    history = call(lambda local: len([*local.epoch(3)]), create_problem(), **options)
    assert history.last["time"] == seconds


def test_a_run_on_clients_resumes_bitwise(tmp_path):
    options = {"problem": create_problem(), "batch_size": 2}
    whole = dectool.solve(FedAvg(), steps=ROUNDS, **options)
    options |= {"checkpoint": tmp_path / "run.npz", "checkpoint_every": 2}
    for steps in (2, ROUNDS):
        resumed = dectool.solve(FedAvg(), steps=steps, **options)
    np.testing.assert_array_equal(resumed.x, whole.x)
    np.testing.assert_array_equal(resumed["gradients"], whole["gradients"])


def test_a_resume_with_another_number_of_clients_is_refused():
    first, other = (create_problem(partition="contiguous", clients=count) for count in (1, 2))
    with pytest.raises(
        dectool.errors.ArgumentError, match="resume has clients=1, but this run has 2"
    ):
        call(lambda local: 0, other, steps=2, resume=call(lambda local: 0, first))


def test_a_named_partition_divides_the_samples_among_the_clients():
    problem = create_problem(partition="dirichlet", clients=10)
    assert (problem.size, len(problem.shards)) == (N, 10)
    assert sorted(np.concatenate(problem.shards)) == [*range(len(X))]


def test_the_objective_of_clients_does_not_depend_on_the_judged_ranks():
    history = call(lambda local: 0, create_problem(), among=[1])
    assert history.last["objective"] == pytest.approx(mean_loss(create_model(), PARTS))


@pytest.mark.parametrize(
    ("action", "message"),
    [
        (lambda: create_problem(n=None), "pass n="),
        (lambda: create_problem(clients=5), "clients=5, but partition has 40"),
        (lambda: problems.Network(create_model(), lambda i: (X, Y), n=2, clients=4), "a function"),
        (lambda: call(lambda local: local.epoch(), create_problem()), "from 0 to 39"),
        (lambda: call(lambda local: local.epoch(-1), create_problem()), "from 0 to 39"),
        (lambda: call(lambda local: local.batch(), create_problem()), r"local.epoch\(client\)"),
        (lambda: call(lambda local: setattr(local.epoch(), "sampler", []), create_server()), "of"),
        (lambda: call(lambda local: local.epoch(0), create_server()), "pass clients="),
        (lambda: call(lambda local: local.batch(), create_server()), "rank 0 without samples"),
        (lambda: dectool.solve(algorithms.DGD(0.1), create_problem(), steps=1), "to clients"),
        (lambda: dectool.solve(algorithms.DGD(0.1), create_server(), steps=1), "without samples"),
    ],
)
def test_other_combinations_are_refused(action, message):
    with pytest.raises(ArgumentError, match=message):
        action()


SHARDS = [[], *np.split(np.arange(len(X)), [20, 90])]


def create_server(**options):
    return problems.Network(create_model(), (X, Y), partition=SHARDS, **options)


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(("among", "counted"), [(None, [1, 2, 3]), ([0, 2], [2]), ([0], [1, 2, 3])])
def test_a_server_without_samples_does_not_count(among, counted, form, backend):
    options = {"among": among, "backend": backend, "batch_size": 50, "sampler": "epochs"}
    history = call(lambda local: len(local.epoch()), create_server(**FORMS[form]), **options)
    model = create_model()
    expected = mean_loss(model, [SHARDS[rank] for rank in counted])
    assert history.last["objective"] == pytest.approx(expected, rel=1e-12)
    assert history.last["accuracy"] == pytest.approx((model(X).argmax(1) == Y).double().mean())
    assert history.state["memory"]["result"].tolist() == [-(-len(s) // 50) for s in SHARDS]


def test_an_algorithm_may_leave_the_gradients_to_the_workers():
    class Workers(algorithms.Algorithm):
        def init(self, comm, x, grad):
            return algorithms.State(x=x)

        def step(self, comm, s, grad):
            return s.replace(x=s.x - comm.allreduce(grad(s.x) if comm.rank else 0 * s.x, "sum"))

    without = problems.Network(create_model(), (X, Y), partition=SHARDS[1:])
    start = flatten(create_model())
    expected = start - 3 * without.gradient(start)
    np.testing.assert_allclose(dectool.solve(Workers(), create_server(), steps=1).x[0], expected)


def test_an_attribute_of_the_user_may_have_the_name_round_index():
    def count_down(local):
        local.round_index = vars(local).get("round_index", 10) - 1
        return local.round_index

    assert call(count_down, create_server(), steps=3).state["memory"]["result"] == 7


@pytest.mark.parametrize("form", FORMS)
def test_the_loader_can_be_rebuilt_and_its_samples_are_not_counted(form):
    def read(local):
        loader = local.epoch(3)
        assert isinstance(loader, DataLoader)
        loader.dataset[-1][0].zero_()  # a copy
        names = ("batch_sampler", "collate_fn", "num_workers", "pin_memory", "generator")
        names += ("timeout", "worker_init_fn", "multiprocessing_context", "prefetch_factor")
        rebuilt = DataLoader(loader.dataset, **{name: getattr(loader, name) for name in names})
        assert len(rebuilt) == len(loader)
        assert sum(map(len, random_split(loader.dataset, [0.5, 0.5]))) == SIZES[3]
        assert sum(len(labels) for _, labels in rebuilt) == SIZES[3]
        return torch.stack([inputs for inputs, _ in loader.dataset])

    history = call(read, create_problem(**FORMS[form]), batch_size=2)
    np.testing.assert_array_equal(history.state["memory"]["result"][0], X[PARTS[3]])
    assert history.last["gradients"] == 0


class Noisy(torch.utils.data.Dataset):
    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        return X[index] + torch.rand(4), Y[index]


def test_a_random_dataset_gives_new_samples_that_follow_the_seed():
    def read_twice(local):
        dataset = local.epoch().dataset
        return torch.stack([dataset[0][0], dataset[0][0]])

    problem = problems.Network(create_model(), Noisy(), n=2)
    first, again = (call(read_twice, problem).state["memory"]["result"] for _ in range(2))
    np.testing.assert_array_equal(first, again)
    assert len(np.unique(first)) == first.size


@pytest.mark.parametrize("names", [["accuracy"], ["accuracy", "objective"]])
def test_a_replaced_accuracy_reads_no_test_set(names, monkeypatch):
    problem = create_server(test=(X, Y))
    usual = call(lambda local: 0, problem)
    monkeypatch.setattr(Pairs, "_classify", None)
    history = call(lambda local: 0, problem, metrics=dict.fromkeys(names, lambda X: 0.25))
    assert history["accuracy"].tolist() == [0.25, 0.25]
    assert "objective" in names or history["objective"].tolist() == usual["objective"].tolist()
    assert [*history.records] == [*usual.records]


@dataclass(frozen=True)
class Sends(algorithms.Algorithm):
    function: Any

    def init(self, comm, x, grad):
        return algorithms.State(x=x)

    def step(self, comm, s, grad):
        return s.replace(x=self.function(comm, s.x))


def pass_to_neighbors(comm, x):
    neighbors = comm.topology.in_neighbors(comm.rank)
    return sum(comm.exchange(dict.fromkeys(neighbors, x), neighbors).values()) / 2


@pytest.mark.parametrize("backend", ["stacked", *BACKENDS])
@pytest.mark.parametrize(
    ("function", "label"),
    [
        (lambda comm, x: comm.allreduce(x), "Sends"),
        (lambda comm, x: comm.sendrecv(x, comm.rank ^ 1, comm.rank ^ 1), "Sends"),
        (lambda comm, x: comm.neighbor_allreduce(x), "Sends, ring of 4"),
        (pass_to_neighbors, "Sends, ring of 4"),
    ],
)
def test_a_figure_names_the_topology_if_the_run_has_used_it(function, label, backend):
    figure = pytest.importorskip("matplotlib.figure").Figure()
    options = {"topology": topology.ring(4), "x0": np.eye(4), "backend": backend}
    dectool.solve(Sends(function), steps=2, **options).plot("change", ax=figure.add_subplot())
    assert figure.axes[0].lines[0].get_label() == label


def test_a_comparison_names_the_topology_of_the_algorithms_that_have_used_it():
    figure = pytest.importorskip("matplotlib.figure").Figure()
    methods = {"all": Sends(lambda comm, x: comm.allreduce(x)), "near": Sends(pass_to_neighbors)}
    problem = problems.Quadratic.random(4, 2)
    comparison = dectool.compare(methods, problem, steps=2, seeds=3, processes=1)
    comparison.plot("objective", ax=figure.add_subplot())
    assert figure.axes[0].get_legend_handles_labels()[1] == ["all", "near, ring"]
