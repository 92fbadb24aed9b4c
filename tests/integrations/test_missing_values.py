"""A script's own collective gets the values of all ranks, raises, or is marked as a metric."""

import pytest

from tests.integrations.launch import DECTOOL, call, written

pytestmark = pytest.mark.slow

SCRIPT = """
    import torch, torch.distributed as dist, dectool
    dist.init_process_group("gloo")
    rank, x = dist.get_rank(), torch.ones(1)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(8):
        model(x * rank).sum().backward()
        optimizer.step()
"""
GATHERS = """
        for name, gather in {
            "list": lambda: dist.all_gather([x * 0, x * 0, x * 0], x),
            "tensor": lambda: dist.all_gather_into_tensor(torch.zeros(3), x, async_op=True).wait(),
            "uneven": lambda: dist.all_gather([*map(torch.ones, (1, 2, 3))], torch.ones(1 + rank)),
            "object": lambda: dist.all_gather_object([None] * 3, rank),
            "root": lambda: dist.gather(x, None if rank else [x * 0, x * 0, x * 0]),
            "root object": lambda: dist.gather_object(x, None if rank else [None] * 3),
            "exchange": lambda: dist.all_to_all_single(torch.zeros(3), torch.ones(3)),
            "marked": lambda: dist.all_gather([x * 0, x * 0, x * 0], x),  # dectool: metric
            "sum": lambda: dist.all_reduce(x * 1),
        }.items():
            try:
                gather()
            except dectool.errors.PeerLostError as error:
                assert "lacks the values of the lost ranks [2]" in str(error)
                if step in (0, 7):
                    print(f"<{step} {rank} {name}>")
"""
RESTART = "crash:1,at=2.5,restart_after=2"


def run(folder, body, fault, **options):
    faults = "--missing=self", "--compute=constant:1", f"--fault={fault}"
    script = written(folder, SCRIPT + body)
    return call(*DECTOOL, script, "-n", 3, "--strategy=allreduce", *faults, **options)


def test_a_gather_without_a_lost_rank_raises_and_is_named_before(tmp_path):
    output = run(tmp_path, GATHERS, "crash:2,at=3.5")
    everywhere = ["list", "tensor", "uneven", "object", "exchange"]
    expected = {f"<7 {rank} {name}>" for rank in (0, 1) for name in everywhere}
    expected |= {"<7 0 root>", "<7 0 root object>"}
    assert {line for line in output.splitlines() if line.startswith("<")} == expected
    assert output.count("will raise an error if a rank is lost") == 7
    assert "replays it" not in output


def test_a_sum_in_a_replay_raises_and_is_named_before(tmp_path):
    output = run(tmp_path, "        dist.all_reduce(x * 1)", RESTART, succeeds=False)
    assert output.count("line 10 needs the values of all ranks") == 1
    assert "rank 1 is catching up, so the allreduce at" in output
    assert "call model.register(name=...) with it on the DDP wrapper" in " ".join(output.split())


def test_a_sum_in_the_replay_of_a_sharded_model_names_its_way_to_register(tmp_path):
    script = SCRIPT.replace("nn.parallel.DistributedDataParallel", "distributed.fsdp.fully_shard")
    script = script.replace("import torch,", "import torch, torch.distributed.fsdp,")
    options = "-n", 2, "--strategy=allreduce", "--missing=self", "--compute=constant:1"
    options += "--ranks-per-worker=1", f"--fault={RESTART}"
    path = written(tmp_path, script + "        dist.all_reduce(x * 1)")
    output = call(*DECTOOL, path, *options, succeeds=False)
    assert "rank 1 is catching up, so the allreduce at" in output
    assert "the optimizer of an FSDP model" in " ".join(output.split())
    assert "DDP" not in output


def test_the_collectives_of_a_framework_survive_a_restart(tmp_path):
    body = """        from accelerate import Accelerator
        accelerator = Accelerator(cpu=True)
        assert len(accelerator.gather(x)) == 3
        accelerator.reduce(x)
    """
    output = run(tmp_path, body, RESTART)
    assert "will raise" not in output
    assert "8 steps" in output
