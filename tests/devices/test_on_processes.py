"""Programs whose arrays live on the checking device, with the bits of the simulator."""

from __future__ import annotations

import os
import signal
from typing import Any

import numpy as np
import pytest
import torch

import dectool
from dectool import compression, optim, topology
from dectool.cli._gpus import describe_gpus
from dectool.errors import BackendError, ContractError, MissingDependencyError
from dectool.testing import CHECKS, Check, _requests
from tests.clusters import run_check
from tests.devices import programs
from tests.mpi.window_ways import by_way
from tests.optim.networks import RING, N, flat, samples, wrapped

pytestmark = pytest.mark.slow


@pytest.mark.sample(2)
@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.name)
@pytest.mark.usefixtures("small_suite", "no_user_modules")
def test_the_backend_conforms(check: Check, devices: dectool.Cluster) -> None:
    run_check(check, devices)


@pytest.mark.sample(1)
@pytest.mark.parametrize("devices", ["nccl", "native", "gloo"], indirect=True)
@pytest.mark.usefixtures("no_user_modules")
def test_polling_asks_the_device(devices: dectool.Cluster) -> None:
    run_check(_requests.a_request_is_not_complete_before_its_peer_has_started, devices)


def train(comm: Any, strategy: Any) -> tuple[Any, bool]:
    model, optimizer = wrapped(comm, strategy)
    x, y = samples()
    for step in range(6):
        mine = slice((comm.rank + step) % N, None, N)
        torch.nn.functional.cross_entropy(model(x[mine]), y[mine]).backward()
        optimizer.step()
        optimizer.zero_grad()
    return flat(model).numpy(), "device" in str(optimizer._replica.x[0].layout.leaves[0].origin)


@pytest.mark.parametrize(
    "strategy", [optim.AllReduce(), optim.ATC(), optim.AWC("minmax8"), optim.DiLoCo(3)], ids=repr
)
def test_training(devices: dectool.Cluster, strategy: Any) -> None:
    real = devices.run(train, topology=RING, args=(strategy,))
    expected = dectool.run(train, topology=RING, args=(strategy,))
    for (ours, on_device), (theirs, _) in zip(real.values, expected.values, strict=True):
        assert on_device
        assert ours.tobytes() == theirs.tobytes()
    assert (real.messages, real.bytes) == (expected.messages, expected.bytes)


EACH_WAY = pytest.mark.parametrize("devices", ["nccl", "ipc", "mixed", "staged"], indirect=True)


@pytest.mark.sample
@EACH_WAY
@pytest.mark.parametrize("program", [programs.operations, programs.windows])
def test_each_transport_has_the_bits_and_the_traffic_of_the_simulator(devices, program) -> None:
    for n in (1, 4):
        how = {"n": n, "ranks_per_node": min(n, 2)}
        real = devices.run(program, args=("gpu",), timeout=30, **how)
        expected = dectool.run(program, args=("cpu",), **how)
        assert real.values == expected.values
        assert (real.messages, real.bytes) == (expected.messages, expected.bytes)


def test_windows_between_hosts_and_with_a_neighbor_on_the_host(devices) -> None:
    expected = dectool.run(programs.windows, n=3, args=("cpu",)).values
    assert devices.run(by_way(programs.windows, "messages"), n=3, args=("gpu",)).values == expected

    def uneven(comm: Any) -> Any:
        programs.drawing(comm, "gpu")
        return programs.windows(comm, "gpu" if comm.rank else "cpu")

    assert devices.run(uneven, n=3).values == expected


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("devices", "ways"),
    [
        ("nccl", ["nccl"] * 3),
        ("ipc", ["ipc"] * 3),
        ("mixed", ["nccl", "ipc", "staged"]),
        ("staged", ["staged"] * 3),
    ],
    indirect=["devices"],
)
def test_only_staged_codes_reach_the_host(devices, ways) -> None:
    def program(comm: Any) -> int:
        comm.neighbor_allreduce(np.ones(8000, np.float32), compressor=compression.ScaledSign())
        return comm._operations.engine.devices.arrays.fetched

    result = devices.run(program, topology=topology.complete(4))
    assert [result.transports[0, rank] for rank in (1, 2, 3)] == ways
    assert all(result.transports[j, i] == way for (i, j), way in result.transports.items())
    assert result.values == [1004 * ("staged" in ways)] * 4


def test_by_nccl_the_host_waits_for_no_data(devices) -> None:
    def program(comm: Any) -> tuple[int, int]:
        for i in ("", "i"):
            programs.between_devices(comm, programs.drawing(comm, "gpu"), 100, i)
        arrays = comm._operations.engine.devices.arrays
        return arrays.fetched, arrays.device.waits

    assert devices.run(program, n=3).values == [(0, 0)] * 3


@pytest.mark.sample(1)
@EACH_WAY
def test_started_operations_return_before_others_have_started(devices) -> None:
    def program(comm: Any) -> list[float]:
        x = np.full(3, float(comm.rank))
        comm.neighbor_allreduce(x)  # connects
        if comm.rank:
            comm.recv(comm.rank - 1)
        requests = [comm.ineighbor_allreduce(x), comm.iallreduce(x)]
        if comm.rank < 3:
            comm.send(0, comm.rank + 1)
        return [request.wait()[0] for request in requests]

    assert devices.run(program, topology=topology.complete(4), timeout=30).values == [[1.5] * 2] * 4


@pytest.mark.parametrize("devices", ["ipc"], indirect=True)
def test_ranks_that_share_a_device(devices) -> None:
    """Averages of arrays that grow, in a ring and then in another graph; some ranks start them."""

    def program(comm: Any) -> list[bytes]:
        found = []
        for size in (3, 1000, 70_000, 10):
            x = np.random.default_rng([size, comm.rank]).normal(size=size)
            for graph in (topology.ring(4), topology.exponential(4)):
                started = comm.ineighbor_allreduce(x, graph) if comm.rank % 2 else None
                x = started.wait() if started else comm.neighbor_allreduce(x, graph)
            found.append(x.tobytes())
        return found

    assert devices.run(program, n=4).values == dectool.run(program, n=4).values


@pytest.mark.parametrize("devices", ["ipc"], indirect=True)
def test_memory_is_used_again(devices) -> None:
    def program(comm: Any) -> tuple[int, int]:
        for _ in range(30):
            with comm.window(comm.neighbor_allreduce(np.ones(100)), "x") as window:
                window.put()
        session = comm._operations.engine.devices
        return len(session.sharing._own), session.arrays.fetched

    for shared, fetched in devices.run(program, n=2).values:
        assert shared <= 3  # two messages and a window
        assert fetched == 0


@pytest.mark.parametrize("connected", [False, True])
@pytest.mark.parametrize("operation", ["iallreduce", "ineighbor_allreduce"])
@pytest.mark.parametrize(
    ("fault", "words"),
    [("size", r"float32\[5\]"), ("dtype", r"float64\[2\]"), ("order", "in the same order")],
)
def test_what_nccl_would_take_silently_is_an_error(devices, connected, operation, fault, words):
    def program(comm: Any) -> None:
        x, names = np.ones(4, np.float32), [operation, "ineighbor_allgather"]
        if connected:
            comm.neighbor_allreduce(x)
        if comm.rank:
            x = {"size": np.ones(5, np.float32), "dtype": np.ones(2)}.get(fault, x)
            names = names[:: -1 if fault == "order" else 1]
        for request in [getattr(comm, name)(x) for name in names]:
            request.wait()

    with pytest.raises(ContractError, match=words):
        devices.run(program, n=2, timeout=30)


def test_a_dead_rank_is_named() -> None:
    def program(comm: Any) -> None:
        comm.allreduce(np.ones(3))
        request = comm.iallreduce(np.ones(3))
        if comm.rank:
            os.kill(os.getpid(), signal.SIGKILL)
        request.wait()

    with pytest.raises(BackendError, match=r"rank 1 of 2.*SIGKILL"):
        dectool.run(program, n=2, backend="mpi", env={"DECTOOL_DEVICE": "checking"})


def test_the_doctor_tells_the_transports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert describe_gpus() == "no NVIDIA GPU found"
    monkeypatch.setenv("DECTOOL_DEVICE", "checking:1")
    head, first, second = describe_gpus().splitlines()
    assert (head, first[-8:], second[-8:]) == ("2 ranks average correctly", "to 1 ipc", "to 0 ipc")
    monkeypatch.setenv("DECTOOL_TRANSPORT", "fast")
    assert "DECTOOL_TRANSPORT='fast' must be 'auto', 'torch' or 'staged'" in describe_gpus()


def test_an_array_of_a_gpu_needs_cupy() -> None:
    pytest.importorskip("mpi4py", reason="needs the extra mpi: pip install '.[mpi]'")

    class OfGPU:
        shape, dtype = (3,), np.dtype("float32")
        __cuda_array_interface__: dict[str, Any] = {}  # noqa: RUF012

    with pytest.raises(MissingDependencyError, match=r"pip install '.\[cuda13\]'"):
        dectool.run(lambda comm: comm.allreduce(OfGPU()), n=2, backend="mpi")
