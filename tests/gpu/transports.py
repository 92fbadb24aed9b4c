"""Ranks on each transport, however many GPUs the machine has.

NCCL refuses two ranks on one GPU only if they are on the same host, and ``NCCL_HOSTID`` names the
host. With too few GPUs, each rank therefore poses as a host with a GPU of its own, and NCCL
connects them over loopback sockets. That shows results, and nothing about speed.
"""

from __future__ import annotations

import os

import pytest
import torch

from dectool.backends.devices import _links

NCCL = ("nccl", "torch")
"""The transports that call NCCL."""

_GROUPS = {"nccl": "nccl", "torch": "torch", "ipc": "one-gpu", "staged": "one-gpu"}

_identify = _links.identify

_LOOPBACK = {
    "NCCL_NET": "Socket",
    "NCCL_IB_DISABLE": "1",
    "NCCL_NVLS_ENABLE": "0",
    "NCCL_MNNVL_ENABLE": "0",
    "NCCL_RAS_ENABLE": "0",
    "NCCL_MAX_CTAS": "2",
}


def over(*transports, group=""):
    """Parametrize the fixture ``ranks``; the cases of a group share their processes."""
    cases = [
        pytest.param(name, marks=pytest.mark.xdist_group(group or _GROUPS[name]))
        for name in transports
    ]
    return pytest.mark.parametrize("ranks", cases, indirect=True)


def pose_as_own_gpu(device):
    return _identify(device)._replace(bus=f"process {os.getpid()}")


def select(comm, transport, shares_gpus):
    """Make the later runs of this process use a transport."""
    os.environ["DECTOOL_TRANSPORT"] = transport if transport in ("torch", "staged") else "auto"
    os.environ["NCCL_SOCKET_IFNAME"] = "lo"
    if shares_gpus:
        os.environ.update(_LOOPBACK, NCCL_HOSTID=f"rank-{comm.rank}")
    _links.identify = pose_as_own_gpu if shares_gpus and transport in NCCL else _identify
    torch.zeros(1, device="cuda")  # so that no timeout covers the start of CUDA


class ConnectedRanks:
    """Runs programs on a cluster, and checks that all their pairs of ranks use one transport."""

    def __init__(self, cluster, transport, properties):
        if transport == "ipc" and torch.cuda.device_count() > 1:
            pytest.skip("not all ranks share a GPU; list only one in CUDA_VISIBLE_DEVICES")
        self.transport = transport
        self._cluster = cluster
        properties.append(("transport", transport))
        cluster.run(select, args=(transport, torch.cuda.device_count() < cluster.n))

    def run(self, program, *args, timeout=90, **how):
        """Return the result of ``program(comm, *args)``."""
        result = self._cluster.run(program, args=args, timeout=timeout, **how)
        expected = {self.transport} if len(result.values) > 1 else set()
        assert set(result.transports.values()) == expected
        return result
