"""``benchmarks.gpu.training`` compares like with like."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist

from benchmarks.gpu import training as gpu_training
from tests.cuda.checks import own_gpu

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]


def compare_small_models(comm, store):
    """Return the rows and the weights of each way, by a clock that only steps advance."""
    now = [0.0]
    models = []

    def create_recipe():
        models.append(model := torch.nn.Linear(40, 30))
        seconds = 1e-3 * len(models) * (1 + comm.rank)
        model.register_forward_hook(lambda *_: now.append(now[-1] + seconds))
        sgd = torch.optim.SGD(model.parameters(), 0.1)
        return gpu_training.Recipe(model, sgd, torch.randn(8, 40), torch.arange(8), mixed=False)

    clock = SimpleNamespace(perf_counter=lambda: now[-1])
    with (
        torch.cuda.device(own_gpu(comm)),
        mock.patch.multiple(gpu_training, RECIPES={"small": create_recipe}, time=clock),
    ):
        dist.init_process_group("nccl", store, world_size=comm.size, rank=comm.rank)
        rows = gpu_training.compare_ways(comm, "small", rounds=1)
        dist.destroy_process_group()
    return rows, [model.weight.detach().cpu().numpy() for model in models]


def test_ratios_and_baselines(gpus, tmp_path):
    args = [f"file://{tmp_path}/store"]
    rows, (ddp, hook, allreduce, *_) = gpus.run(compare_small_models, n=2, args=args).values[0]
    # On the slower rank, a step of the k-th way takes 2k ms. The first two are the baselines.
    times = [(row.ours, row.rival) for row in rows[::2]]
    np.testing.assert_allclose(times, [(6, 2), (8, 2), (10, 2), (12, 2), (14, 2), (16, 4)])
    assert all(row.ours > ddp.nbytes / 2**20 for row in rows[1::2])
    np.testing.assert_allclose(allreduce, ddp, atol=1e-6)
    assert not np.allclose(hook, ddp, atol=1e-3)  # it has compressed
