"""Ranks that run PyTorch's own CUDA stack on the stub; ``make test-cuda`` runs these tests."""

from __future__ import annotations

import os
import platform
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import dectool
from tests.clusters import import_module
from tests.cuda import stub
from tests.cuda.stub.launches import LaunchLogs

# These can be imported only with the stub preloaded.
collect_ignore = ["stub", "scripts"]

CUPY = Path(sys.prefix, "cupy-wheel")
"""CuPy is kept off the path, so that the other tests use the ``torch.distributed`` transport."""

RANKS = {
    "DECTOOL_GPUS": "all",
    "DECTOOL_DETERMINISTIC": "1",
    "PYTHONWARNINGS": "ignore",
    "GLOO_SOCKET_IFNAME": "lo",
}


@pytest.fixture(scope="session")
def stub_env(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The environment in which a process has four GPUs."""
    return stub.build(tmp_path_factory.mktemp("stub"))


@pytest.fixture(autouse=True)
def launch_logs(stub_env: dict[str, str]) -> Iterator[LaunchLogs]:
    """Fails every test whose processes launch their NCCL calls in different orders."""
    logs = LaunchLogs(Path(stub_env["CUDA_STUB_MESSAGES"]))
    with logs.watching():
        yield logs
    logs.check()


@pytest.fixture(scope="session")
def gpus(stub_env: dict[str, str]) -> Iterator[dectool.Cluster]:
    """Four MPI ranks that see all GPUs, and never select one: GPU 0 stays the current one."""
    with dectool.Cluster(4, env=stub_env | RANKS) as cluster:
        cluster.run(import_module, args=["tests.cuda.stub.kernels"])
        yield cluster


@pytest.fixture
def no_races(gpus: dectool.Cluster) -> Iterator[None]:
    """Fails a test in which a rank of ``gpus`` races."""
    from tests.cuda.checks import count_earlier_races  # imports PyTorch

    before = gpus.run(count_earlier_races).values
    yield
    assert gpus.run(count_earlier_races).values == before


@pytest.fixture(scope="module")
def cupy_gpus(stub_env: dict[str, str]) -> Iterator[dectool.Cluster]:
    """Like ``gpus``, with CuPy and two GPUs: ranks 0 and 2 share one, and 1 and 3 the other."""
    if (sys.platform, platform.machine()) != ("linux", "x86_64"):
        pytest.skip("the stub redirects CuPy's CUDA runtime only on x86-64 Linux")
    assert CUPY.exists(), f"make test-cuda installs CuPy into {CUPY}"
    env = {
        "CUDA_VISIBLE_DEVICES": "0,1",
        "PYTHONPATH": os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(CUPY)])),
    }
    with dectool.Cluster(4, env=stub_env | RANKS | env) as cluster:
        for name in ("kernels", "cupy_runtime"):
            cluster.run(import_module, args=[f"tests.cuda.stub.{name}"])
        yield cluster
