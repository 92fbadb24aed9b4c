"""Models in training mode and random datasets, with a process per rank."""

import numpy as np
import pytest

from dectool.communicator import _ambient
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
