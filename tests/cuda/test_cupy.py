"""Real CuPy on the stub: results over NCCL and IPC are bitwise identical to the simulator's."""

from __future__ import annotations

import ctypes
import functools
import gc
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch

import dectool
from dectool import compression, optim, topology
from dectool.backends.devices import _cuda, _nccl
from dectool.backends.devices._cuda import CudaDevice
from dectool.backends.devices._device import HANDLE
from dectool.backends.mpi.operations._on_devices import ProcessRanks
from dectool.errors import ArgumentError, BackendError
from tests.cuda.checks import (
    check_that_an_error_is_not_pending_work,
    checked,
    count_races,
    get_device,
    own_gpu,
)
from tests.devices import hazards, programs

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]

WAYS = {"nccl": {"nccl"}, "ipc": {"ipc"}, "mixed": {"nccl", "ipc", "staged"}}
"""The transports of two ranks, of the pairs that share a GPU, and of all four ranks."""

STRATEGIES = [
    optim.AllReduce(bucket_bytes=100),
    optim.AWC(),
    optim.ATC("minmax8"),
    optim.DiLoCo(3, compressor="topk:0.1"),
]


def run(gpus, program, *args, **how):
    return gpus.run(checked, args=(program, *args), timeout=120, **how)


def in_pairs(program, comm, *args):
    return program(comm.split(comm.rank % 2), *args)


def check_bits(gpus, way, program, *args):
    """Compare a program with the simulator; return the transports that it has used."""
    how = {"n": 2 if way == "nccl" else 4, "ranks_per_node": 2 if way == "mixed" else 1}
    if way == "ipc":
        program = functools.partial(in_pairs, program)
    real = run(gpus, program, *args, **how)
    expected = dectool.run(program, args=("cpu", *args), **how)
    assert real.values == expected.values
    assert (real.messages, real.bytes) == (expected.messages, expected.bytes)
    return set(real.transports.values())


def train(comm, where, strategy):
    return programs.train(comm, where, strategy).tobytes()


def use_tensors(comm, where):
    """Start each kind of operation once, use a window, and train."""
    draw, found = programs.drawing(comm, where), {}
    for name in ("neighbor_allreduce", "neighbor_allgather", "allreduce", "broadcast"):
        found[name] = getattr(comm, "i" + name)({"a": draw(3, 2).T, "b": draw(5, dtype="float16")})
    for name in ("allgather", "alltoall", "reduce_scatter"):
        found[name] = getattr(comm, "i" + name)(draw(comm.size, 5))
    for name in programs.COMPRESSORS:
        found[name] = comm.ineighbor_allreduce(draw(50), compressor=compression.get(name))
    found = {name: request.wait() for name, request in found.items()}
    with comm.window(draw(5), "w") as window:
        window.accumulate(draw(5))
        window.fence()
        found["window"] = window.update()
    return programs.bits(found, where), train(comm, where, optim.AWC())


def use_cupy_arrays(comm, where):
    """Use only contiguous arrays, since CuPy's own kernels do not run on the stub."""
    if where != "cpu":
        import cupy

        cupy.cuda.Device(torch.device(where).index).use()
        where = "cupy"
    draw = programs.drawing(comm, where)
    found = {
        "container": comm.neighbor_allreduce({"a": draw(2, 3), "b": draw(5, dtype="float64")}),
        "compressed": comm.allreduce(draw(50), compressor=compression.MinMax8()),
        "started": comm.iallgather(draw(5)).wait(),
    }
    with comm.window(draw(5), "w") as window:
        window.put(draw(5))
        window.fence()
        found["window"] = window.update()
    return programs.bits(found, where)


@pytest.mark.parametrize("program", [use_tensors, use_cupy_arrays])
def test_all_transports_together(cupy_gpus, program):
    assert check_bits(cupy_gpus, "mixed", program) == WAYS["mixed"]


@pytest.mark.parametrize("way", WAYS)
def test_operations(cupy_gpus, way):
    assert check_bits(cupy_gpus, way, programs.operations) == WAYS[way]


@pytest.mark.sample(1)
@pytest.mark.parametrize("way", WAYS)
def test_windows(cupy_gpus, way):
    check_bits(cupy_gpus, way, programs.windows)


@pytest.mark.sample
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("strategy", STRATEGIES, ids=lambda one: one.name)
def test_strategies(cupy_gpus, strategy, way):
    assert check_bits(cupy_gpus, way, train, strategy) == WAYS[way]


def test_the_collectives_of_nccl(cupy_gpus):
    def program(comm, where):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("DECTOOL_DETERMINISTIC", "0")
            return programs.collectives(comm, where)

    expected = dectool.run(programs.collectives, n=2, args=["cpu"])
    programs.check_collectives(run(cupy_gpus, program, n=2), expected)


def test_a_missing_wait_is_found(cupy_gpus):
    def program(comm):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(CudaDevice, "wait", lambda self, stream, event: None)
            return count_races(comm, lambda comm: train(comm, own_gpu(comm), optim.AWC()))

    assert min(cupy_gpus.run(program, n=2).values) > 0


def beside_another_gpu(program, comm, where):
    """Run a program on one GPU while the script has made the other one current."""
    if where == "cpu":
        return program(comm, where)
    import cupy

    own = torch.device(where).index
    torch.cuda.set_device(1 - own)
    try:
        found = program(comm, where)
        assert torch.cuda.current_device() == cupy.cuda.runtime.getDevice() == 1 - own
        return found
    finally:
        torch.cuda.set_device(own)
        ctypes.CDLL("libcuda.so.1").stub_forget_context(1 - own)


def test_the_current_gpu_of_the_script_stays(cupy_gpus):
    check_bits(cupy_gpus, "mixed", functools.partial(beside_another_gpu, use_tensors))


def test_a_new_thread_neither_leaves_gpu_0_nor_opens_it(cupy_gpus):
    def work(device):
        import cupy

        stream, x = device.stream(), device.empty((4,), "float32", "array")
        with device.as_program("array", stream):
            device.clear(device.memory(x), device.program("array"))
        device.synchronize(event := device.record(stream))
        assert not device.is_waiting(event)
        return x.device.id, cupy.cuda.runtime.getDevice()

    def program(comm, where):
        with ThreadPoolExecutor() as thread:
            return thread.submit(work, get_device(comm, where)).result()

    assert run(cupy_gpus, program, n=2).values == [(0, 0), (1, 0)]


def test_pytorch_accepts_every_stream_of_cupy(cupy_gpus):
    def program(comm, where):
        device = get_device(comm, where)
        for stream in [device.stream() for _ in range(2)]:
            with device.as_program("torch", stream):
                assert torch.ones(2, device=where).sum().item() == 2

    run(cupy_gpus, program, n=1)


def test_a_cuda_error_is_not_taken_for_pending_work(cupy_gpus):
    run(cupy_gpus, check_that_an_error_is_not_pending_work, n=1)


def test_errors_of_the_device_are_explained(cupy_gpus):
    def program(comm, where):
        device = get_device(comm, where)
        for library in ("array", "torch"):
            with pytest.raises(BackendError, match=rf"out of memory.*uint8\[{2**50}\]"):
                device.empty((2**50,), "uint8", library)
        with pytest.raises(BackendError, match=f"{2**50} bytes for shared memory"):
            device.share(2**50)
        other = SimpleNamespace(data_ptr=None, device=torch.device("cuda:1"))
        with pytest.raises(ArgumentError, match="on GPU 1, but this rank uses GPU 0"):
            device.contiguous(other)
        with pytest.raises(BackendError, match=r"IPC is unavailable.*DECTOOL_TRANSPORT=staged"):
            comm._operations.engine.devices.sharing.buffers(bytes(HANDLE), [])
        return str(device.identity())

    (identity,) = run(cupy_gpus, program, n=1).values
    assert identity.startswith("Stub H100, driver for CUDA 13.")
    assert ", NCCL 2." in identity


def test_errors_of_nccl_are_explained(cupy_gpus):
    def program(comm, where):
        device, ranks = get_device(comm, where), ProcessRanks(comm._operations)
        with pytest.raises(BackendError, match=f"NCCL cannot connect the GPUs.*{_nccl.ADVICE}"):
            device.connect(ranks, range(4))  # two ranks on each GPU
        connection = device.connect(ranks, [0, 1] if comm.rank < 2 else [2, 3])
        found = []
        for is_lost in (True, False):
            ctypes.CDLL("libcuda.so.1").stub_lose_peer(is_lost)
            found.append(connection.failure())
        connection.close()
        return found

    for lost, fine in run(cupy_gpus, program, n=4).values:
        assert ("remote process exited" in lost, fine) == (True, None)


@pytest.mark.parametrize("way", ["nccl", "ipc"])
def test_a_request_can_be_waited_for_on_another_stream(cupy_gpus, way):
    def program(comm, where):
        pair = comm.split(comm.rank % 2 if way == "ipc" else comm.rank // 2)
        pair.topology = topology.complete(2)
        return hazards.wait_on_another_stream(pair, where, lambda: None, 100)

    result = run(cupy_gpus, program)
    assert result.values == [{1.5}] * 4
    assert set(result.transports.values()) == WAYS[way]


def test_streams_outlive_their_run_and_are_reused(cupy_gpus):
    def program(comm, where):
        gc.collect()
        device = get_device(comm, where)
        with device.as_program("torch", stream := device.stream()):
            torch.ones(2, device=where)  # its segment keeps the stream's handle
        handle = stream.ptr
        del stream
        is_kept = handle in {idle.ptr for idle in _cuda._idle_streams[device._gpu]}
        first, second = device.stream(), device.stream()
        return is_kept, first.ptr == handle, second.ptr == handle

    assert run(cupy_gpus, program, n=1).values == [(True, True, False)]
