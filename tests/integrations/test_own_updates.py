"""Scripts that reduce their gradients themselves, or divide their optimizer among the ranks."""

import json

import pytest

from tests.integrations.launch import DECTOOL, SCRIPTS, call, written

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("strategy", "period", "per_worker", "backend"),
    [
        ("local_sgd:every=3", 3, 2, "sim"),
        ("local_sgd:every=3", 3, 1, "sim"),
        ("allreduce", 1, 1, "sim"),
        ("allreduce:compressor=identity", 1, 2, "sim"),
        pytest.param("local_sgd:every=3", 3, 2, "mpi", marks=pytest.mark.processes),
        pytest.param("ddp", 1, 1, "mpi", marks=pytest.mark.processes),
        pytest.param("allreduce", 1, 1, "elastic", marks=pytest.mark.processes),
    ],
)
def test_every_kind_of_update_trains_as_the_reference(
    strategy, period, per_worker, backend, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    options = ["-n", 4, "--strategy", strategy, "--ranks-per-worker", per_worker]
    output = call(
        *DECTOOL,
        SCRIPTS / "own_updates.py",
        *options,
        "--backend",
        backend,
        "--",
        period,
        per_worker,
    )
    assert "all kinds agree" in output
    is_own = strategy in ("allreduce", "ddp") and backend != "elastic"
    assert ("kept within a worker" in output) != is_own
    assert "is not what r" not in output


LOOP = """
    import numpy as np, torch, torch.distributed as dist
    from torch.nn.parallel import DistributedDataParallel as DDP
    dist.init_process_group("gloo")
    rank, size = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(0)
    net = torch.nn.Linear(3, 2)
    class ByGlobals(torch.optim.Optimizer):
        @torch.no_grad()
        def step(self):
            for k, p in enumerate(self.param_groups[0]["params"]):
                update = p.grad if k % size == rank else torch.zeros_like(p)
                dist.all_reduce(update)
                p -= 0.1 * update
    model = {model}
    optimizer = {optimizer}
    for step in range(8):
        optimizer.zero_grad()
        (model(torch.ones(1, 3)) - rank).square().sum().backward()
        {before}
        optimizer.step()
        {after}
"""
SGD = "torch.optim.SGD(net.parameters(), 0.1)"
FLAT = "torch.cat([p.grad.flatten() for p in net.parameters()])"


def run(tmp_path, *options, succeeds=True, **parts):
    parts = {"model": "net", "optimizer": SGD, "before": "", "after": "", **parts}
    script = written(tmp_path, LOOP.format(**parts))
    options = ["-n", 2, "--strategy", "local_sgd:every=4", "--compute", "constant:10ms", *options]
    return " ".join(call(*DECTOOL, script, *options, succeeds=succeeds).split())


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("parts", "words"),
    [
        (
            {"before": f"dist.all_reduce(torch.tensor({FLAT}.tolist()))"},
            "cannot tell whether script.py, line 20 sends gradients or a metric",
        ),
        (
            {"before": "dist.reduce(net.weight.grad, 0)"},
            "line 20 sends gradients to other workers by reduce",
        ),
        ({"after": "dist.all_reduce(torch.ones(9))"}, "--strategy had no effect"),
        (
            {"model": "DDP(net)", "optimizer": "ByGlobals(net.parameters(), {})"},
            "has left 1 of its 2 parameters unchanged for 4 steps",
        ),
        (
            {"model": "DDP(net)", "after": "dist.broadcast(net.bias.data, 0)"},
            "line 22 sends parameters or gradients to other workers in every step",
        ),
    ],
    ids=["hidden", "reduce", "no reduction", "global ranks", "broadcast"],
)
def test_what_cannot_stay_within_a_worker_is_refused(parts, words, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert words in run(tmp_path, succeeds=False, **parts)


@pytest.mark.parametrize("comment", ["", "# dectool: metric"])
def test_a_large_tensor_beside_a_wrapper_is_doubted_unless_declared(comment, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    output = run(tmp_path, model="DDP(net)", before=f"dist.all_reduce({FLAT})  {comment}")
    assert ("line 20 sends a tensor as large as the largest parameter" in output) != bool(comment)


def test_the_report_counts_what_crosses_workers_and_each_pass_once(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    output = run(
        tmp_path,
        "--json",
        before="for p in net.parameters(): dist.all_reduce(p.grad)",
        after="step % 4 or dist.all_reduce(torch.ones(5))",
    )
    report = json.loads(output)["values"][0]
    sites = {site["line"]: (site["bytes"], site["within_worker"]) for site in report["call_sites"]}
    assert sites == {"script.py, line 20": (0, True), "script.py, line 22": (40, False)}
    assert (report["steps"], report["consensus_distance"]) == (8, 0)
    assert report["seconds"] == pytest.approx(0.08)
