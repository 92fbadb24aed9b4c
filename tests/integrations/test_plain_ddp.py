"""On MPI, the strategy "ddp" is PyTorch's own reducer on PyTorch's own process group."""

import json

import pytest

import dectool
from tests.integrations.launch import written

pytestmark = [pytest.mark.slow, pytest.mark.processes]

STEPS, NBYTES = 6, 4 * (300 * 8 + 300)

SCRIPT = f"""
    import json, os, pathlib, sys
    import torch
    import torch.distributed as dist
    from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

    dist.init_process_group("nccl", device_id=torch.device("cuda", int(os.environ["LOCAL_RANK"])))
    rank = dist.get_rank()
    torch.cuda.set_device(rank)
    torch.manual_seed(rank)
    module = torch.nn.Linear(8, 300).cuda()
    model = torch.nn.parallel.DistributedDataParallel(module, device_ids=[rank])
    model.register_comm_hook(None, fp16_compress_hook)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range({STEPS}):
        with model.no_sync():
            model(torch.randn(4, 8).cuda()).square().mean().backward()
        model(torch.randn(4, 8).cuda()).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    total, group = torch.ones(1).cuda(), dist.new_group([0, 1])
    dist.all_reduce(total, group=group)
    dist.barrier()
    with model.averaged():
        found = {{
            "weights": module.weight.tolist(),
            "total": total.item(),
            "backends": [dist.get_backend(), dist.get_backend(group)],
            "classes": [type(model.reducer).__name__, dist.group.WORLD.name()],
            "interface": os.environ.get("GLOO_SOCKET_IFNAME"),
        }}
    pathlib.Path(sys.argv[1], f"{{rank}}.json").write_text(json.dumps(found))
    dist.destroy_process_group()
"""


def run(folder, backend, script=SCRIPT):
    report = dectool.run_script(
        written(folder, script), 2, args=[folder], backend=backend, strategy="ddp", cuda_is_cpu=True
    )
    return report, json.loads((folder / "1.json").read_text())


def test_it_trains_as_the_simulator_does_and_is_reported(tmp_path, monkeypatch):
    pytest.importorskip("mpi4py")
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    _, expected = run(tmp_path, "sim")
    report, found = run(tmp_path, "mpi")
    assert found.pop("classes") == ["Reducer", "gloo"] != expected.pop("classes")
    assert found == {**expected, "interface": "lo"}
    assert (found["total"], found["backends"]) == (2.0, ["nccl", "nccl"])
    assert (report.steps, report.consensus_distance) == (STEPS, 0.0)
    assert report.exposed_seconds > 0
    # Each of two ranks sends one model for an average; setting up takes less than another.
    assert report.bytes // (2 * NBYTES) == STEPS


def test_a_script_that_imports_dectool_keeps_its_wrapper(tmp_path):
    pytest.importorskip("mpi4py")
    script = SCRIPT.replace("import torch\n", "import torch, dectool\n")
    with pytest.warns(RuntimeWarning, match="the strategy ddp is dectool's AllReduce"):
        _, found = run(tmp_path, "mpi", script + "    assert model.optimizers\n")
    assert found["classes"][0] != "Reducer"


UNUSED = """
    import json, pathlib, sys
    import torch
    import torch.distributed as dist

    class Branches(torch.nn.ModuleList):
        def forward(self, x):
            return [layer(x).square().mean() for layer in self]

    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(rank)
    weights = []
    for as_view in (False, True):
        module = Branches(torch.nn.Linear(3, 3) for _ in range(4))
        model = torch.nn.parallel.DistributedDataParallel(
            module, bucket_cap_mb=1e-5, gradient_as_bucket_view=as_view
        )
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5, weight_decay=0.1)
        for step in range(8):
            if step == 2:
                with model.no_sync():
                    model(torch.randn(2, 3))[3].backward()
            losses = model(torch.randn(2, 3))
            if step == 4:  # each pass has some of the gradients
                for loss in losses:
                    loss.backward()
            else:
                sum(losses[: 1 + (step + rank) % 4]).backward()
            optimizer.step()
            optimizer.zero_grad(set_to_none=step != 2)
            module[0].bias.requires_grad_(step < 5)
        weights += [p.tolist() for p in module.parameters()]
    pathlib.Path(sys.argv[1], f"{rank}.json").write_text(json.dumps(weights))
    dist.destroy_process_group()
"""


def test_parameters_may_be_unused_on_some_ranks_or_on_all(tmp_path):
    pytest.importorskip("mpi4py")
    _, expected = run(tmp_path, "sim", UNUSED)
    report, weights = run(tmp_path, "mpi", UNUSED)
    assert weights == expected
    assert report.consensus_distance == 0.0


ENDS_AT_ONCE = """
    import faulthandler, pathlib, sys
    import torch
    import torch.distributed as dist

    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 3))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    model(torch.randn(4, 8)).sum().backward()
    optimizer.step()
    pathlib.Path(sys.argv[1], f"{dist.get_rank()}.json").write_text("1")
    faulthandler.dump_traceback_later(120, exit=True)  # a deadlock would hold the GIL
    # Gloo's thread, which needs the GIL to free this tensor, does not get it in time.
    sys.setswitchinterval(100)
    dist.all_reduce(torch.ones(3))
    dist.destroy_process_group()
"""


def test_a_script_may_end_right_after_a_collective(tmp_path):
    pytest.importorskip("mpi4py")
    report, _ = run(tmp_path, "mpi", ENDS_AT_ONCE)
    assert report.steps == 1
