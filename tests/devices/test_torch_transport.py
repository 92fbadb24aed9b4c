"""The transport on ``torch.distributed``, over Gloo, and its kernels."""

from __future__ import annotations

import functools
import os
import sys
from unittest import mock

import numpy as np
import pytest
import torch

import dectool
from dectool import compression, optim
from dectool._kernels._casts import widen
from dectool.backends.devices import _reference_kernels, _selection, _torch_kernels, _visibility
from dectool.backends.devices._device import Convert, Decode, DeviceInfo, Encode, WeightedSum
from dectool.backends.devices._links import transports
from dectool.errors import BackendError, ContractError, DeadlockError
from dectool.testing import CHECKS, ClusterRunner
from dectool.testing.strategies import CHECKS as STRATEGY_CHECKS, StrategyCase, builtin_cases
from tests.clusters import TIMEOUT, import_module, run_check
from tests.devices import programs
from tests.kernels.test_cuda_bodies import FLOATS, SPECIAL, numbers

slow = pytest.mark.slow
over_gloo = pytest.mark.parametrize("devices", ["gloo"], indirect=True)
natively = pytest.mark.parametrize("devices", ["native gloo"], indirect=True)
TWO_NODES = {"n": 4, "ranks_per_node": 2}


@slow
@over_gloo
@pytest.mark.sample(1)
@pytest.mark.parametrize("check", CHECKS, ids=lambda one: one.name)
@pytest.mark.usefixtures("small_suite", "no_user_modules")
def test_the_backend_conforms(devices, check):
    run_check(check, devices)


@pytest.fixture(scope="module", params=builtin_cases())
def case(request, processes):
    runner, ring = ClusterRunner(processes, TIMEOUT), dectool.topology.ring(4)
    strategy = builtin_cases()[request.param].strategy
    return StrategyCase(strategy, runner, topology=ring, ranks_per_node=2)


@slow
@over_gloo
@pytest.mark.sample
@pytest.mark.parametrize("check", STRATEGY_CHECKS)
@pytest.mark.usefixtures("no_user_modules")
def test_strategies_conform(devices, case, check):
    STRATEGY_CHECKS[check](case)


@slow
@over_gloo
@pytest.mark.parametrize("program", [programs.operations, programs.windows])
@pytest.mark.sample(1)
def test_operations_have_the_bits_and_the_traffic_of_the_simulator(devices, program):
    real = devices.run(program, args=("cpu",), timeout=TIMEOUT, **TWO_NODES)
    expected = dectool.run(program, args=("cpu",), **TWO_NODES)
    assert real.values == expected.values
    assert (real.messages, real.bytes) == (expected.messages, expected.bytes)


@pytest.mark.slow
@natively
def test_the_collectives_of_the_group_agree_with_the_simulator(devices):
    real = devices.run(programs.collectives, args=("cpu",), **TWO_NODES)
    programs.check_collectives(real, dectool.run(programs.collectives, args=("cpu",), **TWO_NODES))
    assert set(real.transports.values()) == {"torch"}


@pytest.mark.slow
@natively
@pytest.mark.parametrize("compressor", [None, "cast:float16", "minmax8"])
def test_training_beside_a_process_group_of_the_script(devices, compressor, tmp_path):
    strategy = optim.AllReduce(compressor=compressor, error_feedback=False, bucket_bytes=100)

    def program(comm):
        model, _, _, step = programs.trainer(comm, "cpu", strategy)
        store = f"file://{tmp_path}/store"
        torch.distributed.init_process_group("gloo", store, world_size=comm.size, rank=comm.rank)
        for _ in range(4):
            step()
            torch.distributed.barrier()
        torch.distributed.destroy_process_group()
        for _ in range(4):
            step()
        return programs.values(model)

    found = devices.run(program, **TWO_NODES).values
    expected = dectool.run(programs.train, args=("cpu", optim.AllReduce()), **TWO_NODES).values
    assert all(np.array_equal(found[0], one) for one in found)
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-3 if compressor else 1e-6)


@slow
@natively
def test_a_mismatch_raises_instead_of_ending_the_process(devices):
    def program(comm):
        comm.allreduce(torch.ones(3))
        comm.iallreduce(torch.ones(4 + 1000 * comm.rank)).wait()

    with pytest.raises(ContractError, match=r"float32\[1004\]"):
        devices.run(program, n=2, timeout=TIMEOUT)


@pytest.mark.timed
@natively
def test_a_transfer_without_an_answer_times_out_and_the_processes_live_on(devices):
    def program(comm):
        comm.allreduce(torch.ones(3))
        if comm.rank:
            comm.elapse(3.0)
        comm.allreduce(torch.ones(3))
        comm.allreduce(torch.ones(3))

    devices.run(import_module, n=2, args=(__name__,))
    before = devices.run(lambda comm: os.getpid(), n=2).values
    with pytest.raises(DeadlockError, match=r"did not complete.*within timeout=1 s"):
        devices.run(program, n=2, timeout=1)
    assert devices.run(lambda comm: os.getpid(), n=2).values == before


@slow
@over_gloo
def test_a_compressor_without_operators_is_announced(devices):
    def program(comm):
        with pytest.warns(RuntimeWarning, match="sign runs on the CPU.*use cast or minmax8$"):
            programs.trainer(comm, "cpu", optim.AllReduce(compressor="sign"))

    devices.run(program, n=1)


def compare(kernel, out, *inputs, dtype=None):
    """Assert that the operators write the bytes of the host's kernel; return those."""
    found, *given = (torch.from_numpy(x.view(np.uint8).copy()) for x in (out, *inputs))
    _torch_kernels.run(kernel, found, *given)
    expected = out.copy()
    _reference_kernels.run(kernel, *(x.view(np.uint8) for x in (expected, *inputs)))
    found = found.numpy().view(out.dtype)
    if dtype:  # PyTorch has other NaNs
        both = np.isnan(widen(found, dtype)) & np.isnan(widen(expected, dtype))
        found[both] = expected[both]
    assert found.tobytes() == expected.tobytes()
    return expected


@pytest.mark.parametrize("dtype", FLOATS)
def test_sums_have_the_bits_of_the_host(dtype):
    x, y, z = (numbers(1001, dtype, seed, SPECIAL[seed:]) for seed in range(3))
    compare(WeightedSum([0.2, 1.0, -1 / 3], dtype), x, x, y, z, dtype=dtype)
    compare(WeightedSum([1.0, 1.0], dtype, -0.0, 3), x, y, z, dtype=dtype)
    compare(WeightedSum([1.0], dtype, -0.0, 3), x, x, dtype=dtype)
    compare(WeightedSum([1.0], dtype), x, x, dtype=dtype)
    if x.itemsize == 2:
        compare(Convert("float32", dtype), x, numbers(1001, "float32", 0, SPECIAL), dtype=dtype)


@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("block", [None, 2, 100])
def test_minmax_codes_have_the_bits_of_the_host(dtype, block):
    C = compression.MinMax8(block)
    pairs = [2.5, 2.5, -1e-42, -3e-42, 3.3e38, -3.3e38, 1.0, 1.0 + 1e-6, 1e-310, 0.0, 1e308, 0.0]
    for first in ([], [*pairs, *SPECIAL]):
        x = numbers(333, dtype, first=first)
        codes = compare(Encode(C, 333, dtype), np.full(C.wire_bytes(333), 7, np.uint8), x)
        compare(Decode(C, 333, dtype), x, codes, dtype=dtype)
        if x.itemsize > 2:
            compare(Decode(C, 333, dtype, 0.3), x, codes, dtype=dtype)


@pytest.mark.parametrize(
    ("installed", "request_", "amd", "expected"),
    [
        ({"torch", "cupy"}, "", 0, "CudaDevice"),
        ({"torch", "cupy"}, "torch", 0, "TorchGpu"),
        ({"torch", "cupy"}, "", 2, "TorchGpu"),
        ({"torch"}, "", 0, "TorchGpu"),
        ({"cupy"}, "", 0, "CudaDevice"),
    ],
)
def test_the_choice_of_a_device(monkeypatch, tmp_path, installed, request_, amd, expected):
    for number in range(1 + amd):  # the first is the CPU
        (tmp_path / str(number)).mkdir()
        (tmp_path / str(number) / "gpu_id").write_text(f"{number}\n")
    (tmp_path / "kfd").touch()
    monkeypatch.setattr(_visibility, "NODES", tmp_path)
    monkeypatch.setattr(_visibility, "AMD_TOPOLOGY", tmp_path)
    monkeypatch.setattr(_selection, "_is_installed", installed.__contains__)
    monkeypatch.setattr(_selection, "_check_cupy", lambda: True)
    monkeypatch.setattr(os, "environ", {"DECTOOL_TRANSPORT": request_})
    assert type(_selection.own_device()).__name__ == expected
    assert _visibility.visible({}, tmp_path) == ["0", "1"][:amd]
    environment = {"HIP_VISIBLE_DEVICES": "4,5"}
    _visibility.claim_gpu(1, environment, tmp_path)
    assert environment == {"HIP_VISIBLE_DEVICES": "5" if amd else "4,5"}
    monkeypatch.setattr(os, "environ", {"DECTOOL_DEVICE": "checking", "HOME": str(tmp_path)})
    _selection.select_gpu(0)
    assert any(name.startswith("NCCL_") for name in os.environ) == (not amd)


@pytest.mark.parametrize(
    ("source", "note"),
    [
        ("__version__ = '14.0.0rc1'", None),
        ("__version__ = '13.6.0'", "CuPy has version 13.6.0, and dectool needs 14 or later, so"),
        ("raise OSError('no libcudart')", "CuPy does not import (OSError: no libcudart), so"),
    ],
)
def test_an_unusable_cupy_is_passed_over_with_one_note(source, note, tmp_path, monkeypatch, caplog):
    (tmp_path / "cupy.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(
        _selection, "_check_cupy", functools.cache(_selection._check_cupy.__wrapped__)
    )
    with mock.patch.dict(sys.modules):
        sys.modules.pop("cupy", None)
        assert [_selection.uses_torch(), _selection.uses_torch()] == [note is not None] * 2
    assert [text[: len(note)] for text in caplog.messages] == ([note] if note else [])


def test_ranks_on_one_gpu_are_staged_and_transports_do_not_mix():
    gpu = DeviceInfo("a", "MI300X", 0, 22707, by_torch=True)
    assert transports(0, [(0, gpu), (0, gpu._replace(bus="b")), (0, gpu)]) == {
        1: "nccl",
        2: "staged",
    }
    with pytest.raises(BackendError, match="CuPy on all or none"):
        transports(0, [(0, gpu), (0, gpu._replace(by_torch=False))])
