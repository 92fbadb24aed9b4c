"""Launches, host memory and errors of ``offload=False``, with CPU tensors in place of a GPU."""

import tracemalloc

import numpy as np
import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

import dectool
from dectool import problems, topology
from dectool._batched._values import Batched, stacked
from dectool._device_arrays import _device, _functions, _host_views
from dectool._solve.records import _device_meter
from dectool._vectorizer._vectorize import run_vectorized
from dectool.errors import AdviceWarning, ArgumentError
from examples.solve_on_gpus import Tracking
from tests.devices.offloading import ON_GPU
from tests.sim.test_offload import QUADRATIC, Applies, mock_gpu  # noqa: F401

pytestmark = pytest.mark.slow


class Launches(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.names = []

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        if not operator.is_view:
            self.names.append(operator.overloadpacket.__name__)
        return operator(*args, **(kwargs or {}))


def upload(array):
    return _device.ArrayDevice(torch.device("cpu"), pytest.fail).upload(array)


def create_network(n, inputs):
    data = torch.ones(2 * n, inputs), torch.arange(2 * n) % 10
    return problems.Network(torch.nn.Linear(inputs, 64, bias=False), data, n=n)


OF_A_LAYER = {
    "LARS": lambda u, w: u.__imul__(np.linalg.norm(u[0]) / np.linalg.norm(u, "fro") ** 2),
    "sign": lambda u, w: u.__setitem__(..., np.sign(u) * np.abs(u).mean()) or u,
    "center": lambda u, w: u - u.mean(axis=-1, keepdims=True) + u.max(0) * u.sum(),
    "join": lambda u, w: np.concatenate([u.ravel(), u.flatten(), u.clip(0, 1)[0]]),
    "median": lambda u, w: np.median(np.vstack([u, u[0]]), axis=0),
    "trimmed mean": lambda u, w: np.sort(u, axis=0)[1:-1].mean(axis=0),
    "push-sum": lambda u, w: np.append(u / w, u[0, 0]),
    "mask": lambda u, w: np.divide(u * (round(w) % 2), w),
    "product": lambda u, w: u @ u.T,
}


@pytest.mark.parametrize("name", OF_A_LAYER)
def test_layers_have_the_bits_of_single_ranks_in_launches_that_do_not_grow(name):
    def apply(x, w):
        return OF_A_LAYER[name](x[2:37].reshape(5, 7), w)

    def count(n):
        X = np.random.default_rng(0).standard_normal((n, 40), np.float32)
        weights = [0.3 + i for i in range(n)]
        together = upload(X)
        with Launches() as launches:
            result = run_vectorized(apply, n, Batched(together), Batched(weights))
        apart = upload(X)
        expected = np.stack([*map(apply, apart, weights, strict=True)])
        np.testing.assert_array_equal(stacked(result).download(), expected.download(), strict=True)
        np.testing.assert_array_equal(together.download(), apart.download())
        return len(launches.names)

    assert (count(4) == count(16)) == (name != "product")


@pytest.mark.parametrize("length", range(1, 9))
def test_short_axes_have_the_bits_of_a_stable_sort_without_one(length):
    values = [0.0, -0.0, 1.0, -2.0, np.inf, -np.inf, np.nan, -np.nan]
    X = np.random.default_rng(0).choice(values, (length, 5000))
    with Launches() as launches:
        ordered = np.sort(upload(X), axis=0).download()
        median = np.median(upload(X), axis=0).download()
    assert "sort" not in launches.names
    assert ordered.tobytes() == np.sort(X, axis=0, kind="stable").tobytes()
    with np.errstate(invalid="ignore"):
        np.testing.assert_array_equal(median, np.median(X, axis=0))


def test_the_launches_of_a_record_do_not_grow_with_the_model(monkeypatch):
    def count(inputs):
        with Launches() as launches:
            dectool.solve(Tracking(0.1), create_network(4, inputs), steps=0, **ON_GPU)
        return launches.names.count("sum")

    monkeypatch.setattr(_device_meter, "_ELEMENTS", 4)
    assert count(2) == count(8) > 32


@pytest.mark.parametrize("case", ["plain", "stop", "among", "metric", "checkpoint"])
def test_the_host_holds_only_the_state(monkeypatch, tmp_path, case):
    options, more = {
        "plain": ({}, 0),
        "stop": ({"stop": lambda record: False}, 0),
        "among": ({"among": range(1, 32)}, 0),
        "metric": ({"metrics": {"first": lambda X: X[0, 0]}}, 2),
        # A save repeats x0 for each rank, and has buffers, which are small next to a larger model.
        "checkpoint": ({"checkpoint": tmp_path / "run.npz", "checkpoint_every": 1}, 4),
    }[case]
    # tracemalloc sees only the memory of NumPy, which must therefore be exactly that of the host.
    monkeypatch.setattr(_host_views, "copy_to_host", lambda tensor: tensor.numpy().copy())
    monkeypatch.setattr(_device, "copy_to_device", lambda array, place: torch.tensor(array))
    problem = create_network(32, 500)
    common = {"topology": topology.ring(32), "record_every": 1, **ON_GPU}
    dectool.solve(Tracking(0.001), problem, steps=1, **common)  # imports
    tracemalloc.start()
    try:
        history = dectool.solve(Tracking(0.001), problem, steps=2, **common, **options)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert 3 <= peak / history.x.nbytes < 3.6 + more


@pytest.mark.parametrize(
    "error",
    [
        torch.cuda.CudaError.__new__(torch.cuda.CudaError, "any text"),
        RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED"),
        RuntimeError("cuDNN error: CUDNN_STATUS_INTERNAL_ERROR"),
    ],
)
def test_an_error_of_cuda_is_reported_as_one(monkeypatch, error):
    def fail(*args):
        raise error

    monkeypatch.setitem(_functions.FUNCTIONS, np.cumsum, fail)
    with pytest.raises(ArgumentError, match=r"^the GPU has failed") as raised:
        dectool.solve(Applies(lambda comm, x: np.cumsum(x)), QUADRATIC, steps=1, **ON_GPU)
    assert raised.value.__cause__ is error


def test_large_noise_warns_of_its_cost():
    noisy = Applies(lambda comm, x: x + comm.rng("noise").normal(size=x.shape))
    with pytest.warns(AdviceWarning, match="drawn on the CPU"):
        dectool.solve(noisy, problems.Averaging(np.ones((4, 5000))), steps=1, **ON_GPU)
