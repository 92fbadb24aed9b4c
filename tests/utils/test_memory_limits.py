"""Limits of memory, read from mocks of psutil, /proc and /sys/fs/cgroup."""

import resource
from collections import namedtuple
from types import SimpleNamespace
from unittest.mock import Mock

import psutil
import pytest

from dectool import problems, topology
from dectool._utils import _memory
from dectool.errors import ArgumentError

MB = 10**6


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Return a function that sets up the files and resource limits of a machine with 1,000 MB."""

    def set_up(files, limits=(), available=1000 * MB):
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"{text}\n")
        monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(available=available))
        soft = dict(limits)
        unlimited = resource.RLIM_INFINITY
        monkeypatch.setattr(resource, "getrlimit", lambda k: (soft.get(k, unlimited), unlimited))

    monkeypatch.setattr(_memory, "_PROC", tmp_path / "proc")
    monkeypatch.setattr(_memory, "_CGROUPS", tmp_path / "cgroup")
    monkeypatch.setattr(_memory, "count_physical_bytes", lambda: 1000 * MB)
    return set_up


MACHINES = {
    "no files": ({}, 1000, 1000),
    "v2 job": (
        {
            "proc/self/cgroup": "0::/job/step",
            "cgroup/job/step/memory.max": "max",
            "cgroup/job/memory.max": 300 * MB,
            "cgroup/job/memory.stat": f"anon {20 * MB}\nfile {200 * MB}\nshmem {5 * MB}",
            "cgroup/other/memory.max": MB,
        },
        300,
        275,
    ),
    "v2 container": ({"proc/self/cgroup": "0::/", "cgroup/memory.max": 200 * MB}, 200, 200),
    "v1 job": (
        {
            "proc/self/cgroup": "5:cpu,cpuacct:/other\n4:blkio,memory:/job:1/step\n0::/",
            "cgroup/memory/memory.limit_in_bytes": 2**63 - 4096,
            "cgroup/memory/job:1/memory.limit_in_bytes": 600 * MB,
            "cgroup/memory/job:1/step/memory.limit_in_bytes": 400 * MB,
            "cgroup/memory/job:1/memory.stat": f"shmem 1\ntotal_rss {250 * MB}\ntotal_shmem {MB}",
        },
        400,
        349,
    ),
    "v1 container": (
        {"proc/self/cgroup": "4:memory:/docker/a", "cgroup/memory/memory.limit_in_bytes": 90 * MB},
        90,
        90,
    ),
}


@pytest.mark.parametrize("name", MACHINES)
def test_the_tightest_cgroup_counts(name, machine):
    files, limit, available = MACHINES[name]
    machine(files)
    assert (_memory.memory_limit(), _memory.available_bytes()) == (limit * MB, available * MB)


def test_other_processes_count_if_the_system_reports_them(machine, monkeypatch):
    machine({}, available=512 * MB)
    assert (_memory.memory_limit(), _memory.available_bytes()) == (1000 * MB, 512 * MB)
    monkeypatch.setattr(psutil, "virtual_memory", Mock(side_effect=FileNotFoundError))
    assert _memory.available_bytes() == 1000 * MB


@pytest.mark.parametrize(("kind", "left"), [(resource.RLIMIT_AS, 44), (resource.RLIMIT_DATA, 172)])
def test_size_checks_respect_what_a_resource_limit_leaves(kind, left, machine, monkeypatch):
    used = namedtuple("Memory", "vms data")(256 * MB, 128 * MB)
    monkeypatch.setattr(psutil.Process, "memory_info", lambda self: used)
    machine({}, {kind: 300 * MB})
    assert (_memory.memory_limit(), _memory.available_bytes()) == (left * MB, 1000 * MB)
    with pytest.raises(ArgumentError, match=r"would take 0\.2 GB of memory"):
        topology.ring(1_100_000)
    with pytest.raises(ArgumentError, match=r"would take 0\.2 GB of memory"):
        problems.Quadratic.random(5, MB)
