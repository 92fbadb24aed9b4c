"""A script on real processes pays for ``dectool.optim`` and the compiler only if it needs them."""

import pytest

from tests.integrations.launch import DECTOOL, call, written

pytestmark = [pytest.mark.slow, pytest.mark.processes]

LIST_AT_EXIT = """
import sys

from dectool.integrations.script import _rank

def observe(rank, observe=_rank._observe):
    observed = observe(rank)
    print("imported:", [name for name in ("dectool.optim", "torch._dynamo") if name in sys.modules])
    return observed

_rank._observe = observe
"""

WITHOUT_TRAINING = """
import io
import torch
import torch.distributed as dist
import dectool.compat.bluefog.torch as bf

bf.init()
bf.neighbor_allreduce(torch.ones(1))
dist.init_process_group("gloo")
model = torch.nn.Linear(2, 1)
model(torch.ones(2)).backward()
dist.all_reduce(model.weight.grad)
torch.save(model.state_dict(), io.BytesIO())
"""

LATE_IMPORT = """
import io
import torch

model = torch.nn.Linear(2, 1)
model(torch.ones(2)).backward()

import dectool
from dectool import optim

comm = dectool.init()
wrapped = optim.DistributedDataParallel(model, optim.LocalSGD(every=100))
optimizer = torch.optim.SGD(wrapped.parameters(), lr=0.1)

@torch.compile(backend="eager")
def step():
    optimizer.zero_grad()
    wrapped(torch.full([2], comm.rank + 1.0)).backward()
    optimizer.step()

for _ in range(3):
    step()
if comm.rank == 0:
    torch.save(model.state_dict(), io.BytesIO())
"""


def run(folder, text):
    return call(*DECTOOL, written(folder, text), "-n", 2, "--backend", "mpi")


def test_a_script_without_an_optimizer_imports_neither(tmp_path):
    assert run(tmp_path, LIST_AT_EXIT + WITHOUT_TRAINING).count("imported: []") == 2


def test_the_checks_follow_a_strategy_that_is_imported_late(tmp_path):
    output = " ".join(run(tmp_path, LATE_IMPORT).split())
    assert "3 steps" in output
    assert "rank 0 saved its own model after step 3" in output
    assert "the last one had 3 of its 100 steps" in output
