"""The metrics of a TorchAlgorithm judge the model that its ranks hold, with their buffers."""

import copy
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import prune
from torch.utils.data import default_collate

import dectool
from dectool import algorithms, problems, sim
from dectool.errors import ArgumentError

N = 3
X = torch.tensor(np.random.default_rng(0).normal(size=(150, 4)))
Y = (X[:, 0] + X[:, 1] > 0).long()
TEST = 1.5 * X[:100], Y[:100]
PARTS = np.split(np.arange(150), N)


def load(rank):
    return X[PARTS[rank]], Y[PARTS[rank]]


def create_problem(form="test", *, has_norm=True):
    torch.manual_seed(0)
    norm = nn.BatchNorm1d(6) if has_norm else nn.Identity()
    model = nn.Sequential(nn.Linear(4, 6), norm, nn.Tanh(), nn.Linear(6, 2)).double()
    if not has_norm:
        prune.identity(model[0], "weight")
    if form == "loaded":
        return problems.Network(model, load, n=N)
    options = {"test": TEST} if "test" in form else {}
    options |= {"collate_fn": default_collate} if "collated" in form else {}
    return problems.Network(model, (X, Y), partition=PARTS, **options)


@dataclass(frozen=True)
class Averages(algorithms.TorchAlgorithm):
    """Averages some entries of the state dict, and leaves the scores of its model in memory."""

    averaged: tuple[str, ...] = ("",)

    def configure_optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.5)

    def distort(self, comm, model):
        if isinstance(model[1], nn.BatchNorm1d):
            model[1].running_mean += model[0].weight[:, 0].detach() * (2 + comm.rank)
        else:
            model[0].weight_mask[:, 0] = 0.0

    def train_round(self, comm, local):
        for inputs, labels in local.epoch():
            local.optimizer.zero_grad()
            cross_entropy(local.model(inputs), labels).backward()
            local.optimizer.step()
        self.distort(comm, local.model)
        entries = local.model.state_dict().items()
        shared = {k: v for k, v in entries if k.endswith(self.averaged) and v.is_floating_point()}
        local.model.load_state_dict(comm.allreduce(shared), strict=False)
        with torch.no_grad():
            local.model.eval()
            for name, (inputs, labels) in {"train": (X, Y), "test": TEST}.items():
                score = (local.model(inputs).argmax(1) == labels).double().mean().item()
                local.memory[name] = [*local.memory.get(name, ()), score]
            local.memory["loss"] = cross_entropy(local.model(X), Y).item()
            local.model.train()


class Server(Averages):
    measured_rank = 1


class AsynchronousServer(Server):
    asynchronous = True


class PrunesByHook(Averages):
    def configure_optimizer(self, model):
        prune.identity(model[3], "weight")
        return super().configure_optimizer(model)

    def distort(self, comm, model):
        model[3].weight_mask[:, :5] = 0.0


def solve(algorithm, problem, **options):
    return dectool.solve(algorithm, problem, **{"steps": 3, "batch_size": 25} | options)


def read(history, name, rank=1):
    values = history.state["memory"][name]
    return np.array([np.broadcast_to(value, N)[rank] for value in values])


ONE_MODEL = [Averages(), Server(("weight", "bias"))]
FORMS = ["test", "train", "collated test", "collated", "loaded"]


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("algorithm", ONE_MODEL)
def test_one_model_is_scored_with_its_own_statistics(algorithm, form):
    problem = create_problem(form)
    history = solve(algorithm, problem)
    expected = read(history, "test" if "test" in form else "train")
    np.testing.assert_allclose(history["accuracy"][1:], expected)
    assert abs(problem.accuracy(history.mean) - expected[-1]) > 0.05
    assert history.last["objective"] == pytest.approx(problem.objective(history.mean))


@pytest.mark.parametrize("averaged", [("weight", "bias"), ("running_mean", "running_var")])
def test_the_mean_of_different_models_gets_recomputed_statistics(averaged):
    problem = create_problem()
    history = solve(Averages(averaged), problem)
    assert history.last["accuracy"] == problem.accuracy(history.mean)


@pytest.mark.parametrize("algorithm", [Averages(), Server(("bias",)), PrunesByHook()])
def test_a_pruned_model_is_scored_with_its_masks(algorithm):
    problem = create_problem(has_norm=False)
    history = solve(algorithm, problem)
    np.testing.assert_allclose(history["accuracy"][1:], read(history, "test"))
    loss = np.broadcast_to(history.state["memory"]["loss"], N)[1]
    assert history.last["objective"] == pytest.approx(loss)
    assert abs(problem.objective(history.mean) - loss) > 0.01


def test_the_mean_of_different_models_has_their_common_mask():
    problem = create_problem(has_norm=False)
    history = solve(Averages(("bias",)), problem)
    model = problem.model(history.mean)
    model[0].weight_mask[:, 0] = 0.0
    assert history.last["objective"] == pytest.approx(cross_entropy(model(X), Y).item())


@pytest.mark.parametrize("has_norm", [True, False])
def test_a_resumed_run_has_the_same_records(has_norm, tmp_path):
    problem = create_problem(has_norm=has_norm)
    solve(Averages(), problem, steps=2, checkpoint=tmp_path / "run.npz", checkpoint_every=2)
    resumed = solve(Averages(), problem, resume=tmp_path / "run.npz")
    whole = solve(Averages(), problem)
    for name in ("accuracy", "objective"):
        np.testing.assert_array_equal(resumed[name], whole[name])


def test_a_timed_run_and_a_server_that_outlives_a_client_are_scored_alike():
    options = {"compute": sim.Constant(0.01), "duration": 0.07, "steps": None}
    history = solve(Averages(), create_problem(), **options)
    assert history.last["accuracy"] == pytest.approx(read(history, "test")[-1])
    options = {"compute": sim.Constant(0.01), "faults": [sim.Crash(0, at=0.03)], "missing": "self"}
    history = solve(Server(), create_problem(), **options)
    assert history.last["accuracy"] == pytest.approx(read(history, "test")[-1])


@pytest.mark.slow
@pytest.mark.parametrize("gather", [True, False])
@pytest.mark.parametrize(
    ("algorithm", "form", "has_norm"),
    [
        (Averages(), "test", True),
        (Averages(("weight", "bias")), "train", True),
        (Server(("weight", "bias")), "loaded", True),
        (Server(("weight", "bias")), "train", True),
        (AsynchronousServer(("weight", "bias")), "test", True),
        (PrunesByHook(), "test", False),
    ],
)
def test_real_processes_have_the_records_of_the_simulation(
    algorithm, form, has_norm, gather, cluster, tmp_path
):
    expected = solve(algorithm, create_problem(form, has_norm=has_norm))
    problem = create_problem(form, has_norm=has_norm)
    options = {"backend": cluster, "gather": gather}
    options |= {"checkpoint": tmp_path / "run.npz", "checkpoint_every": 2}
    solve(algorithm, problem, steps=2, **options)
    found = solve(algorithm, problem, resume=tmp_path / "run.npz", **options)
    for name in ("accuracy", "objective"):
        np.testing.assert_allclose(found[name], expected[name], rtol=1e-12)


@pytest.mark.slow
def test_a_timed_run_of_real_processes_ends_with_the_accuracy_of_its_model(cluster):
    options = {"backend": cluster, "duration": 0.5, "steps": None}
    history = solve(Server(("weight", "bias")), create_problem(), **options)
    assert history.last["accuracy"] == pytest.approx(read(history, "test")[-1])


@pytest.mark.parametrize("is_loaded", [False, True])
def test_only_a_torch_algorithm_trains_a_model_that_changes_its_parameters(is_loaded):
    torch.manual_seed(0)
    model = nn.Embedding(2, 2, max_norm=0.1).double()
    problem = problems.Network(model, (lambda rank: (Y, Y)) if is_loaded else (Y, Y), n=N)
    with pytest.raises(ArgumentError, match="changes its parameters in place"):
        solve(algorithms.ATC(lr=0.1), problem)

    class Looks(algorithms.TorchAlgorithm):
        def train_round(self, comm, local):
            local.model(local.batch()[0])

    expected = copy.deepcopy(model)(torch.arange(2)).detach().ravel()
    np.testing.assert_allclose(solve(Looks(), problem).x[0], expected)
