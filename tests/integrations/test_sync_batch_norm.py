"""The warning about frequent collectives tells which of them a SyncBatchNorm makes."""

import pytest

import dectool
from dectool import sim

SCRIPT = """
import torch, torch.distributed as dist
dist.init_process_group("nccl")
layers = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.SyncBatchNorm(4)).cuda()
model = torch.nn.parallel.DistributedDataParallel(layers, broadcast_buffers=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
torch.manual_seed(dist.get_rank())
for step in range(4):
    loss = model(torch.randn(8, 4).cuda()).exp().mean()
    loss.backward()
    optimizer.step()
"""


@pytest.mark.slow
def test_both_passes_are_attributed_to_the_layer(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    network = sim.AlphaBeta(latency=0.1, bandwidth=1e9)
    with pytest.warns(RuntimeWarning, match="meant to avoid") as caught:
        dectool.run_script(script, 2, strategy="localsgd:4", network=network, cuda_is_cpu=True)
    warning = str(caught[0].message)
    assert "line 9, in SyncBatchNorm" in warning
    assert "line 10, in SyncBatchNorm" in warning
    assert warning.endswith("; turn SyncBatchNorm off")
