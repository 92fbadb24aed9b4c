"""The simulated ranks of a script compute at the same time, without changing any result."""

import pytest

from tests.integrations import launch
from tests.integrations.launch import DECTOOL, call, written

pytestmark = pytest.mark.slow

TRAINING = """
    import os, time, torch, torch.distributed as dist

    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(rank)
    net = torch.nn.Sequential(*(torch.nn.Linear(64, 64) for _ in range(3)))
    model = torch.nn.parallel.DistributedDataParallel(net, bucket_cap_mb=0.02)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    if os.environ["IN_STEP"]:
        import dectool

        dectool.init()._clock.keep_in_step()
    start = time.time()
    for step in range(6):
        loss = model(torch.randn(8 + 8 * rank, 64)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        print("rank", rank, step, loss.item(), f"{time.time() - start:.6f}", flush=True)
"""


@pytest.mark.rotating
@pytest.mark.sample(2)
@pytest.mark.parametrize(
    "options",
    [
        "--compute exponential:10ms --network ethernet:100Mbps",
        "--compute exponential:10ms --network ethernet:100Mbps --strategy awc",
        "--gpu a100 --network ethernet:100Mbps --strategy allreduce",
        "--gpu a100 --network ethernet:100Mbps --strategy eagerdiloco:2",
    ],
)
def test_results_and_times_are_those_of_ranks_that_take_turns(tmp_path, monkeypatch, options):
    def run(cores, in_step=""):
        monkeypatch.setitem(launch.ENV, "DECTOOL_CORES", str(cores))
        monkeypatch.setitem(launch.ENV, "IN_STEP", in_step)
        command = *DECTOOL, written(tmp_path, TRAINING), "-n", 3, *options.split()
        return call(*command, preload=True).splitlines()

    lines = run(3)
    assert sum(line.startswith("rank ") for line in lines) == 18
    assert lines == run(1)
    assert sorted(lines) == sorted(run(1, in_step="1"))


@pytest.mark.rotating
def test_two_ranks_run_at_once(tmp_path, monkeypatch):
    # Opening a FIFO blocks until its other end is opened, which the simulator cannot see.
    script = f"""
        import os, torch.distributed as dist

        dist.init_process_group("gloo")
        rank, path = dist.get_rank(), {str(tmp_path / "fifo")!r}
        if rank == 0:
            os.mkfifo(path)
        dist.barrier()
        with open(path, "rw"[rank]) as fifo:
            print("received", fifo.read()) if rank == 0 else fifo.write("hello")
    """
    monkeypatch.setitem(launch.ENV, "DECTOOL_CORES", "2")
    options = "-n", 2, "--compute", "constant:1ms", "--network", "ethernet:1Gbps"
    assert "received hello" in call(*DECTOOL, written(tmp_path, script), *options)


@pytest.mark.rotating
def test_a_skipped_barrier_names_the_missing_rank_and_the_line(tmp_path):
    script = """
        import torch.distributed as dist

        dist.init_process_group("gloo")
        if dist.get_rank() == 1:
            dist.barrier()
    """
    output = call(*DECTOOL, written(tmp_path, script), "-n", 2, succeeds=False)
    (line,) = [line for line in output.splitlines() if " waits in " in line]
    assert line.startswith("  rank 1 at t = ")
    assert " waits in barrier for rank 0, at " in line
    assert line.endswith("dist.barrier()")
