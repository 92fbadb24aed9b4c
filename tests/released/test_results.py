"""Stored runs stay valid: results and defaults change only in a version that repeats old runs.

``python -m tests.released.test_results`` records them, once ``OLDEST_VALID`` has risen.
"""

import importlib
import inspect
import json
from pathlib import Path

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, sim, topology
from dectool._studies._versions import OLDEST_VALID, parse_release
from dectool._user_code.hashing._hashing import list_defaults

torch = pytest.importorskip("torch")
from dectool import optim  # noqa: E402
from dectool.optim._params._spans import auto_bytes  # noqa: E402

FILE = Path(__file__).with_name("results.json")
ADVICE = "raise OLDEST_VALID and record the results again; see tests/released/README.md"
LINK = {"network": sim.AlphaBeta(1e-4, 1e6), "compute": sim.Exponential(0.01), "processes": 1}


def train(comm, strategy):
    x = torch.nn.Parameter(torch.linspace(0, 1, 64))
    optimizer = optim.DistributedOptimizer(torch.optim.SGD([x], lr=0.1), comm, strategy)
    for _ in range(4):
        (loss := (x - comm.rank).square().sum()).backward()
        optimizer.step()
        optimizer.zero_grad()
        yield loss.item()


def compute_results():
    """Return the last record of some runs, and the automatic bucket sizes."""
    problem = problems.Quadratic.random(4, 2, seed=1).with_noise(0.1)
    methods = [algorithms.DGD(lr=0.02), algorithms.ATCGradientTracking(lr=0.02)]
    strategies = ["ddp", "ddp:compressor=minmax8", "localsgd:2", "diloco:2", "awc@ring"]
    runs = [
        *dectool.compare(methods, problem, topology=topology.ring(4), steps=10, **LINK),
        *dectool.compare(strategies, train, n=4, seeds=1, **LINK),
    ]
    results = {
        f"{run.algorithm}: {name}": float(column[-1])
        for run in runs
        for name, column in run.records.items()
    }
    return results | {f"bucket of 2^{k} bytes": auto_bytes(1 << k) for k in (20, 28, 32)}


def collect_defaults():
    """Return the plain defaults of the public classes that a key can have."""
    defaults = {}
    for package in ("algorithms", "compression", "optim", "sim"):
        module = importlib.import_module(f"dectool.{package}")
        for name in module.__all__:
            if inspect.isclass(kind := getattr(module, name)):
                for field, value in list_defaults(kind).items():
                    if isinstance(value, bool | int | float | str | None):
                        defaults.setdefault(f"{package}.{name}", {})[field] = repr(value)
    return defaults


def list_changes(recorded):
    """Return the names of the recorded results and defaults that differ; new ones do not count."""
    results = compute_results()
    defaults = collect_defaults()
    changes = [
        name
        for name, value in recorded["results"].items()
        # Sums in float32 differ in their last digits between processors.
        if not np.isclose(results.get(name, np.nan), value, rtol=1e-5, atol=0)
    ]
    for kind, fields in recorded["defaults"].items():
        present = defaults.get(kind, {})
        changes += [f"{kind}.{name}" for name in fields if present.get(name) != fields[name]]
    return changes


def test_results_change_only_with_their_number():
    recorded = json.loads(FILE.read_text())
    assert recorded["version"] == OLDEST_VALID, ADVICE
    assert list_changes(recorded) == [], ADVICE


def record():
    """Write the file, unless results have changed since a release that stores valid runs."""
    if parse_release(dectool.__version__) != parse_release(OLDEST_VALID):
        assert list_changes(json.loads(FILE.read_text())) == [], ADVICE
    content = {
        "version": OLDEST_VALID,
        "results": compute_results(),
        "defaults": collect_defaults(),
    }
    FILE.write_text(json.dumps(content, indent=1) + "\n")


if __name__ == "__main__":
    record()
