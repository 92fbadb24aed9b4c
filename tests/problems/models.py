"""Generated models in training mode, random datasets, and a plain PyTorch loop over replicas."""

import copy
import gc
import random

import numpy as np
import torch
from torch import nn

import dectool
from dectool import algorithms, problems, topology
from tests.problems.philox import minibatch

N, BATCH, WIDTH, CLASSES, LR = 3, 4, 4, 3, 0.2
_rng = np.random.default_rng(0)
INPUTS = torch.from_numpy(_rng.normal(size=(36, WIDTH, WIDTH)))
LABELS = torch.from_numpy(_rng.integers(CLASSES, size=36))
PARTS = [np.arange(0, 8), np.arange(8, 20), np.arange(20, 36)]


class Recurrent(nn.Module):
    def __init__(self, kind, **options):
        super().__init__()
        self.cells = kind(WIDTH, WIDTH, batch_first=True, **options)

    def forward(self, x):
        return self.cells(x)[0]


class Branching(nn.Linear):
    def forward(self, x):
        return super().forward(x) if x.abs().max() > 0.0 else x


def create_tied():
    first, second = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
    second.weight = first.weight
    return nn.Sequential(first, nn.Tanh(), second)


LAYERS = {
    "batch norm": lambda: nn.BatchNorm1d(WIDTH),
    "frozen batch norm": lambda: nn.BatchNorm1d(WIDTH).eval(),
    "batch norm without statistics": lambda: nn.BatchNorm1d(WIDTH, track_running_stats=False),
    "instance norm": lambda: nn.InstanceNorm1d(WIDTH, affine=True, track_running_stats=True),
    "group norm": lambda: nn.GroupNorm(2, WIDTH),
    "convolution": lambda: nn.Conv1d(WIDTH, WIDTH, 3, padding=1),
    "dropout": lambda: nn.Dropout(0.3),
    "inactive dropout": lambda: nn.Dropout(0.3).eval(),
    "lstm": lambda: Recurrent(nn.LSTM, num_layers=2, dropout=0.3),
    "gru": lambda: Recurrent(nn.GRU),
    "attention": lambda: nn.TransformerEncoderLayer(WIDTH, 2, 8, batch_first=True),
    "tied": create_tied,
    "frozen": lambda: nn.Linear(WIDTH, WIDTH).requires_grad_(False),
    "control flow": lambda: Branching(WIDTH, WIDTH),
}
"""Layers from (batch, WIDTH, WIDTH) to the same shape."""


def create_model(*names):
    torch.manual_seed(0)
    layers = [LAYERS[name]() for name in names]
    head = nn.Flatten(), nn.Linear(WIDTH * WIDTH, CLASSES)
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), *layers, *head).double()


def generate_names(seed):
    return np.random.default_rng(seed).choice(list(LAYERS), size=4).tolist()


class Jittered(torch.utils.data.Dataset):
    """The samples with noise from one kind of generator."""

    def __init__(self, source="torch"):
        self.source = source
        self.rng = np.random.default_rng()
        self.generator = torch.Generator()

    def __len__(self):
        return len(INPUTS)

    def __getitem__(self, index):
        draw = {
            "torch": lambda: torch.rand(()).item(),
            "numpy": np.random.random,
            "random": random.random,
            "own numpy": self.rng.random,
            "own torch": lambda: torch.rand((), generator=self.generator).item(),
        }
        return INPUTS[index] + 0.1 * draw[self.source](), LABELS[index]


def create_problem(model, dataset=(INPUTS, LABELS), **options):
    return problems.Network(model, dataset, partition=PARTS, **options)


def solve(problem, algorithm=None, **options):
    options = {"steps": 4, "batch_size": BATCH, "seed": 3, "topology": topology.path(N), **options}
    return dectool.solve(algorithm or algorithms.ATC(lr=LR), problem, **options)


def list_trained(model):
    return [p for p in model.parameters() if p.requires_grad]


def train_replicas(model, restore_masks, steps=4):
    """Return the iterates of ATC on `solve`'s batches, with one model for each rank.

    ``restore_masks(inputs)`` is called before each forward pass.
    """
    W = torch.tensor(topology.path(N).to_dense())
    replicas = [copy.deepcopy(model) for _ in range(N)]
    optimizers = [torch.optim.SGD(list_trained(replica), lr=LR) for replica in replicas]
    for step in range(steps):
        for rank, (replica, optimizer) in enumerate(zip(replicas, optimizers, strict=True)):
            chosen = PARTS[rank][minibatch(3, rank, step, BATCH, PARTS[rank].size)]
            optimizer.zero_grad()
            restore_masks(INPUTS[chosen])
            nn.functional.cross_entropy(replica(INPUTS[chosen]), LABELS[chosen]).backward()
            optimizer.step()
        vectors = [nn.utils.parameters_to_vector(list_trained(replica)) for replica in replicas]
        X = W @ torch.stack(vectors).detach()
        for x, replica in zip(X, replicas, strict=True):
            nn.utils.vector_to_parameters(x.clone(), list_trained(replica))
    return X.numpy()


def check_device(backend, names, dataset=(INPUTS, LABELS)):
    """A model without dropout has the CPU's iterates and records on a device."""
    problem = create_problem(create_model(*names), dataset, test=(-INPUTS, LABELS))
    options = {"metrics": {"local": problem.local_accuracy}, "steps": 2, "record_every": 2}
    found = solve(problem, backend=backend, device="cuda", **options)
    expected = solve(problem, backend="sim", **options)
    np.testing.assert_allclose(found.x, expected.x, rtol=1e-9, atol=1e-12)
    for name in ("objective", "accuracy", "local"):
        np.testing.assert_allclose(found[name], expected[name], rtol=1e-9, err_msg=name)


def load_shard(rank):
    return INPUTS[PARTS[rank]], LABELS[PARTS[rank]]


def count_frozen_copies(backend, device):
    """Return how often a frozen weight exists on a device during a run, besides the user's own."""
    model = create_model("dropout")
    model.table = nn.Parameter(torch.zeros(13, 17), requires_grad=False)

    def count(X):
        gc.collect()
        tensors = [one for one in gc.get_objects() if type(one) in (torch.Tensor, nn.Parameter)]
        tables = [one for one in tensors if one.shape == (13, 17) and one is not model.table]
        return len({one.data_ptr() for one in tables if one.device.type == (device or "cpu")})

    options = {"backend": backend, "device": device, "metrics": {"copies": count}}
    return solve(create_problem(model), steps=2, **options)["copies"].max()
