"""What a function of the rank may draw at random, and a server that it gives no samples."""

import copy
import random

import numpy as np
import pandas as pd
import pytest
import torch
from scipy import sparse
from torch import nn
from torch.utils.data import ConcatDataset, Subset, TensorDataset, random_split

import dectool
from dectool import algorithms, problems
from dectool.errors import ArgumentError
from dectool.problems.objectives._on_demand import Loader

# ruff: noqa: NPY002 (the global generator is the subject)

N = 4
BACKENDS = [
    "stacked",
    "sim",
    pytest.param("cluster", marks=[pytest.mark.processes, pytest.mark.slow]),
]
_rng = np.random.default_rng(0)
X = _rng.normal(size=(120, 3))
Y = (X[:, 0] > 0).astype(np.int64)
IMAGES = _rng.integers(0, 256, (120, 6), dtype=np.uint8)
LARGE = _rng.integers(0, 256, (40_000, 8), dtype=np.uint8)
WHOLE = TensorDataset(torch.tensor(X), torch.tensor(Y))
FRAME = pd.DataFrame(X, columns=[*"abc"])
SHARED_RNG = np.random.default_rng(1)


@pytest.fixture
def backend(request):
    return request.getfixturevalue("cluster") if request.param == "cluster" else request.param


class Part(torch.utils.data.Dataset):
    def __init__(self, dataset, idxs):
        self.dataset = dataset
        self.idxs = list(idxs)

    def __len__(self):
        return len(self.idxs)

    def __getitem__(self, index):
        return self.dataset[self.idxs[index]]


class Noisy(torch.utils.data.Dataset):
    def __init__(self, base):
        self.base = base

    def __len__(self):
        return len(self.base)

    def __getitem__(self, index):
        x, y = self.base[index]
        return x + torch.randn(3), y


class Arrays(torch.utils.data.Dataset):
    def __init__(self, inputs, targets):
        self.inputs = inputs
        self.targets = targets

    def __len__(self):
        return len(self.targets)


def deal(rank, m=120):
    return np.random.permutation(m)[rank::N]


def take(rows, inputs=X):
    return inputs[rows], Y[rows]


def flip(images):
    return np.where(np.random.rand(len(images), 1) < 0.5, images[:, ::-1], images)


def seed_and_deal(rank):
    np.random.seed(0)
    return take(deal(rank))


OVERLAPPING = {
    "random_split": lambda rank: random_split(WHOLE, [30] * N)[rank],
    "of a random dataset": lambda rank: random_split(Noisy(WHOLE), [30] * N)[rank],
    "with a transform": lambda rank: Noisy(random_split(WHOLE, [30] * N)[rank]),
    "nested": lambda rank: Subset(random_split(WHOLE, [30] * N)[rank], range(20)),
    "own subset": lambda rank: Part(WHOLE, deal(rank)),
    "of a data frame": lambda rank: Part(FRAME, deal(rank)),
    "concatenated": lambda rank: ConcatDataset([Subset(WHOLE, deal(rank)[:15]) for _ in "ab"]),
    "own arrays": lambda rank: Arrays(*take(deal(rank))),
    "arrays": lambda rank: take(deal(rank)),
    "sorted": lambda rank: take(np.sort(deal(rank))),
    "tensors": lambda rank: TensorDataset(*WHOLE[torch.randperm(120)[rank::N]]),
    "table": lambda rank: problems.Dataset(X, Y).take(deal(rank)),
    "integers": lambda rank: take(deal(rank), IMAGES),
    "few unit vectors": lambda rank: {"A": np.eye(24)[deal(rank, 24)]},
    "large": lambda rank: LARGE[deal(rank, len(LARGE))],
    "sparse": lambda rank: take(deal(rank), sparse.csr_array(X)),
    "list": lambda rank: random.sample([*zip(X, Y, strict=True)], 30),
    "bootstrap": lambda rank: take(np.random.choice(120, 120)),
    "one generator": lambda rank: take(SHARED_RNG.permutation(120)[rank::N]),
}
SOUND = {
    "seeded inside": seed_and_deal,
    "own generator": lambda rank: take(np.random.default_rng(rank).choice(120, 120)),
    "shuffled part": lambda rank: take(np.random.permutation(np.arange(rank, 120, N))),
    "shuffled whole": lambda rank: take(np.random.permutation(120)),
    "shuffled window": lambda rank: Subset(WHOLE, 20 * rank + np.random.permutation(60)),
    "split of a part": lambda rank: random_split(Subset(WHOLE, range(rank, 120, N)), [20, 10])[0],
    "split of own data": lambda rank: random_split(TensorDataset(*WHOLE[rank::N]), [20, 10])[0],
    "shuffled data frame": lambda rank: Part(FRAME, np.random.permutation(range(rank, 120, N))),
    "ragged lists": lambda rank: Part(WHOLE, [[0] * random.randint(1, 3) for _ in range(9)]),
    "bootstrap of a part": lambda rank: take(rank + N * np.random.choice(30, 30)),
    "noise": lambda rank: (X + np.random.randn(120, 3), Y),
    "noisy labels": lambda rank: (X, Y ^ (np.random.rand(120) < 0.2)),
    "masks": lambda rank: (X * (np.random.rand(120, 3) < 0.9), Y),
    "shuffled flips": lambda rank: take(np.random.permutation(120), flip(X)),
    "public and synthetic": lambda rank: np.concatenate([X, np.random.randn(50, 3)]),
    "synthetic": lambda rank: np.random.randn(30, 3),
    "synthetic bits": lambda rank: np.random.randint(2, size=(30, 3)).astype(float),
    "synthetic tokens": lambda rank: np.random.randint(500, size=(300, 1)) + np.arange(8),
    "synthetic one-hot": lambda rank: np.eye(200)[np.random.randint(200, size=30)],
    "synthetic with zeros": lambda rank: np.random.randn(10, 3).clip(0, 1),
    "synthetic sparse": lambda rank: sparse.eye_array(9).tocsr()[np.random.randint(9, size=30)],
    "a number": lambda rank: random.randrange(2),
    "synthetic rounded": lambda rank: np.random.randn(100, 1).round(2),
}


@pytest.mark.parametrize("name", OVERLAPPING)
def test_a_split_that_each_rank_draws_anew_raises(name):
    with pytest.raises(ArgumentError, match=r"selects samples at random.*default_rng\(0\)"):
        Loader(OVERLAPPING[name], 0).open(range(N), N)


@pytest.mark.parametrize("name", SOUND)
def test_shuffled_augmented_and_synthetic_shards_pass(name):
    for seed in range(3):
        assert len(Loader(SOUND[name], seed).open(range(N), N)) == N


def create_network(dataset, *layers, **options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4), *layers, nn.Linear(4, 2)).double()
    return problems.Network(model, dataset, n=N, **options)


def create_regression(data):
    return problems.from_functions(
        lambda x, A, y: np.mean((A @ x - y) ** 2) / 2,
        data,
        n=N,
        shape=3,
        grad=lambda x, A, y: A.T @ (A @ x - y) / len(y),
    )


@pytest.mark.parametrize("backend", BACKENDS, indirect=True)
@pytest.mark.parametrize("create", [create_network, create_regression])
def test_a_run_on_such_a_split_raises_every_time(create, backend):
    problem = create(lambda rank: take(deal(rank)))
    for _ in range(2):
        with pytest.raises(ArgumentError, match="selects samples at random"):
            dectool.solve(algorithms.DGD(lr=0.1), problem, steps=1, backend=backend)


@pytest.mark.parametrize("backend", BACKENDS, indirect=True)
@pytest.mark.parametrize("is_global", [True, False])
def test_shards_that_are_drawn_before_a_run_are_those_of_its_processes(backend, is_global):
    rng = np.random if is_global else np.random.default_rng(0)
    problem = create_regression(lambda rank: (rng.normal(size=(5, 3)), rng.normal(size=5)))
    expected = [problem.grad(np.zeros(3), rank) for rank in range(N)]
    assert len({tuple(row) for row in expected}) == N
    rng.normal()
    for one in (problem, copy.deepcopy(problem)):
        history = dectool.solve(algorithms.DGD(lr=1.0), one, steps=1, backend=backend)
        np.testing.assert_allclose(-history.x, expected)


PARTS = [np.arange(0), *np.split(np.arange(120), [30, 70])]


class FedAvg(algorithms.TorchAlgorithm):
    def train_round(self, comm, local):
        optimizer = torch.optim.SGD(local.model.parameters(), 0.1)
        for inputs, labels in local.epoch():
            optimizer.zero_grad()
            nn.functional.cross_entropy(local.model(inputs), labels).backward()
            optimizer.step()
        weights = {name: p.detach() for name, p in local.model.named_parameters()}
        local.model.load_state_dict(comm.allreduce(weights), strict=False)


@pytest.mark.parametrize("backend", BACKENDS[1:], indirect=True)
@pytest.mark.parametrize(
    ("nothing", "options", "among"),
    [
        (None, {}, None),
        ([], {"test": (X[::2], Y[::2])}, None),
        (take(PARTS[0]), {}, [0, 1, 2]),
        (Subset(WHOLE, []), {"test": problems.Dataset(X, Y, classes=("a", "b"))}, None),
    ],
)
def test_a_server_without_samples_is_that_of_a_partition(nothing, options, among, backend):
    given = create_network((X, Y), partition=PARTS, **options)
    loaded = create_network(lambda rank: take(PARTS[rank]) if rank else nothing, **options)
    expected, found = (
        dectool.solve(FedAvg(), problem, steps=2, batch_size=16, backend=backend, among=among)
        for problem in (given, loaded)
    )
    np.testing.assert_allclose(found.x, expected.x)
    for name in ("objective", "accuracy"):
        np.testing.assert_allclose(found[name], expected[name])
    assert loaded.samples.tolist() == [0, 30, 40, 50]
    np.testing.assert_allclose(loaded.local_accuracy(found.x), given.local_accuracy(found.x))


@pytest.mark.parametrize("backend", BACKENDS[1:], indirect=True)
def test_a_server_takes_running_statistics_from_the_clients(backend, tmp_path):
    problem = create_network(
        lambda rank: take(PARTS[rank]) if rank else None, nn.BatchNorm1d(4), test=(X, Y)
    )
    options = {"batch_size": 10, "backend": backend, "checkpoint_every": 1}
    options["checkpoint"] = tmp_path / "run.npz"
    for steps in (1, 2):
        history = dectool.solve(FedAvg(), problem, steps=steps, **options)
    x = history.x[0]
    assert history.last["objective"] == pytest.approx(problem.objective(x))
    assert problem.accuracy(x, rank=0) == problem.accuracy(x)


def test_a_server_has_no_gradient_and_some_rank_needs_samples():
    problem = create_network(lambda rank: take(PARTS[rank]))
    with pytest.raises(ArgumentError, match="dataset leaves rank 0 without samples"):
        dectool.solve(algorithms.DGD(lr=0.1), problem, steps=1)
    for problem in (create_network(lambda rank: None), create_regression(lambda rank: take([]))):
        with pytest.raises(ArgumentError, match=r"no samples.* any"):
            dectool.solve(algorithms.DGD(lr=0.1), problem, steps=1)


@pytest.mark.parametrize("backend", BACKENDS, indirect=True)
@pytest.mark.parametrize("batch_size", [None, 4])
def test_the_function_of_a_server_is_zero_as_in_a_built_in_problem(backend, batch_size):
    builtin = problems.LeastSquares(X, Y, partition=PARTS, allow_empty=True)
    expected, found = (
        dectool.solve(algorithms.DGD(lr=0.1), one, steps=3, batch_size=batch_size, backend=backend)
        for one in (builtin, create_regression(lambda rank: take(PARTS[rank])))
    )
    np.testing.assert_allclose(found.x, expected.x)
    np.testing.assert_allclose(found["objective"], expected["objective"])
