"""The PyTorch fallback of a compressed mean is bitwise identical to the reference kernels."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from dectool import compression
from dectool.backends.devices import _reference_kernels, _torch_kernels
from dectool.backends.devices._mean_plan import MeanOperands, MeanPlan
from dectool.communicator.arrays._devices import MeanSpec


def run_with_torch(kernel, *operands):
    _torch_kernels.run(kernel, *map(torch.from_numpy, operands))


@pytest.mark.parametrize("name", ["minmax8", "bf16"])
@pytest.mark.parametrize(
    ("size", "cuts", "feedback"),
    [(100, (0, 33, 66, 100), False), (100, (0, 34, 68, 102), True), (4, (0, 2, 4, 6), True)],
)
def test_operators_equal_the_reference(name, size, cuts, feedback):
    plan = MeanPlan(MeanSpec(compression.get(name), "float32", size, cuts, 2, 3, feedback))
    results = []
    for run in (_reference_kernels.run, run_with_torch):
        memory = np.random.default_rng(0).standard_normal((8, 4096), np.float32)
        x = MeanOperands(*memory.view(np.uint8))
        run(plan.phases[0], *x)
        # All ranks have the same values.
        x.received[: 3 * plan.slot_bytes] = np.tile(
            x.sent[2 * plan.slot_bytes :][: plan.slot_bytes], 3
        )
        run(plan.phases[1], *x)
        run(plan.phases[2], *x)
        results.append([part.tobytes() for part in (x.z, x.out, x.y)])
    assert results[0] == results[1]
