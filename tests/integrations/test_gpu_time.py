"""Scripts that are timed by their operators."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

pytest.importorskip("torch", reason="needs the extra torch")

pytestmark = pytest.mark.slow

SCRIPT = """
import sys, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
device = "cuda" if torch.cuda.is_available() else "cpu"
layer = torch.nn.Linear(500, 500, bias=False).to(device)
model = torch.nn.parallel.DistributedDataParallel(layer)
optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
data = torch.utils.data.TensorDataset(torch.ones(400, 500))
for (x,) in torch.utils.data.DataLoader(data, batch_size=100):
    optimizer.zero_grad()
    model(x.to(device) + dist.get_rank()).sum().backward()
    optimizer.step()
with torch.inference_mode():
    start = time.perf_counter()
    layer(x.to(device))
    print("evaluated", device, round(time.perf_counter() - start, 2), file=sys.stderr)
"""
CLUSTER = """
nodes = 2
nic = "1000GB/s"
[gpu]
flops = { float32 = "1GFLOPS" }
bandwidth = "1000GB/s"
memory = "1GB"
jitter = 0
"""


@pytest.mark.parametrize(
    ("options", "device"),
    [
        ("--gpu cluster --network cluster.toml --strategy awc", "cuda"),
        ("--compute flop_rate:1e9", "cpu"),
    ],
)
def test_a_step_takes_the_time_of_its_products(options, device, tmp_path):
    """A step has two products of 2 * 100 * 500 * 500 FLOPs, and an evaluation one."""
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "cluster.toml").write_text(CLUSTER)
    command = [sys.executable, "-m", "dectool", "run", "train.py", "-n2", "--json"]
    done = subprocess.run(
        [*command, *options.split()], cwd=tmp_path, capture_output=True, text=True, timeout=300
    )
    assert done.returncode == 0, done.stderr
    assert done.stderr.count(f"evaluated {device} 0.05") == 2
    report = json.loads(done.stdout)
    assert report["values"][0]["step_seconds"] == pytest.approx(0.1, rel=0.01)
    assert report["time"] == pytest.approx(0.45, rel=0.001)
