"""The memory that a plan gives a strategy on shards is what PyTorch's allocator counts."""

from __future__ import annotations

import gc

import pytest
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

import dectool
from dectool import optim
from dectool.errors import UnsupportedOperation
from dectool.optim._engine._fsdp import check_strategy
from dectool.planning._arithmetic import accepted_optimizer
from dectool.planning._defaults import FOUR_BITS
from dectool.testing.strategies import builtin_cases
from tests.cuda.checks import own_gpu

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]

WIDTH = 128
LAYERS = 16


def runs_on_shards(strategy):
    try:
        check_strategy(strategy)
    except UnsupportedOperation:
        return False
    return True


STRATEGIES = {
    **{name: case.strategy for name, case in builtin_cases().items()},
    "AllReduce-8": optim.AllReduce(compressor="minmax8"),
    "ATC-8": optim.ATC("minmax8"),
    "AWC-8": optim.AWC("minmax8"),
    "LocalSGD-8": optim.LocalSGD(2, compressor="minmax8"),
    "DiLoCo-8": optim.DiLoCo(2, compressor="minmax8"),
    "DiLoCo-offload": optim.DiLoCo(2, offload=True),
    "StreamingDiLoCo-4": optim.StreamingDiLoCo(4, fragments=2, compressor=FOUR_BITS),
    "SparseLoCo-delay": optim.SparseLoCo(2, delay=1),
    "SparseLoCo-offload": optim.SparseLoCo(2, offload=True),
    "DeMo-offload": optim.DeMo(offload=True),
}


def create_model(device):
    layers = [torch.nn.Linear(WIDTH, WIDTH, bias=False, device=device) for _ in range(LAYERS)]
    return torch.nn.Sequential(*layers)


def choose_optimizer(strategy):
    accepted = accepted_optimizer([*create_model("meta").parameters()], strategy, torch.optim.AdamW)
    return type(accepted)


def train(comm, mesh, strategy):
    """Return the most memory after a step, without gradients, and the peak of all [byte]."""
    x = torch.ones(1, WIDTH, device="cuda")
    torch.nn.Linear(WIDTH, 2, device="cuda")(x).sum().backward()  # allocates cuBLAS's workspaces
    gc.collect()
    before = torch.cuda.memory_allocated()
    model = create_model("cuda")
    for module in (*model, model):
        fully_shard(module, mesh=mesh)
    inner = choose_optimizer(strategy)(model.parameters())
    optimizer = optim.DistributedOptimizer(inner, comm, strategy, model)
    between = []
    for step in range(6):
        if step == 2:
            torch.cuda.reset_peak_memory_stats()
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        between.append(torch.cuda.memory_allocated() - before)
    peak = torch.cuda.max_memory_allocated() - before
    optimizer.state_dict()  # completes what is in flight
    return max(between), peak


def measure(comm, store, strategy):
    with torch.cuda.device(own_gpu(comm)), pytest.MonkeyPatch.context() as patch:
        patch.setenv("DECTOOL_DETERMINISTIC", "0")
        # Buckets and transfers of offloaded state are small parts of a model that needs sharding.
        patch.setattr("dectool.optim._params._spans.SMALLEST", 1 << 15)
        patch.setattr("dectool.optim._params._chunks._TRANSFER", 1 << 13)
        dist.init_process_group("nccl", store, world_size=comm.size, rank=comm.rank)
        try:
            mesh = dist.init_device_mesh("cuda", (2, 2), mesh_dim_names=("worker", "shard"))
            return train(comm, mesh["shard"], strategy)
        finally:
            dist.destroy_process_group()


def plan(strategy):
    """Return the planned memory between steps, and at the peak [byte]."""
    (planned,) = dectool.plan(
        create_model("meta"),
        inputs=torch.ones(1, WIDTH),
        sites=2,
        gpu="2xh100",
        uplink="1Gbps",
        shard="node",
        autocast=False,
        optimizer=choose_optimizer(strategy),
        candidates=[strategy],
    )
    parts = planned.memory_parts
    return 4 * LAYERS * WIDTH**2 // 2 + parts["optimizer"] + parts["strategy"], planned.memory


@pytest.mark.sample(4)
@pytest.mark.filterwarnings("ignore:.* is exact only with SGD")
@pytest.mark.parametrize("name", [key for key in STRATEGIES if runs_on_shards(STRATEGIES[key])])
def test_planned_memory_is_that_of_the_allocator(gpus, name, tmp_path):
    arguments = f"file://{tmp_path}/store", STRATEGIES[name]
    measured = gpus.run(measure, args=arguments, n=4, ranks_per_node=2, timeout=120).values[0]
    assert plan(STRATEGIES[name]) == pytest.approx(measured, rel=0.05)
