"""Generated training programs: `Network` equals a loop with a DataLoader, or names a remedy.

    python -m tests.problems.programs FIRST_SEED COUNT

A program combines a generated model with a loss, a type of samples, a collator and an in-place
operation. If it is refused, the remedy in the message is applied, and must then give the loop's
iterates, full gradients and objective.
"""

import copy
import sys
import warnings
from collections import UserDict, namedtuple
from collections.abc import Mapping
from dataclasses import dataclass, replace
from types import SimpleNamespace

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import DataLoader, Dataset, Subset

from dectool import problems, topology
from dectool.errors import ArgumentError, ArgumentTypeError
from tests.problems import models
from tests.problems.models import BATCH, CLASSES, LR, PARTS, WIDTH, N, list_trained
from tests.problems.philox import minibatch

STEPS = 3
LABELS = models.LABELS.sort().values
"""Sorted, so that a check on the first samples sees only one class."""
WEIGHTS = torch.tensor([0.2, 1.0, 3.0], dtype=torch.float64)
GENERATORS = {}
"""The state from which `solve` has drawn the dropout masks of each batch."""

Pair = namedtuple("Pair", ["inputs", "labels"])

SAMPLES = {
    "tuples": lambda x, y: (x, y),
    "two tensors": lambda x, y: (x, y),  # passed as (X, y)
    "lists of NumPy arrays": lambda x, y: [x.numpy(), int(y)],
    "named tuples": Pair,
    "bytes": lambda x, y: ((255 * x.sigmoid()).byte(), y),
    "booleans": lambda x, y: (x > 0, y),
    "dicts": lambda x, y: {"inputs": x, "labels": int(y)},
    "triples": lambda x, y: (x, y, "a name"),
    "unequal lengths": lambda x, y: (x[: 2 + int((x[0, :2] > 0).sum())], y),
    "objects": lambda x, y: SimpleNamespace(inputs=x, labels=y),
}


def unpack(item):
    """Return the inputs and the labels of a sample or a batch."""
    if isinstance(item, SimpleNamespace):
        return item.inputs, item.labels
    if isinstance(item, Mapping):
        return item["inputs"], item["labels"]
    return item[0], item[1]


def pad(samples):
    inputs, labels = zip(*map(unpack, samples), strict=True)
    inputs = nn.utils.rnn.pad_sequence([*map(torch.as_tensor, inputs)], batch_first=True)
    return Pair(inputs, torch.tensor([*map(int, labels)]))


def cut_and_mix(samples):
    inputs, labels = pad(samples)
    return torch.cat([inputs[:, :1].roll(1, 0), inputs[:, 1:]], 1), labels


def roll_in_place(samples):
    for sample in samples:
        inputs = torch.as_tensor(unpack(sample)[0])
        inputs.copy_(inputs.roll(1, 1))
    return pad(samples)


COLLATORS = {
    "default": None,
    "padding": pad,
    "dict": lambda samples: pad(samples)._asdict(),
    "other mapping": lambda samples: UserDict(pad(samples)._asdict()),
    "object": lambda samples: SimpleNamespace(**pad(samples)._asdict()),
    "mixing samples": cut_and_mix,
    "adding samples": lambda samples: pad([*samples, samples[0]]),
    "in place": roll_in_place,
}


def penalize(model, scores, y):
    return cross_entropy(scores, y) + 0.1 * sum(p.square().sum() for p in model.parameters())


LOSSES = {
    "default": lambda model, scores, y: cross_entropy(scores, y),
    "smoothing": lambda model, scores, y: cross_entropy(scores, y, label_smoothing=0.2),
    "class weights": lambda model, scores, y: cross_entropy(scores, y, WEIGHTS),
    "sum": lambda model, scores, y: cross_entropy(scores, y, reduction="sum") / BATCH,
    "masked mean": lambda model, scores, y: (
        cross_entropy(scores, y, ignore_index=1, reduction="sum") / (y != 1).sum().clamp(min=1)
    ),
    "hardest sample": lambda model, scores, y: cross_entropy(scores, y, reduction="none").max(),
    "pairs": lambda model, scores, y: cross_entropy(scores, y) + (scores @ scores.T).mean(),
    "penalty": penalize,
    "layer": lambda model, scores, y: cross_entropy(model.projection(scores), y),
}

IN_PLACE = ["nothing", "inputs", "a view", "activations", "scores", "labels"]


@dataclass(frozen=True)
class Program:
    layers: tuple[str, ...] = ()
    samples: str = "tuples"
    collator: str = "default"
    loss: str = "default"
    in_place: str = "nothing"
    has_compute_loss: bool = False
    has_shard_loader: bool = False


def generate_program(seed):
    rng = np.random.default_rng([seed, 1])

    def choose(names):
        return str(rng.choice(list(names)))

    return Program(
        layers=tuple(models.generate_names(seed)[: rng.integers(4)]),
        samples=choose(SAMPLES),
        collator=choose(COLLATORS) if rng.random() < 0.5 else "default",
        loss=choose(LOSSES),
        in_place=choose(IN_PLACE),
        has_compute_loss=rng.random() < 0.25,
        has_shard_loader=rng.random() < 0.3,
    )


class Samples(Dataset):
    def __init__(self, program):
        self.program = program
        self.inputs = models.INPUTS.clone()
        self.labels = LABELS.clone()

    def __len__(self):
        return len(self.labels)

    def __getitem__(self, index):
        inputs = self.inputs[index]
        if self.program.collator == "in place":  # a loop, too, then needs new samples each time
            inputs = inputs.clone()
        return SAMPLES[self.program.samples](inputs, self.labels[index])


class Classifier(nn.Module):
    """Returns scores; given labels, it also returns the loss, as Hugging Face's models do."""

    def __init__(self, program):
        super().__init__()
        self.program = program
        self.body = models.create_model(*program.layers)
        self.body.insert(1, nn.LeakyReLU(0.5, inplace=program.in_place == "activations"))
        self.projection = nn.Linear(CLASSES, CLASSES).double()

    def forward(self, inputs, labels=None):
        if inputs.dtype == torch.bool:
            inputs = (~inputs).double()
        elif not inputs.is_floating_point():
            inputs = inputs.double() / torch.iinfo(inputs.dtype).max
        if self.program.in_place == "inputs":
            inputs /= 2
        elif self.program.in_place == "a view":
            inputs[:, 0].neg_()
        scores = self.body(nn.functional.pad(inputs, (0, 0, 0, WIDTH - inputs.shape[1])))
        if labels is None:
            return scores
        return SimpleNamespace(loss=apply_loss(self.program, self, scores, labels), logits=scores)


def apply_loss(program, model, scores, labels):
    if program.in_place == "scores":
        scores /= 2
    elif program.in_place == "labels":
        labels.add_(1).remainder_(CLASSES)
    return LOSSES[program.loss](model, scores, labels)


def compute_loss(model, batch):
    return model(*unpack(batch)).loss


def note_generator(body, arguments):
    (inputs,) = arguments
    if body.training and not torch._C._functorch.is_functorch_wrapped_tensor(inputs):
        GENERATORS[str(inputs.tolist())] = torch.get_rng_state()


def restore_generator(body, arguments):
    state = GENERATORS.get(str(arguments[0].tolist()))
    if state is not None:  # a model under vmap draws nothing
        torch.set_rng_state(state)


def train_with_loop(program):
    """Return the iterates of ATC on `solve`'s batches, with a model and a DataLoader per rank."""
    W = torch.tensor(topology.path(N).to_dense())
    replicas = [Classifier(program) for _ in PARTS]
    optimizers = [torch.optim.SGD(list_trained(replica), LR) for replica in replicas]
    collator = COLLATORS[program.collator]
    loaders = []
    for rank, part in enumerate(PARTS):
        replicas[rank].body.register_forward_pre_hook(restore_generator)
        chosen = [part[minibatch(3, rank, step, BATCH, part.size)] for step in range(STEPS)]
        loaders.append(DataLoader(Samples(program), batch_sampler=chosen, collate_fn=collator))
    for batches in zip(*loaders, strict=True):
        for replica, optimizer, batch in zip(replicas, optimizers, batches, strict=True):
            optimizer.zero_grad()
            compute_loss(replica, batch).backward()
            optimizer.step()
        X = W @ torch.stack([parameters_to_vector(list_trained(one)) for one in replicas]).detach()
        for x, replica in zip(X, replicas, strict=True):
            vector_to_parameters(x.clone(), list_trained(replica))
    return X.numpy()


def create_problem(program, model, samples):
    collator = COLLATORS[program.collator]
    options = {"collate_fn": collator}
    is_mapping = program.collator in ("dict", "other mapping")
    is_mapping |= collator is None and program.samples == "dicts"
    has_own_loss = program.loss != "default" or program.in_place in ("scores", "labels")
    if program.has_compute_loss:
        options["compute_loss"] = compute_loss
    elif has_own_loss and not is_mapping:
        held = model if program.loss in ("penalty", "layer") else None
        options["loss"] = lambda scores, labels: apply_loss(program, held, scores, labels)

    def select(part):
        if program.samples == "two tensors" and program.collator != "in place":
            return samples.inputs[part], samples.labels[part]
        return Subset(samples, range(len(samples))[part])

    def load_shard(rank):
        return select(slice(PARTS[rank][0], PARTS[rank][-1] + 1))

    if program.has_shard_loader:
        return problems.Network(model, load_shard, n=N, **options)
    return problems.Network(model, select(slice(None)), partition=PARTS, **options)


def train_with_solve(program):
    """Return the problem and its history; the caller's model, data and generator must stay."""
    model = Classifier(program)
    model.body.register_forward_pre_hook(note_generator)
    samples = Samples(program)

    def read_state():
        return model.state_dict(), samples.inputs, samples.labels, torch.get_rng_state()

    before = copy.deepcopy(read_state())
    GENERATORS.clear()
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            problem = create_problem(program, model, samples)
            return problem, models.solve(problem, steps=STEPS, record_every=STEPS, check=False)
    finally:
        torch.testing.assert_close(read_state(), before, rtol=0, atol=0)
        assert all(p.grad is None for p in model.parameters())


def apply_remedy(program, message):
    """Return the program that a message asks for, or None if it had no reason to be refused."""
    samples = program.samples if program.collator == "default" else "collated"
    if samples in ("bytes", "booleans", "unequal lengths", "objects") and "collate_fn" in message:
        return replace(program, collator="padding")
    is_unknown_batch = samples == "triples" or program.collator == "object"
    needs_loss = is_unknown_batch or program.loss in ("penalty", "layer", "sum")
    if needs_loss and not program.has_compute_loss and "compute_loss" in message:
        return replace(program, has_compute_loss=True)
    return None


def check_whole_shards(program, problem, history):
    """The objective and the full gradients are those of each shard as one batch."""
    x = history.x.mean(axis=0)
    model = Classifier(program)
    model.body.register_forward_pre_hook(restore_generator)
    vector_to_parameters(torch.tensor(x), list_trained(model))
    collator = COLLATORS[program.collator]
    shards = DataLoader(Samples(program), batch_sampler=PARTS, collate_fn=collator)
    for rank, batch in enumerate(shards):
        found = problem.grad(x, rank)
        loss = compute_loss(model, batch)
        parts = torch.autograd.grad(loss, list_trained(model), materialize_grads=True)
        expected = torch.cat([part.flatten() for part in parts])
        np.testing.assert_allclose(found, expected, rtol=1e-9, atol=1e-12, err_msg=str(program))
    if {"batch norm", "instance norm"}.isdisjoint(program.layers):  # no running statistics
        model.eval()
        objective = np.mean([compute_loss(model, batch).item() for batch in shards])
        np.testing.assert_allclose(history.last["objective"], objective, 1e-9, err_msg=str(program))


def check_program(program):
    """Compare a program with the loop, after the remedies that it needs."""
    try:
        problem, history = train_with_solve(program)
    except (ArgumentError, ArgumentTypeError, RuntimeWarning) as refusal:
        remedied = apply_remedy(program, str(refusal))
        if remedied is None:
            raise
        check_program(remedied)
        return
    expected = train_with_loop(program)
    assert np.abs(expected - history.x0).max() > 1e-3
    np.testing.assert_allclose(history.x, expected, rtol=1e-9, atol=1e-12, err_msg=str(program))
    check_whole_shards(program, problem, history)


if __name__ == "__main__":
    first, count = map(int, sys.argv[1:])
    for seed in range(first, first + count):
        print(seed, generate_program(seed), flush=True)
        check_program(generate_program(seed))
