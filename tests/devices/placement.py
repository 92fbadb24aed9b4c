"""Checks of where a simulation keeps its state by default, for a mock, the stub and a real GPU."""

import warnings
from dataclasses import dataclass

import numpy as np
import torch

import dectool
from dectool import problems
from dectool.algorithms import Algorithm, State
from examples.solve_on_gpus import Tracking
from tests.devices import solves
from tests.vectorizer import idioms


class Settings:
    def __init__(self, rank):
        self.gain = 0.1 * (1 + rank)


@dataclass(frozen=True)
class Misread(Algorithm):
    """Batched values get ``dir`` wrong, which only the spot check notices."""

    first: int = 0

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        settings = comm.per_rank(Settings)
        has_gain = grad.step >= self.first and "gain" in dir(settings)
        return State(x=comm.neighbor_allreduce(s.x) + (settings.gain if has_gain else 0.0))


@dataclass(frozen=True)
class Normalized(Algorithm):
    """Its sums over a row may round differently for one rank than for all."""

    def init(self, comm, x, grad):
        return State(x=x, m=np.zeros_like(x), angle=np.sum(x))

    def step(self, comm, s, grad):
        g = grad(s.x)
        m = 0.9 * s.m + (g - g.mean()) / np.linalg.norm(g)
        x = comm.neighbor_allreduce(s.x - 0.01 * np.sign(m - m.mean()))
        return State(x=x, m=m, angle=np.sum(g * m))


def check_spot_check(first, dtype=np.float64, **placement):
    """Check that a step that batched values get wrong has the iterates of "sim"."""
    X = np.eye(8, dtype=dtype)
    options = {"problem": problems.Averaging(X), "x0": X, "steps": 24, "record_every": 8}
    history = dectool.solve(Misread(first), device="cuda", **placement, **options)
    expected = dectool.solve(Misread(first), backend="sim", **options)
    assert f"step {first}: state['x'] has other values" in history.about["offload"]
    assert history.about["backend"] == "sim"
    np.testing.assert_array_equal(history.x, expected.x)
    np.testing.assert_allclose(history["consensus_error"], expected["consensus_error"])


def check_rounding_passes(n, dim, seed=0):
    """Check that the spot check lets the rounding of sums in float32 pass."""
    X = np.random.default_rng(seed).standard_normal((n, dim), np.float32)
    options = {"x0": X[::-1], "steps": 13, "record_every": 13, "device": "cuda"}
    about = dectool.solve(Normalized(), problems.Averaging(X), **options).about
    assert (about.get("offload"), about["checked"]) == (None, True)


def check_generated(seeds):
    """Check that generated steps have the results and the warnings of ``offload=True``."""
    stayed = 0
    for seed in seeds:
        rng = np.random.default_rng(seed)
        n = int(rng.integers(3, 6))
        d = int(rng.choice([3, 4, 5, 20]))
        problem = problems.LeastSquares(rng.normal(size=(4 * n, d)), rng.normal(size=4 * n), n=n)
        options = {"steps": 6, "x0": rng.normal(size=(n, d)), "batch_size": 2, "device": "cuda"}
        runs = []
        for offload in (True, None):
            with warnings.catch_warnings(record=True, action="always") as caught:
                history = dectool.solve(idioms.generate(seed), problem, offload=offload, **options)
            runs.append((history, {str(warning.message) for warning in caught}))
        (expected, known), (history, given) = runs
        assert given <= known, seed
        np.testing.assert_allclose(history.x, expected.x, 1e-7, 1e-9, err_msg=seed)
        np.testing.assert_allclose(history["change"], expected["change"], 1e-7, 1e-9, err_msg=seed)
        reason = history.about.get("offload", "")
        assert "spot check" not in reason or "fallback" in expected.about, (seed, reason)
        stayed += not reason
    assert stayed >= len(seeds) // 4


def check_little_memory():
    """Check that a run ends alike with ever less memory on a GPU, and that the next one works."""
    A = np.random.default_rng(0).normal(size=(32, 1 << 15))
    problem = problems.LeastSquares(A / 200, A[:, 0], n=32)
    options = {"steps": 3, "optimum": False}
    expected = dectool.solve(Tracking(0.1), problem, **options)
    total = torch.cuda.get_device_properties().total_memory
    dectool.solve(Tracking(0.1), problem, device="cuda", **options)  # cuBLAS keeps a workspace
    held = torch.cuda.memory_reserved()
    outcomes = []
    try:
        for arrays in (0, 4, 6, 8, 30):
            torch.cuda.set_per_process_memory_fraction((held + arrays * A.nbytes) / total)
            steps = []
            try:
                history = dectool.solve(
                    Tracking(0.1), problem, device="cuda", on_record=steps.append, **options
                )
            except Exception as error:
                assert "out of memory" in str(error)  # noqa: PT017
                assert len(steps) <= 1
                outcomes.append("raises")
                continue
            solves.check_histories(history, expected)
            assert [record["step"] for record in steps] == [0, 1, 2, 3]
            outcomes.append(history.about.get("offload", "stays"))
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0)
    assert "the state does not fit into the GPU's memory" in outcomes, outcomes
    assert outcomes[-1] == "stays"
