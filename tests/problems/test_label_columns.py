"""Labels of shape (m, 1) are labels, for partitions and for the accuracy."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

import dectool
from dectool import algorithms, problems
from dectool.errors import ArgumentError

X = torch.tensor(np.random.default_rng(0).normal(size=(90, 3)))
CLASSES = X.argmax(1)
BITS = (X[:, 0] + X[:, 1] ** 2 > 1).long()
FORMS = ["traced", "dropout", "function"]


def create(model, targets, loss, form, **options):
    layers = [nn.Dropout(0.1)] if form == "dropout" else []
    model = nn.Sequential(*layers, model).double()
    dataset = (lambda rank: (X[rank::3], targets[rank::3])) if form == "function" else (X, targets)
    return problems.Network(model, dataset, loss, n=3, **options)


def train(problem):
    history = dectool.solve(algorithms.ATC(lr=0.3), problem, steps=5)
    return history, problem.model(history.x.mean(0)).eval()(X)


@pytest.mark.parametrize("partition", ["by_class", "dirichlet"])
@pytest.mark.parametrize("dtype", [torch.int64, torch.float64])
def test_a_column_is_partitioned_as_flat_labels(partition, dtype):
    loss = lambda outputs, y: functional.cross_entropy(outputs, y.long().reshape(-1))  # noqa: E731
    flat, column = (
        create(nn.Linear(3, 3), labels.to(dtype), loss, "traced", partition=partition).shards
        for labels in (CLASSES, CLASSES[:, None])
    )
    assert [*map(list, column)] == [*map(list, flat)]


def test_a_built_in_problem_takes_a_column_of_classes_but_not_of_real_targets():
    flat, column = (
        problems.SoftmaxRegression(X.numpy(), y.numpy(), n=3, partition="by_class")
        for y in (CLASSES, CLASSES[:, None])
    )
    np.testing.assert_array_equal(column.grad(np.eye(3), 1), flat.grad(np.eye(3), 1))
    with pytest.raises(ArgumentError, match=r"y has shape \(90, 1\)"):
        problems.LeastSquares(X.numpy(), X[:, :1].numpy(), n=3)


@pytest.mark.parametrize("form", FORMS)
def test_a_column_of_classes_has_an_accuracy(form):
    loss = lambda outputs, y: functional.cross_entropy(outputs, y[:, 0])  # noqa: E731
    history, outputs = train(create(nn.Linear(3, 3), CLASSES[:, None], loss, form))
    assert history.last["accuracy"] == pytest.approx((outputs.argmax(1) == CLASSES).double().mean())


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    ("last", "targets", "loss"),
    [
        (nn.Identity(), BITS[:, None].double(), nn.BCEWithLogitsLoss(pos_weight=torch.tensor(4.0))),
        (nn.Identity(), 2.0 * BITS[:, None] - 1, nn.SoftMarginLoss()),
        (nn.Identity(), BITS[:, None], lambda z, y: nn.BCEWithLogitsLoss()(z, y.double())),
        (nn.Flatten(0), BITS.double(), nn.BCEWithLogitsLoss()),
        (nn.Sigmoid(), BITS[:, None].double(), nn.BCELoss()),
    ],
)
def test_two_classes_with_one_output_have_an_accuracy(form, last, targets, loss):
    problem = create(nn.Sequential(nn.Linear(3, 1), last), targets, loss, form)
    history, outputs = train(problem)
    is_right = (outputs.flatten() > 0.5 * isinstance(last, nn.Sigmoid)) == BITS
    assert history.last["accuracy"] == pytest.approx(is_right.double().mean())
    found = problem.accuracy(history.x.mean(0), (X[:20], targets[:20]))
    assert found == pytest.approx(is_right[:20].double().mean())


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("loss", [nn.MSELoss(), nn.L1Loss(), nn.HuberLoss()])
def test_a_regression_on_zeros_and_ones_has_none(form, loss):
    history, _ = train(create(nn.Linear(3, 1), BITS[:, None].double(), loss, form))
    assert "accuracy" not in history.last
