"""Runs that version 0.6 has stored are found: each kind of problem keeps its key.

A key hashes the private attributes of the problem, and the names and options of dectool's own
functions. If a test fails, users' stored studies would run again; do not record a new key.
"""

import importlib.util
import sys

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, topology

# Keys also cover the source and the module name of a user's functions.
SOURCE = """
import dectool

def loss(x, features, targets):
    return ((features @ x - targets) ** 2).mean() / 2

def gradient(x, features, targets):
    return features.T @ (features @ x - targets) / len(targets)

def experiment(method, seed, problem):
    return dectool.solve(method(0.125), problem, steps=2, seed=seed)
"""

# These are exact in binary, so that no library's rounding reaches a key.
FEATURES = (np.arange(24.0).reshape(12, 2) * 5 % 7 - 3) / 2
SIGNS = np.array([1.0, -1.0, -1.0] * 4)


def create_squares(_=None):
    return problems.LeastSquares(FEATURES, SIGNS, n=2)


def create_from_functions(user):
    shards = [(FEATURES[:6], SIGNS[:6]), (FEATURES[6:], SIGNS[6:])]
    return problems.from_functions(user.loss, shards, shape=2, grad=user.gradient)


def create_network(_):
    torch = pytest.importorskip("torch")
    if torch.__version__ < "2.13":
        pytest.skip("the key covers the attributes of nn.Module, which differ between versions")
    model = torch.nn.Linear(2, 2, bias=False, dtype=torch.float64)
    torch.nn.init.eye_(model.weight)
    data = torch.utils.data.TensorDataset(torch.tensor(FEATURES), torch.tensor(SIGNS > 0).long())
    return problems.Network(model, data, n=2)


PROBLEMS = {
    "averaging": lambda _: problems.Averaging(FEATURES[:2]),
    "quadratic": lambda _: problems.Quadratic([[1.0, 2.0], [4.0, 0.5]], FEATURES[:2]),
    "squares": create_squares,
    "logistic": lambda _: problems.LogisticRegression(FEATURES, SIGNS, n=2, l2=0.25),
    "noise": lambda _: create_squares().with_noise(0.5),
    "penalty": lambda _: problems.Composite(create_squares(), problems.L1(0.25)),
    "constraint": lambda _: problems.Composite(create_squares(), problems.Box(-0.5, 0.5)),
    "functions": create_from_functions,
    "network": create_network,
}

KEYS = {
    "averaging": ("620186c2a7dfc15f", "5adf9c26bfbf8c7a"),
    "quadratic": ("6c4c91d92e905163", "e86bbd5d8987462d"),
    "squares": ("78d14d0a8a5c4c8c", "f51fa18f172055ed"),
    "logistic": ("6de3e5418fa734d5", "550883620375b535"),
    "noise": ("6b467ec6ab1621ee", "02579afe97c70844"),
    "penalty": ("86259bbd5efdeba7", "428f18b0fa02e8d2"),
    "constraint": ("b719b021a70fdc95", "315fcbcab20c5c13"),
    "functions": ("227da030b5801ee3", "eb71df9b0f2ebabc"),
    "network": ("c2a6fb61d33792ed", "de9d4ea59ffb3a34"),
}
"""Of the run of ``compare`` and of ``study``."""


@pytest.fixture
def user(tmp_path, monkeypatch):
    (file := tmp_path / "paper.py").write_text(SOURCE, encoding="utf-8")
    spec = importlib.util.spec_from_file_location("paper", file)
    monkeypatch.setitem(sys.modules, "paper", module := importlib.util.module_from_spec(spec))
    spec.loader.exec_module(module)
    return module


@pytest.mark.parametrize(
    "kind", [pytest.param(k, marks=[pytest.mark.slow] * (k == "network")) for k in PROBLEMS]
)
def test_a_stored_run_keeps_its_directory(kind, user, tmp_path):
    create, method = PROBLEMS[kind], algorithms.NIDS
    options = {"directory": tmp_path, "processes": 1}
    graph = topology.ring(2)
    (compared,) = dectool.compare([method(0.125)], create(user), topology=graph, steps=2, **options)
    across = {"problem": {"mine": create(user)}}
    (studied,) = dectool.study(user.experiment, [method], across=across, **options)
    assert compared.directory == f"runs/NIDS-seed-0-{KEYS[kind][0]}"
    assert studied.directory == f"runs/NIDS-problem=mine-seed-0-{KEYS[kind][1]}"
