"""The simulated ranks of a script compute at the same time, without changing any result."""

import itertools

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


MEETING = """
    import os, select, sys, time, torch, torch.distributed as dist
    from torch.distributed.fsdp import fully_shard

    folder, wrapper, reads_clock = sys.argv[1:]

    def meet(name, count):
        # The simulator sees nothing of this wait, which ends only if the ranks run together.
        open(f"{folder}/{name}-{rank}", "w").close()
        for _ in range(3000):
            if sum(entry.startswith(name) for entry in os.listdir(folder)) == count:
                return print("met in", name)
            select.select([], [], [], 0.01)

    class Model(torch.nn.Linear):
        def forward(self, x):
            if step == 3:
                meet("forward", 3)
            return super().forward(x).sum()

    dist.init_process_group("gloo")
    rank = dist.get_rank()
    if rank == 0:
        open(f"{folder}/cache", "w").close()
    else:
        os.stat(f"{folder}/cache")
        meet("setup", 2)
    print("ticket", rank, dist.TCPStore("localhost", 1, 3).add("tickets", 1))
    torch.manual_seed(0)
    wrap = fully_shard if wrapper == "fsdp" else torch.nn.parallel.DistributedDataParallel
    model = wrap(Model(256, 256))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for step in range(12):
        model(torch.ones(2, 256)).backward()
        if step == 3:
            meet("step", 3)
        optimizer.step()
        optimizer.zero_grad()
        if reads_clock == "yes":
            time.time()
        for path in map("/proc/self/fd/{}".format, range(256)):
            if os.path.islink(path) and "dectool-simulation" in os.readlink(path):
                assert os.stat(path).st_nlink == 0  # so nothing is left of it after a kill
                assert os.stat(path).st_blocks * 512 < 6 * 3 * 257 * 256 * 4  # it is reused
"""


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("wrapper", "reads_clock"),
    [
        *itertools.product(["ddp", "fsdp", "allreduce", "atc"], ["no", "yes"]),
        # AWC sends at the start of a pass, so ranks that read the clock have no lookahead.
        ("awc", "no"),
    ],
)
def test_ranks_set_up_and_compute_at_once(tmp_path, monkeypatch, wrapper, reads_clock):
    monkeypatch.setitem(launch.ENV, "DECTOOL_CORES", "3")
    options = ["-n", 3, "--compute", "constant:100ms", "--network", "ethernet:1Gbps"]
    options += [] if wrapper in ("ddp", "fsdp") else ["--strategy", wrapper]
    script = written(tmp_path, MEETING)
    output = call(*DECTOOL, script, *options, "--", tmp_path, wrapper, reads_clock, preload=True)
    assert [output.count(f"met in {name}") for name in ("setup", "forward", "step")] == [2, 3, 3]
    assert all(f"ticket {rank} {rank + 1}" in output for rank in range(3))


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
