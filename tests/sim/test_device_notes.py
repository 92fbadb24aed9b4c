"""A history reports the sizes and notes of its device, and a resume starts with those sizes."""

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems
from dectool._device_arrays._device import ArrayDevice
from dectool._user_code.hashing._fingerprint import fingerprint

PROBLEM = problems.LeastSquares(np.random.default_rng(0).normal(size=(8, 3)), np.ones(8), n=4)


@pytest.mark.parametrize("offload", [True, False])
def test_sizes_outlast_a_checkpoint_and_enter_no_key(monkeypatch, tmp_path, offload):
    monkeypatch.setenv("DECTOOL_DEVICE", "gloo")
    cached = ArrayDevice.cached

    def solve(size, steps, **options):
        def choose(device, *args):
            device.notes["passes"] = f"of {device.sizes.setdefault('chunk', size)}"
            return cached(device, *args)

        monkeypatch.setattr(ArrayDevice, "cached", choose)
        method = algorithms.ATC(0.1)
        return dectool.solve(
            method, PROBLEM, steps=steps, device="cuda", offload=offload, **options
        )

    file = tmp_path / "run.npz"
    first = solve(8, 2, checkpoint=file, checkpoint_every=2)
    for history in first, solve(4, 4, resume=file), solve(4, 2, resume=file):
        assert history.about["sizes"] == {"chunk": 8}
        assert history.about["passes"] == "of 8"
    assert fingerprint(solve(4, 2)) == fingerprint(solve(8, 2))
