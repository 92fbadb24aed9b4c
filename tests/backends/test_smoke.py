"""One run on each backend that starts processes; all other such tests are in the slow tier."""

import numpy as np
import pytest

import dectool
from dectool import topology


def average(comm):
    x = comm.neighbor_allreduce(np.array([3.0 * comm.rank]))
    return float(x[0]), float(comm.allreduce(x, "sum")[0])


@pytest.mark.parametrize("backend", ["sim-processes", "mpi", "elastic"])
@pytest.mark.usefixtures("no_torch_in_workers")
def test_ranks_average_on_processes(backend, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    result = dectool.run(average, topology=topology.path(3), backend=backend)
    # Each edge has the Metropolis weight 1/3, and mixing keeps the sum.
    np.testing.assert_allclose(result.values, [(1, 9), (3, 9), (5, 9)], rtol=1e-15)
