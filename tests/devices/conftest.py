"""A cluster whose ranks take all arrays for those of the checking device.

Its collectives are deterministic, so that tests can compare bits, unless the way is "native".
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Iterator
from typing import Any

import pytest

import dectool
from tests.clusters import shared_cluster

# Importing the fake GPU would make autograd start threads, after which forked ranks cannot train.
# Importing a script would run it.
collect_ignore = ["fake_gpu.py", "scripts"]

WAYS = {
    "nccl": ("checking", "auto"),
    "native": ("checking", "auto", "0"),
    "ipc": ("checking:1", "auto"),
    "mixed": ("checking:2", "auto"),
    "staged": ("checking", "staged"),
    "gloo": ("gloo", "auto"),
    "native gloo": ("gloo", "auto", "0"),
}


@pytest.fixture(scope="session")
def processes() -> Iterator[dectool.Cluster]:
    with shared_cluster(
        DECTOOL_DEVICE="checking", DECTOOL_DETERMINISTIC="1", GLOO_SOCKET_IFNAME="lo"
    ) as cluster:
        cluster.run(load, n=4)
        yield cluster


@pytest.fixture
def devices(
    processes: dectool.Cluster, request: pytest.FixtureRequest
) -> Iterator[dectool.Cluster]:
    """The cluster; a parameter names the transports between its devices."""
    # Again, since an earlier test may have restarted the ranks, and PyTorch accepts the
    # fake GPU only before a process's first backward pass.
    processes.run(load, n=4)
    way = getattr(request, "param", "nccl")
    if way != "nccl":
        processes.run(choose, args=WAYS[way])
    yield processes
    if way != "nccl":
        processes.run(choose, args=WAYS["nccl"])


def choose(comm: Any, device: str, transport: str, deterministic: str = "1") -> None:
    os.environ.update(
        DECTOOL_DEVICE=device, DECTOOL_TRANSPORT=transport, DECTOOL_DETERMINISTIC=deterministic
    )


def load(comm: Any) -> None:
    importlib.import_module("dectool.testing")
    importlib.import_module("tests.devices.fake_gpu")
