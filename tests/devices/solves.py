"""Problems of every kind that can use a device, and the comparison with a run on the CPU."""

import numpy as np
import torch

import dectool
from dectool import algorithms, problems
from examples.solve_on_gpus import Tracking

RANKS = 3
_rng = np.random.default_rng(0)
A = _rng.normal(size=(31, 4))
LABELS = _rng.integers(3, size=31)
SHARDS = [(A[rank::RANKS], A[rank::RANKS, 0] ** 2) for rank in range(RANKS)]


def least_squares():
    return problems.LeastSquares(A, LABELS, n=RANKS, l2=0.1, objective="weighted")


def network(**options):
    torch.manual_seed(0)
    layers = torch.nn.Linear(4, 5), torch.nn.BatchNorm1d(5), torch.nn.Tanh(), torch.nn.Linear(5, 3)
    return problems.Network(
        torch.nn.Sequential(*layers).double().eval(), (A, LABELS), n=RANKS, **options
    )


def loss(x, A, y):
    return ((A @ x - y) ** 2).mean()


def gradient(x, A, y):
    return 2 * A.T @ (A @ x - y) / len(y)


CASES = {
    "quadratic": lambda: (problems.Quadratic.random(RANKS, 4).with_noise(0.1), {}),
    "averaging": lambda: (problems.Averaging(A[:RANKS]), {"among": [0, 2]}),
    "least squares": lambda: (least_squares().with_penalty(0.1), {"batch_size": 4}),
    "logistic": lambda: (
        problems.LogisticRegression(A, LABELS > 0, n=RANKS, l2=0.1),
        {"metrics": {"spread": np.ptp}},
    ),
    "softmax": lambda: (
        problems.SoftmaxRegression(A, LABELS, n=RANKS, l2=0.1),
        {"batch_size": 4, "metrics": {"tracker": lambda X, state: state.y.sum()}},
    ),
    "lasso": lambda: (
        problems.Composite(least_squares(), problems.L1(0.1)),
        {"algorithm": algorithms.PGEXTRA(0.1), "among": [1, 2]},
    ),
    "autograd": lambda: (problems.from_functions(loss, SHARDS, shape=4), {"batch_size": 4}),
    "numpy": lambda: (
        problems.from_functions(loss, SHARDS, shape=4, grad=gradient),
        {"batch_size": 4},
    ),
    "network": lambda: (network(), {"batch_size": 4}),
    "network with a test set": lambda: (
        network(test=(-A[:7], LABELS[:7])).with_penalty(0.1),
        {"among": [0, 1]},
    ),
}


def check_histories(found, expected):
    """Check that all records but the time, and the whole state, agree up to rounding."""
    assert (found.status, list(found.records)) == (expected.status, list(expected.records))
    for name in expected.records.keys() - {"time", "worst_rank"}:
        np.testing.assert_allclose(
            found[name], expected[name], 1e-9, 1e-12, err_msg=name, strict=True
        )
    if expected.last["distance"] > 0:  # the ends of a path can be equally far from the mean
        assert found["worst_rank"][-1] == expected["worst_rank"][-1]
    for name, value in expected.state.items():
        assert type(found.state[name]) is type(value)
        np.testing.assert_allclose(found.state[name], value, 1e-9, 1e-12, strict=True)


def check_case(name, backend, **placement):
    problem, options = CASES[name]()
    options = {"algorithm": Tracking(0.05), "problem": problem, **options}
    options |= {"topology": dectool.topology.path(RANKS), "steps": 4, "record_every": 2}
    found = dectool.solve(backend=backend, device="cuda", **placement, **options)
    expected = dectool.solve(backend="sim", **options)
    assert (found.about["device"], expected.about["device"]) == ("cuda", "cpu")
    check_histories(found, expected)
    return found
