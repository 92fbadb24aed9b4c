"""The curve and the advice of a script that has several optimizers or models."""

import re

import pytest

import dectool
from tests.integrations.launch import DECTOOL, call, written

pytestmark = pytest.mark.slow

PHASES = """
    import torch
    weights = {name: torch.nn.Parameter(torch.ones(1)) for name in "abc"}
    optimizers = {}
    for number, name in enumerate(ORDER):
        weight = weights[name.lower()]
        if name.isupper() or name not in optimizers:  # a capital replaces the optimizer
            optimizers[name.lower()] = torch.optim.SGD([weight], lr=0.0)
        (2.0**number * weight).sum().backward()
        optimizers[name.lower()].step()
"""


@pytest.mark.parametrize(
    ("order", "losses"),
    [
        ("AAabb", [1, 2, 4, 8, 16]),
        ("ababab", [3, 12, 48]),
        ("aababab", [1, 6, 24, 96]),
        ("aabcbc", [1, 2, 12, 48]),
    ],
)
def test_only_optimizers_that_take_turns_share_a_step(tmp_path, order, losses):
    script = written(tmp_path, PHASES.replace("ORDER", repr(order)))
    assert dectool.run_script(script, 1, curve=True).curves["loss"].tolist() == losses


GAN = """
    import sys, torch, torch.distributed as dist
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    real = torch.randn(4, 2) + dist.get_rank() * (sys.argv[1] == "inputs")
    target = dist.get_rank() * (sys.argv[1] == "targets")
    models = [torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, k)) for k in (2, 1)]
    generator, critic = models
    optimizers = [torch.optim.SGD(model.parameters(), lr=0.01) for model in models]
    for step in range(3):
        generator(torch.randn(4, 2)).square().mean().backward()
        optimizers[0].step()
        critic(torch.randn(4, 2)).square().mean().backward()
        (critic(real) - target).square().mean().backward()
        optimizers[1].step()
"""


@pytest.mark.parametrize(
    ("sharded", "backend"),
    [("inputs", "sim"), ("targets", "sim"), ("none", "sim"), ("inputs", "mpi"), ("none", "mpi")],
)
def test_advice_to_shard_needs_equal_data_for_all_models(tmp_path, sharded, backend):
    options = "-n", 2, "--strategy=allreduce", "--backend", backend
    output = call(*DECTOOL, written(tmp_path, GAN), *options, "--", sharded)
    assert len(re.findall("Warning.*shard the data", output)) == (sharded == "none")
