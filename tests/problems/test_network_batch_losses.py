"""Losses that depend on the whole batch, and batches with several candidates for the labels."""

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy, normalize, one_hot
from torch.nn.utils import parameters_to_vector

from dectool import problems

pytestmark = pytest.mark.slow

_generator = torch.Generator().manual_seed(0)
INPUTS = torch.randn(600, 6, dtype=torch.float64, generator=_generator)
LABELS = torch.randint(10, (600,), generator=_generator)


def balanced(outputs, labels):
    counts = one_hot(labels, 10).sum(0).clamp(min=1)
    return cross_entropy(outputs, labels, weight=1 / counts.double())


def hardest(outputs, labels):
    losses = cross_entropy(outputs, labels, reduction="none")
    return losses.topk(min(len(losses), 100)).values.mean()


def contrastive(outputs, labels):
    scores = normalize(outputs) @ normalize(outputs).T
    others = 1 - torch.eye(len(labels))
    positives = (labels[:, None] == labels) * others
    logs = scores - ((scores.exp() * others).sum(1, keepdim=True) + 1e-9).log()
    return -((positives * logs).sum(1) / positives.sum(1).clamp(min=1)).mean()


class WithFeatures(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.body = torch.nn.Linear(6, 16, dtype=torch.float64)
        self.head = torch.nn.Linear(16, 10, dtype=torch.float64)

    def forward(self, inputs):
        features = self.body(inputs)
        return features, self.head(features)


def flatten(tensors):
    return parameters_to_vector(tensors).detach().numpy()


@pytest.mark.parametrize("loss", [balanced, hardest, contrastive])
def test_a_shard_counts_as_one_batch(loss):
    model = WithFeatures().head
    inputs = INPUTS.repeat(1, 3)[:, :16]
    problem = problems.Network(model, (inputs, LABELS), loss, n=2)
    x = flatten(model.parameters())
    values = [loss(model(inputs[shard]), LABELS[shard]) for shard in problem.shards]
    gradient = flatten(torch.autograd.grad(values[1], model.parameters()))
    assert problem.objective(x) == pytest.approx(sum(values).item() / 2, rel=1e-12)
    np.testing.assert_allclose(problem.grad(x, 1), gradient, atol=1e-12)


LOSSES = {
    "plain": lambda model, batch: cross_entropy(model(batch[0])[1], batch[1]),
    "scaled": lambda model, batch: 2 * cross_entropy(model(batch[0])[1], batch[1]),
    "another view first": lambda model, batch: (
        model(-batch[0])[0].square().mean() + cross_entropy(model(batch[0])[1], batch[1])
    ),
}


@pytest.mark.parametrize("name", LOSSES)
def test_features_and_sample_indices_are_no_classes(name):
    model = WithFeatures()
    predictions = model(INPUTS)[1].argmax(1)
    dataset = torch.utils.data.TensorDataset(INPUTS, predictions, torch.arange(len(INPUTS)))
    problem = problems.Network(model, dataset, n=2, compute_loss=LOSSES[name])
    assert problem.accuracy(flatten(model.parameters())) == 1.0
