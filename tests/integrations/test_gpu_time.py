"""Scripts that are timed by their operators."""

from __future__ import annotations

import json
import re
import subprocess
import sys

import pytest

torch = pytest.importorskip("torch", reason="needs the extra torch")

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
@pytest.mark.sample(1)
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


SWITCHES = """
import json, time, torch

def seconds(function):
    torch.cuda.synchronize()
    start = time.perf_counter()
    function()
    return time.perf_counter() - start

a, tiny = torch.ones(1024, 1024, device="cuda", requires_grad=True), torch.ones(1, device="cuda")
found = {"float32": seconds(lambda: a @ a), "tiny": seconds(lambda: [-tiny for _ in range(100)])}
found["closure"] = seconds(lambda: torch.optim.SGD([a]).step(lambda: [-tiny for _ in range(100)]))
torch.set_float32_matmul_precision("high")
found["tf32"] = seconds(lambda: a @ a)
for name, model in ("eager", torch.nn.GELU()), ("compiled", torch.compile(torch.nn.GELU())):
    results = []
    found[f"{name} forward"] = seconds(lambda: results.append(model(a)))
    found[f"{name} backward"] = seconds(lambda: torch.autograd.grad(results, a, a))
found["device"] = [torch.cuda.get_device_name(), *torch.cuda.get_device_capability()]
json.dump(found, open("found.json", "w"))
"""


def test_the_switches_of_a_script_count_and_the_report_names_the_hardware(tmp_path):
    (tmp_path / "train.py").write_text(SWITCHES)
    gpu = "h100:jitter=0,launch=0s,host=1us,bandwidth=100GB/s,compute_efficiency=0.001"
    command = [sys.executable, "-m", "dectool", "run", "train.py", "-n1", "--gpu", gpu]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    found = json.loads((tmp_path / "found.json").read_text())
    assert found["device"] == ["NVIDIA H100", 9, 0]
    assert found["tf32"] == pytest.approx(2 * 1024**3 / 494.5e9, rel=0.01)
    assert found["float32"] > 7 * found["tf32"]
    for part in ("forward", "backward"):
        assert found[f"compiled {part}"] == pytest.approx(0.35 * found[f"eager {part}"], rel=0.03)
    assert re.search(r"compute +h100.*\n +network +infinitely fast", done.stdout)


def test_small_steps_take_the_time_of_the_host(tmp_path):
    (tmp_path / "train.py").write_text(SWITCHES)
    command = [sys.executable, "-m", "dectool", "run", "train.py", "-n1", "--gpu", "v100:jitter=0"]
    subprocess.run(command, cwd=tmp_path, check=True, capture_output=True, timeout=300)
    found = json.loads((tmp_path / "found.json").read_text())
    assert found["tiny"] == pytest.approx(100 * 20e-6, rel=0.03)
    assert found["closure"] == pytest.approx(100 * 20e-6, rel=0.03)
    assert (found["tf32"], found["device"][1:]) == (pytest.approx(found["float32"]), [7, 0])


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
@pytest.mark.parametrize("name", ["linear", "conv1d", "scaled_dot_product_attention"])
def test_half_precision_runs_in_float32_and_is_timed_in_16_bits(name, dtype, monkeypatch):
    from dectool._training.cost import _meter, _widening

    monkeypatch.setattr(_widening, "has_native_products", lambda dtype: False)
    monkeypatch.setattr(_widening, "_is_slow", _widening._is_slow.__wrapped__)
    shapes = {"linear": [(9, 8), (4, 8), (4,)], "conv1d": [(2, 8, 9), (4, 8, 3), (4,)]}
    function, half = getattr(torch.nn.functional, name), getattr(torch, dtype)
    generator = torch.Generator().manual_seed(0)
    given = [torch.randn(n, generator=generator) for n in shapes.get(name, [(1, 2, 9, 8)] * 3)]
    inputs = [x.to(half).requires_grad_() for x in given]
    exact = [x.detach().float().requires_grad_() for x in inputs]
    operators = []
    with _meter.Meter(operators.append) as meter:
        (out := function(*inputs)).sum().backward()
        with pytest.raises(RuntimeError, match="same"):
            torch.mm(torch.ones(2, 2, dtype=half), torch.ones(2, 2))
    (expected := function(*exact)).sum().backward()
    assert meter.has_widened
    assert {one.dtype for one in operators if one.flops} == {dtype}
    assert torch.equal(out, expected.to(half))
    for x, y in zip(inputs, exact, strict=True):  # attention's gradient uses the rounded result
        torch.testing.assert_close(x.grad, y.grad.to(half), rtol=0.02, atol=0.02)
