"""The accuracy leaves out the labels that the loss ignores, however that is written."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, nll_loss, softplus

import dectool
from dectool import algorithms, problems

CLASSES = 5
_rng = np.random.default_rng(0)
TOKENS = torch.tensor(_rng.integers(CLASSES, size=(24, 7)))


def create_model():
    torch.manual_seed(0)
    return nn.Embedding(CLASSES, CLASSES).double()


def compute_each(outputs, labels):
    flat = outputs.reshape(-1, CLASSES), labels.reshape(-1).clamp(0, CLASSES - 1)
    return cross_entropy(*flat, reduction="none").view(labels.shape)


def mask_by_hand(pad):
    return lambda out, y: (compute_each(out, y) * (y != pad)).sum() / y.ne(pad).sum().clamp(min=1)


LOSSES = {
    "lambda": lambda pad: (
        lambda out, y: cross_entropy(out.reshape(-1, CLASSES), y.reshape(-1), ignore_index=pad)
    ),
    "penalized": lambda pad: (
        lambda out, y: (
            nll_loss(
                out.log_softmax(-1).reshape(-1, CLASSES),
                y.reshape(-1),
                ignore_index=pad,
                reduction="none",
            ).mean()
            + out.square().mean()
        )
    ),
    "product": mask_by_hand,
    "selection": lambda pad: lambda out, y: cross_entropy(out[y != pad], y[y != pad]),
}


@pytest.mark.parametrize("shape", ["sequences", "labels"])
@pytest.mark.parametrize("form", ["loss", "compute_loss", "loaded"])
@pytest.mark.parametrize("pad", [0, 2, 255])
@pytest.mark.parametrize("name", LOSSES)
def test_padding_does_not_count(name, pad, form, shape):
    inputs = TOKENS if shape == "sequences" else TOKENS.flatten()
    labels = (inputs + 1) % CLASSES
    labels[..., -1::2] = labels[..., ::3] = pad
    loss = LOSSES[name](pad)
    options = {"loss": loss}
    if form == "compute_loss":
        options = {"compute_loss": lambda model, batch: loss(model(batch[0]), batch[1])}
    dataset = (lambda rank: (inputs, labels)) if form == "loaded" else (inputs, labels)
    problem = problems.Network(create_model(), dataset, n=2, **options)
    history = dectool.solve(algorithms.ATC(lr=2.0), problem, steps=5)
    is_right = problem.model(history.mean)(inputs).argmax(-1) == labels
    right, counts = (one.reshape(len(inputs), -1).sum(1) for one in (is_right, labels != pad))
    right -= (is_right & (labels == pad)).reshape(len(inputs), -1).sum(1)
    assert history.last["accuracy"] == pytest.approx((right / counts)[counts > 0].mean().item())
    assert history.last["accuracy"] > is_right.double().mean()


@pytest.mark.parametrize("mask", [torch.Tensor.bool, torch.sign])
def test_a_mask_of_nonzero_labels_marks_padding(mask):
    def measure(mask):
        def loss(outputs, labels):
            return (compute_each(outputs, labels) * mask(labels)).mean()

        problem = problems.Network(create_model(), (TOKENS, TOKENS), loss, n=2)
        return dectool.solve(algorithms.ATC(lr=20.0), problem, steps=20).last["accuracy"]

    assert measure(mask) == measure(lambda labels: labels != 0) == 1.0


@pytest.mark.parametrize(
    "loss",
    [
        lambda out, y: softplus(out[y == 0, 1][:, None] - out[y == 1, 1]).mean(),
        lambda out, y: (compute_each(out, y) * (1 + (y == 0))).mean(),
        lambda out, y: compute_each(out, y).topk(max(1, len(y) // 4)).values.mean(),
    ],
)
def test_a_class_that_the_loss_singles_out_still_counts(loss):
    inputs = TOKENS.flatten()
    labels = inputs % 2
    problem = problems.Network(create_model(), (inputs, labels), loss, n=1)
    x = create_model().weight.detach().flatten().numpy()
    expected = (create_model()(inputs).argmax(-1) == labels).double().mean().item()
    assert problem.accuracy(x) == pytest.approx(expected)


def test_a_class_of_weight_zero_does_not_count():
    inputs = TOKENS.flatten()
    weight = torch.tensor([1.0, 1.0, 1.0, 0.0, 1.0]).double()
    problem = problems.Network(create_model(), (inputs, inputs), nn.CrossEntropyLoss(weight), n=1)
    assert problem.accuracy(np.diag(2 * weight.numpy() - 1).ravel()) == 1.0
