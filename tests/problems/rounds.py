"""Generated rounds of PyTorch, and a plain loop that runs them on one replica per rank.

``python -m tests.problems.rounds FIRST LAST`` checks more seeds than the tests do.
"""

import copy
import random
import sys
import tempfile
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace

import numpy as np
import torch
from torch import nn, optim
from torch.nn.functional import cross_entropy, mse_loss
from torch.optim import lr_scheduler

import dectool
from dectool import algorithms, topology
from tests.problems import models
from tests.problems.models import INPUTS, LABELS, PARTS, N

BATCH, STEPS, SEED = 5, 4, 3


class Wrapper(optim.Optimizer):
    """Its ``state_dict()`` lacks the momentum, as with sharpness-aware optimizers."""

    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr})
        self.base = optim.SGD(self.param_groups, lr, momentum=0.8)

    def step(self):
        self.base.step()


OPTIMIZERS = {
    "sgd": optim.SGD,
    "nesterov": partial(optim.SGD, momentum=0.9, nesterov=True, weight_decay=0.01),
    "adamw": partial(optim.AdamW, amsgrad=True, eps=1e-3),
    "nadam": partial(optim.NAdam, eps=1e-3),
    "adagrad": partial(optim.Adagrad, lr_decay=0.1, eps=1e-3),
    "wrapper": Wrapper,
}
"""A small eps would turn the rounding errors of a bias before BatchNorm into whole steps."""

SCHEDULERS = {
    "none": lambda optimizer: None,
    "milestones": partial(lr_scheduler.MultiStepLR, milestones=[1, 3]),
    "cosine": partial(lr_scheduler.CosineAnnealingLR, T_max=5),
    "lambda": partial(lr_scheduler.LambdaLR, lr_lambda=lambda k: 1 / (k + 1)),
    "plateau": partial(lr_scheduler.ReduceLROnPlateau, patience=1, threshold=0.5),
    "sequence": lambda optimizer: lr_scheduler.SequentialLR(
        optimizer, [lr_scheduler.LinearLR(optimizer), lr_scheduler.StepLR(optimizer, 2)], [1]
    ),
}
FEATURES = ("local head", "local statistics", "freezing", "two passes", "teacher", "old gradients")


@dataclass(frozen=True)
class Generated(algorithms.TorchAlgorithm):
    lr: float = 0.05
    optimizer: str = "adamw"
    scheduler: str = "none"
    features: tuple = ()

    def configure_optimizer(self, model):
        optimizer = OPTIMIZERS[self.optimizer](model.parameters(), self.lr)
        return optimizer, SCHEDULERS[self.scheduler](optimizer)

    def setup(self, comm, local):
        local.memory.update(round=0, teacher=copy.deepcopy(local.model.state_dict()))

    def train_round(self, comm, local):
        local.model.load_state_dict(comm.neighbor_allreduce(self.train(local)), strict=False)

    def train(self, local):
        """Train for an epoch, and return the tensors to average."""
        model = local.model
        if "freezing" in self.features and local.memory["round"] % 2:
            model[0].requires_grad_(local.memory["round"] > 1)
        teacher = copy.deepcopy(model).eval().requires_grad_(False)
        teacher.load_state_dict(local.memory["teacher"])
        local.memory["teacher"] = copy.deepcopy(model.state_dict())
        for index, (inputs, labels) in enumerate(local.epoch()):
            if index or "old gradients" not in self.features:
                local.optimizer.zero_grad()
            loss = cross_entropy(model(inputs), labels)
            loss.backward()
            if "two passes" in self.features:
                cross_entropy(model(-inputs), labels).backward()
            if "teacher" in self.features:
                mse_loss(model(inputs), teacher(inputs)).backward()
            local.optimizer.step()
        if local.scheduler is not None:
            local.scheduler.step(*[loss.item()] if self.scheduler == "plateau" else [])
        local.memory["round"] += 1
        body = model[:-1] if "local head" in self.features else model
        shared = {name: p.detach() for name, p in body.named_parameters() if p.requires_grad}
        if "local statistics" not in self.features:
            shared |= {name: b for name, b in body.named_buffers() if b.is_floating_point()}
        return shared


def generate(seed):
    """Return an algorithm and a model."""
    rng = random.Random(seed)
    algorithm = Generated(
        optimizer=[*OPTIMIZERS][seed % len(OPTIMIZERS)],
        scheduler=[*SCHEDULERS][(seed + seed // len(OPTIMIZERS)) % len(SCHEDULERS)],
        features=tuple(feature for feature in FEATURES if rng.random() < 0.5),
    )
    return algorithm, models.create_model("batch norm", "dropout", *rng.sample([*models.LAYERS], 2))


def solve(algorithm, model, **options):
    problem = models.create_problem(model, test=(-INPUTS, LABELS))
    options = {"steps": STEPS, "metrics": {"local": problem.local_accuracy}, **options}
    return models.solve(problem, algorithm, batch_size=BATCH, seed=SEED, **options)


def list_batches(rank, rng):
    order = torch.from_numpy(rng.permutation(PARTS[rank]))
    return [(INPUTS[part], LABELS[part]) for part in order.split(BATCH)]


def train_replicas(algorithm, model):
    """Return each rank's model after a plain loop with the rank's random numbers."""
    W = topology.path(N).to_dense()
    seeded = dectool.run(lambda c: (c.rng("local.epoch"), torch.get_rng_state()), n=N, seed=SEED)
    clients = []
    for rank, (rng, masks) in enumerate(seeded.values):
        client = SimpleNamespace(model=copy.deepcopy(model), memory={}, masks=masks)
        client.optimizer, client.scheduler = algorithm.configure_optimizer(client.model)
        client.epoch = partial(list_batches, rank, rng)
        algorithm.setup(None, client)
        clients.append(client)
    for _ in range(STEPS):
        sent = []
        for client in clients:
            torch.set_rng_state(client.masks)
            sent.append(copy.deepcopy(algorithm.train(client)))
            client.masks = torch.get_rng_state()
        for i, client in enumerate(clients):
            mixed = {name: sum(W[i, j] * sent[j][name] for j in range(N)) for name in sent[i]}
            client.model.load_state_dict(mixed, strict=False)
    return [client.model.eval() for client in clients]


def list_models(model, history):
    problem = models.create_problem(model)
    return [problem.local_model(history.state, rank).state_dict() for rank in range(N)]


def check_against_loop(seed):
    algorithm, model = generate(seed)
    history = solve(algorithm, model)
    replicas = train_replicas(algorithm, model)
    expected = [replica.state_dict() for replica in replicas]
    torch.testing.assert_close(list_models(model, history), expected, rtol=1e-9, atol=1e-11)
    vectors = [nn.utils.parameters_to_vector(models.list_trained(one)) for one in replicas]
    np.testing.assert_allclose(history.x, torch.stack(vectors).detach(), rtol=1e-9, atol=1e-11)
    hits = [(replica(-INPUTS).argmax(1) == LABELS).numpy() for replica in replicas]
    np.testing.assert_allclose(history["local"][-1], np.mean(hits))
    assert history.last["gradients"] == STEPS * len(INPUTS)


def check_resume(algorithm, model, tolerance=0.0, **options):
    """Two parts with these options have the models of one run on the simulator."""
    whole = solve(algorithm, model)
    with tempfile.TemporaryDirectory() as folder:
        path = f"{folder}/run.npz"
        solve(algorithm, model, steps=2, checkpoint=path, checkpoint_every=2, **options)
        parts = solve(algorithm, model, resume=path, **options)
    found, expected = list_models(model, parts), list_models(model, whole)
    torch.testing.assert_close(found, expected, rtol=tolerance, atol=tolerance)
    for name in ("local", "gradients"):
        np.testing.assert_array_equal(parts[name], whole[name])


if __name__ == "__main__":
    for seed in range(*map(int, sys.argv[1:])):
        print(seed)
        check_against_loop(seed)
        check_resume(*generate(seed))
