"""Records of a ``TorchAlgorithm`` on the mock device, whose arrays are CPU tensors."""

import numpy as np
import pytest

import dectool
from dectool._solve.records._device_meter import DeviceMeter
from tests.problems import shared_gpu


@pytest.fixture(autouse=True)
def mock_device(monkeypatch):
    monkeypatch.setenv("DECTOOL_DEVICE", "gloo")


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", shared_gpu.RECORDS)
def test_records_are_those_of_the_cpu(name, monkeypatch):
    measured = []
    measure = DeviceMeter.measure
    monkeypatch.setattr(DeviceMeter, "measure", lambda *a: measured.append(1) or measure(*a))
    shared_gpu.check_records(name)
    assert measured


def test_a_diverged_run_keeps_its_iterates_on_the_host():
    class Diverges(shared_gpu.Gossip):
        def train_round(self, comm, local):
            super().train_round(comm, local)
            if (comm.rank, local.round_index) == (1, 1):
                next(local.model.parameters()).data.fill_(np.inf)

    options = {"steps": 4, "record_every": 1, "device": "cuda"}
    with pytest.warns(RuntimeWarning, match="x of rank 1 at step 2 is not finite"):
        history = dectool.solve(Diverges(), shared_gpu.create_problem(3), **options)
    assert type(history.x) is np.ndarray
    assert np.isfinite(history.x).all(axis=1).tolist() == [True, False, True]
