"""Buffers on the CuPy device, the cache of its kernels, and the choice of GPUs and transports."""

from __future__ import annotations

import sys
import tomllib
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
import pytest

from dectool import _kernels as kernels, compression, fusion
from dectool.backends.devices import _nccl, _nvrtc, _visibility
from dectool.backends.devices._arrays import Arrays
from dectool.backends.devices._cuda import CudaDevice
from dectool.backends.devices._device import DeviceInfo
from dectool.backends.devices._links import transports
from dectool.backends.devices._visibility import claim_gpu
from dectool.communicator.arrays._devices import OnDevice, install
from dectool.communicator.arrays._packing import average, pack, unpack
from dectool.errors import BackendError
from tests.devices import fake_cupy


@pytest.fixture
def arrays(cuda: CudaDevice) -> Iterator[Arrays]:
    arrays = Arrays(cuda)
    before = install(arrays)
    yield arrays
    install(before)


@pytest.mark.usefixtures("arrays")
def test_containers_and_buckets_come_out_as_they_went_in() -> None:
    x = {"a": fake_cupy.ndarray(np.arange(6.0).reshape(2, 3)), "b": [np.ones(2)]}
    buffers, layout = pack(x)
    assert buffers[0].tolist() == [0, 1, 2, 3, 4, 5, 1, 1]
    back = unpack(buffers, layout)
    assert back["a"].host.tolist() == [[0, 1, 2], [3, 4, 5]]
    assert isinstance(back["b"][0], np.ndarray)
    buckets = fusion.Buckets([x["a"], x["a"]])
    assert isinstance(buckets[0].opened(0), OnDevice)
    buckets.views[1][:] = fake_cupy.ndarray(np.full((2, 3), 7.0))
    buffers, layout = pack(buckets[0])
    assert unpack(buffers, layout).views[1].host.tolist() == [[7.0] * 3] * 2


@pytest.mark.parametrize("dtype", ["float32", "float64", "float16", "complex64"])
@pytest.mark.parametrize("count", [9, 16, 17, 40])
def test_sums_have_the_bits_of_the_host(arrays: Arrays, dtype: str, count: int) -> None:
    terms = [np.random.default_rng(seed).normal(size=999).astype(dtype) for seed in range(count)]
    weights = [0.1 * (k + 1) for k in range(count)]
    out = average(weights, [arrays.opened(fake_cupy.ndarray(t), 0) for t in terms], dtype)
    assert out.host().tobytes() == kernels.weighted_sum(weights, terms, dtype).tobytes()


@pytest.mark.parametrize("name", ["minmax8", "minmax8:64", "sign", "topk:0.1", "cast:bfloat16"])
def test_codes_alone_leave_the_gpu(arrays: Arrays, name: str) -> None:
    x = np.random.default_rng(0).normal(size=1000).astype("float32")
    compressor, there = compression.get(name), fake_cupy.ndarray(x)
    payload, expected = compressor.compress(there), compressor.compress(x)
    assert payload.to_bytes() == expected.to_bytes()
    for one in (payload, compression.Payload.from_bytes(expected.to_bytes(), compressor, there)):
        back = compressor.decompress(one)
        assert back.host.tobytes() == compressor.decompress(expected).tobytes()
    assert arrays.fetched == expected.nbytes


def test_kernels_are_compiled_again_only_if_a_header_changes(monkeypatch, tmp_path) -> None:
    codes = iter([b"first", b"second"])
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(_nvrtc, "_load", mock.Mock())
    monkeypatch.setattr(_nvrtc, "_compile", lambda nvrtc, capability: next(codes))
    monkeypatch.setattr(_nvrtc, "HEADERS", tmp_path)
    assert [_nvrtc.compile_kernels(13, 90), _nvrtc.compile_kernels(13, 90)] == [b"first"] * 2
    (tmp_path / "new.h").write_text("/* */")
    assert _nvrtc.compile_kernels(13, 90) == b"second"


def test_each_rank_of_a_node_has_a_gpu(tmp_path: Path) -> None:
    for name in ("4", "5", "6", "7", "ctl", "-uvm"):
        (tmp_path / f"nvidia{name}").touch()
    found: list[Any] = []
    for rank in range(5):
        environment: dict[str, str] = {}
        claim_gpu(rank, environment, tmp_path)
        found.append(environment["CUDA_VISIBLE_DEVICES"])
    assert found == ["0", "1", "2", "3", "0"]
    chosen = {"CUDA_VISIBLE_DEVICES": "GPU-1234"}
    claim_gpu(3, chosen, tmp_path)
    assert chosen == {"CUDA_VISIBLE_DEVICES": "GPU-1234"}
    nothing: dict[str, str] = {}
    claim_gpu(0, nothing, tmp_path / "none")
    assert nothing == {}


@pytest.mark.parametrize(
    ("file", "status", "expected"),
    [("dxg", 0, ["0", "1"]), ("dxg", 9, []), ("dxg", None, []), ("null", 0, [])],
    ids=["two GPUs", "driver not loaded", "no NVIDIA driver", "not WSL"],
)
def test_under_wsl_the_driver_counts_the_gpus(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    file: str,
    status: int | None,
    expected: list[str],
) -> None:
    (tmp_path / file).touch()
    nvml = mock.Mock(["nvmlInit_v2", "nvmlDeviceGetCount_v2", "nvmlShutdown"])
    nvml.nvmlInit_v2.return_value = status
    nvml.nvmlDeviceGetCount_v2.side_effect = lambda count: setattr(count._obj, "value", 2)
    load = mock.Mock(return_value=nvml, side_effect=OSError if status is None else None)
    monkeypatch.setattr("ctypes.CDLL", load)
    assert _visibility.visible({}, tmp_path) == expected
    environment: dict[str, str] = {}
    claim_gpu(3, environment, tmp_path)
    assert environment == ({"CUDA_VISIBLE_DEVICES": "1"} if expected else {})
    assert nvml.nvmlShutdown.call_count == bool(expected)


def test_an_nccl_status_that_cupy_lacks_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    nccl = mock.Mock(NcclError=RuntimeError)
    monkeypatch.setattr(_nccl, "_module", lambda: nccl)
    connection = _nccl.NcclConnection(mock.Mock(rank=0), [0], nullcontext)
    nccl.NcclCommunicator().check_async_error.side_effect = nccl.groupEnd.side_effect = KeyError(7)
    assert connection.failure() == "status 7"
    with pytest.raises(BackendError, match="status 7; set NCCL_DEBUG"), connection.group():
        pass


@pytest.mark.parametrize(
    ("listed", "expected"),
    [("0,2,-1,1", ["0", "2"]), ("-1,0", []), ("-1", []), ("", []), ("3, 1,", ["3", "1"])],
)
def test_a_negative_entry_hides_the_gpus_after_it(listed: str, expected: list[str]) -> None:
    assert _visibility.visible({"CUDA_VISIBLE_DEVICES": listed}) == expected


def nccl(version: int | None) -> Any:
    return SimpleNamespace(available=version is not None, get_version=lambda: version)


def test_a_gpu_tells_what_it_is(cuda: CudaDevice, monkeypatch: pytest.MonkeyPatch) -> None:
    for version, words in ((23007, "NCCL 2.30.7"), (None, "no NCCL")):
        monkeypatch.setitem(sys.modules, "cupy.cuda.nccl", nccl(version))
        assert str(cuda.identity()) == f"Stand-in, driver for CUDA 12.4, {words}"


def test_the_transport_follows_from_places_and_versions() -> None:
    gpu = DeviceInfo("00", "H100", 12040, 23000)
    assert transports(0, [(0, gpu), (0, gpu)]) == {1: "ipc"}
    assert transports(0, [(0, gpu), (1, gpu._replace(model="A100", driver=12080))]) == {1: "nccl"}
    assert transports(0, [(node, gpu._replace(nccl=None)) for node in (0, 1)]) == {1: "staged"}
    with pytest.raises(BackendError, match=r"rank 0 has H100.*2\.30\.0; rank 1 has.*2\.29\.7"):
        transports(0, [(0, gpu), (1, gpu._replace(nccl=22907))])
    with pytest.raises(BackendError, match=r"CUDA 12\.4.*rank 1 has H100, driver for CUDA 13\.0"):
        transports(0, [(0, gpu), (1, gpu._replace(driver=13000))])


def test_each_extra_has_one_version_of_cuda_and_its_compiler() -> None:
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    for major in (12, 13):
        lines = project["optional-dependencies"][f"cuda{major}"]
        suffix = {12: "-cu12", 13: "==13.*"}[major]
        compiler = {f"nvidia-cuda-nvrtc{suffix}", f"nvidia-cuda-runtime{suffix}"}  # with headers
        assert {f"cupy-cuda{major}x>=14.0", f"nvidia-nccl-cu{major}", *compiler} <= set(lines)
        assert not [line for line in lines if f"cu{25 - major}" in line or "torch" in line]
