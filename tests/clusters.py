"""MPI processes that many tests share."""

from __future__ import annotations

import importlib
import weakref

import pytest

import dectool

TIMEOUT = 60.0
"""Wait that counts as a deadlock where none is expected [s]; a peer may be importing PyTorch."""

_shared: weakref.WeakSet[dectool.Cluster] = weakref.WeakSet()


def shared_cluster(**env: str) -> dectool.Cluster:
    """Return a cluster for many tests, with additional environment variables."""
    pytest.importorskip("mpi4py", reason="needs the extra mpi: pip install '.[mpi]'")
    cluster = dectool.Cluster(n=8, backend="mpi", env={"PYTHONWARNINGS": "ignore", **env})
    _shared.add(cluster)
    return cluster


def stop_shared_clusters() -> None:
    """End the ranks, which poll for work; the next run on a cluster would start new ones."""
    for cluster in _shared:
        if cluster._processes is not None:
            cluster._processes.close()


def import_module(comm: dectool.Communicator, name: str) -> None:
    """Import a module on a rank."""
    importlib.import_module(name)


def choose_timeout(check: dectool.testing.Check) -> float:
    """Return the timeout of a conformance check [s], which is short if it provokes a deadlock."""
    return 5.0 if check.name == "ranks_that_disagree_are_told_so" else TIMEOUT


def run_check(check: dectool.testing.Check, cluster: dectool.Cluster) -> None:
    """Run a conformance check."""
    check(dectool.testing.ClusterRunner(cluster, choose_timeout(check)))
