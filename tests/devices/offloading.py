"""A user's methods, and checks of ``offload=False`` for a mock, the CUDA stub and a real GPU."""

import warnings
from dataclasses import dataclass
from typing import Any
from unittest import mock

import numpy as np

import dectool
from dectool import compression, problems, topology
from dectool._solve.execution._execute import _Attempts
from dectool.algorithms import Algorithm, State
from dectool.algorithms._states import map_leaves
from dectool.errors import ArgumentError
from tests.vectorizer import idioms

ON_GPU = {"device": "cuda", "offload": False}
KERNELS = ["topk:0.1", "sign", "minmax8", "cast:float16", "cast:bfloat16", "qsgd:4"]
TOP = compression.TopK(0.01)


@dataclass(frozen=True)
class Choco(Algorithm):
    """CHOCO-SGD (Koloskova, Stich & Jaggi, 2019), with three vectors per rank."""

    lr: float
    compressor: Any = TOP
    gamma: float = 0.1

    def init(self, comm, x, grad):
        return State(x=x, public=np.zeros_like(x), mixed=np.zeros_like(x))

    def step(self, comm, s, grad):
        x = s.x - self.lr * grad(s.x)
        q = comm.compress(x - s.public, self.compressor)
        public = s.public + self.compressor.decompress(q)
        mixed = s.mixed + comm.neighbor_allreduce(q)
        return State(x=x + self.gamma * (mixed - public), public=public, mixed=mixed)


@dataclass(frozen=True)
class LocalSGD(Algorithm):
    """Local steps, with an all-reduce after every second."""

    lr: float

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        x = s.x - self.lr * grad(s.x)
        return State(x=comm.allreduce(x) if grad.step % 2 else x)


def check_compressor(spec):
    """Check that one step sends the CPU's values and bytes, without a fallback."""
    X = np.random.default_rng(0).standard_normal((5, 1003), np.float32)
    method = Choco(0.5, compression.get(spec))
    options = {"steps": 1, "x0": X}
    with warnings.catch_warnings(action="error"):
        history = dectool.solve(method, problems.Averaging(X), **options, **ON_GPU)
    expected = dectool.solve(method, problems.Averaging(X), **options)
    np.testing.assert_array_equal(history.state["public"], expected.state["public"], strict=True)
    np.testing.assert_allclose(history.x, expected.x, atol=1e-6)
    assert history.last["bytes"] == expected.last["bytes"]


def _list_arrays(state):
    leaves = []
    map_leaves(leaves.append, dict(state))
    return [part for leaf in leaves for part in (leaf if isinstance(leaf, list) else [leaf])]


def check_generated(seeds):
    """Check that generated steps equal the CPU's, also if they change their device midway."""
    stayed = 0
    for seed in seeds:
        rng = np.random.default_rng(seed)
        n = int(rng.integers(3, 6))
        d = int(rng.choice([3, 4, 5, 20]))
        problem = problems.LeastSquares(rng.normal(size=(4 * n, d)), rng.normal(size=4 * n), n=n)
        x0 = rng.normal(size=(n, d))
        options = {"topology": topology.ring(n), "batch_size": 2, "optimum": False}

        def solve(steps, seed=seed, problem=problem, options=options, **more):
            return dectool.solve(idioms.generate(seed), problem, steps=steps, **options, **more)

        with warnings.catch_warnings(action="ignore"):
            expected = solve(6, x0=x0)
            try:
                runs = [
                    solve(6, x0=x0, **ON_GPU),
                    solve(6, resume=solve(3, x0=x0), **ON_GPU),
                    solve(6, resume=solve(3, x0=x0, **ON_GPU)),
                ]
            except ArgumentError:
                # On a device, the ranks do not share the result of a collective.
                with mock.patch.object(_Attempts, "_follow", _Attempts._try_plan):
                    if solve(6, x0=x0).about["backend"] == "stacked":
                        raise
                continue
        stayed += 1
        for history in runs:
            # A number that is equal on all ranks is stored once, which rounding can decide.
            pairs = zip(_list_arrays(history.state), _list_arrays(expected.state), strict=True)
            for actual, desired in pairs:
                np.testing.assert_allclose(actual, desired, 1e-7, 1e-9, err_msg=seed)
    assert stayed >= len(seeds) // 4
