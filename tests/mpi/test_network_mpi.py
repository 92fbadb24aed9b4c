"""Models in training mode and random datasets, with a process per rank."""

import numpy as np
import pytest

from dectool import problems
from dectool.communicator import _ambient
from dectool.errors import DectoolError
from tests.problems import models

pytestmark = pytest.mark.slow


class Private(models.Jittered):
    """During a run, a sample can be read only by the rank that owns it."""

    def __getitem__(self, index):
        comm = _ambient.program.get(None)
        assert comm is None or index in models.PARTS[comm.rank]
        return super().__getitem__(index)


def test_ranks_read_their_own_samples_and_have_the_bits_of_the_simulation(cluster):
    def solve(dataset, backend):
        model = models.create_model("batch norm", "dropout")
        problem = models.create_problem(model, dataset, test=(-models.INPUTS, models.LABELS))
        return models.solve(problem, backend=backend, metrics={"local": problem.local_accuracy})

    real = solve(Private("own numpy"), cluster)
    simulated = solve(models.Jittered("own numpy"), "stacked")
    assert real.x.tobytes() == simulated.x.tobytes()
    for name in ("objective", "accuracy", "local"):
        np.testing.assert_array_equal(real[name], simulated[name])


def load_private(rank):
    assert _ambient.program.get().rank == rank
    return models.load_shard(rank)


def create_private(load=load_private):
    model = models.create_model("batch norm", "dropout")
    return problems.Network(model, load, n=models.N, test=(-models.INPUTS, models.LABELS))


def test_a_process_loads_only_its_own_dataset_also_for_running_statistics(cluster):
    real, simulated = (
        models.solve(problem, backend=backend, metrics={"each": problem.accuracy})
        for problem, backend in [
            (create_private(), cluster),
            (create_private(models.load_shard), "stacked"),
        ]
    )
    assert real.x.tobytes() == simulated.x.tobytes()
    for name in ("objective", "accuracy", "each"):
        np.testing.assert_allclose(real[name], simulated[name], rtol=1e-12)


def test_the_statistics_of_another_process_are_refused(cluster):
    problem = create_private()
    with pytest.raises(DectoolError, match="statistics need the shard of rank 1"):
        models.solve(problem, backend=cluster, metrics={"local": problem.local_accuracy})
