"""Unchanged scripts: the virtual GPU, the clock, the ways to start, and what a run reports."""

import re
import socket
import subprocess
import sys

import pytest
import torch

import dectool
from dectool import optim, sim
from dectool._runtime._nodes import Nodes
from dectool.errors import ArgumentError
from dectool.integrations.script import _source, _user_lines
from dectool.integrations.script._state import Options
from tests.integrations.launch import DECTOOL, ENV, SCRIPTS, call, written

slow = pytest.mark.slow


@pytest.fixture(autouse=True)
def _in_a_new_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@slow
def test_a_script_sees_a_gpu():
    output = call(*DECTOOL, SCRIPTS / "virtual_gpu.py", "-n", 2, "--cuda-is-cpu")
    assert output.count("as on a GPU") == 2


@pytest.mark.slow
def test_every_public_name_of_pytorch_is_served_or_excluded():
    output = call(*DECTOOL, SCRIPTS / "public_api.py", "-n", 2, "--cuda-is-cpu")
    assert output.count("unknown names: []") == 2, output


@slow
@pytest.mark.cuda_build
def test_torchvision_trains_on_the_virtual_gpu():
    output = call(*DECTOOL, SCRIPTS / "with_torchvision.py", "-n", 2, "--cuda-is-cpu")
    first, second = re.findall(r"weights (\S+)", output)
    assert first == second


@slow
def test_every_clock_shows_the_closed_form_times():
    model = "--compute=constant:3", "--network=alphabeta:latency=1,bandwidth=4e6"
    output = call(*DECTOOL, SCRIPTS / "clocks.py", "-n", 2, "--cuda-is-cpu", *model)
    assert output.count("on time") == 2


@pytest.mark.slow
def test_measured_work_is_charged_without_a_backward_pass(tmp_path, capsys):
    text = """
        import multiprocessing, time, dectool
        multiprocessing.set_start_method("spawn")  # raises if the simulator has chosen one
        comm = dectool.init()
        end = time.process_time() + 0.2 * comm.rank
        while time.process_time() < end:
            pass
        comm.barrier()
        print("waited", comm.now() > 0.19, comm.local_size)
    """
    report = dectool.run_script(written(tmp_path, text), 2)
    assert capsys.readouterr().out == "waited True 2\n" * 2
    assert report.steps is None


SPAWNING = """
    import os, sys, tempfile, torch, torch.distributed as dist
    from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

    def work(rank, directory):
        dist.init_process_group("nccl", rank=rank, world_size=2)
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1).to(rank), [rank])
        model.register_comm_hook(None, fp16_compress_hook)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for step in range(1, 8):
            model(torch.full((2,), 1.0 + rank)).sum().backward()
            optimizer.step()
            dist.all_reduce(torch.ones(1))
            if rank == 0 and step in (3, 4):
                torch.save(model.state_dict(), f"{directory}/model{step}")
        for buffer in torch.zeros(6, 1):  # many calls in one step
            dist.broadcast(buffer, 0)
        open(f"{directory}/rank{rank}", "w").close()

    if __name__ == "__main__":
        directory = tempfile.mkdtemp(dir=".")
        torch.multiprocessing.spawn(work, (directory,), nprocs=torch.cuda.device_count())
        print(sys.argv[1:], os.path.isabs(__file__), sorted(os.listdir(directory)))
"""


@slow
def test_a_module_that_spawns_its_workers_returns_a_report(tmp_path, capsys):
    (tmp_path / "package").mkdir()
    written(tmp_path / "package", SPAWNING)
    torch.ones(1, requires_grad=True).backward()  # this process could not fork ranks that train
    with pytest.warns(RuntimeWarning) as warned:
        report = dectool.run_script(
            "package.script",
            2,
            module=True,
            args=["--lr", 1],
            strategy=optim.LocalSGD(4),
            cuda_is_cpu=True,
            compute=sim.Constant(2.0),
        )
    output = capsys.readouterr()
    assert output.out == "['--lr', '1'] True ['model3', 'model4', 'rank0', 'rank1']\n"
    assert "--strategy replaces the communication hook fp16_compress_hook" in output.err
    assert (report.steps, report.step_seconds) == (7, pytest.approx(2))
    assert report.ranks[0].call_sites[0][:3] == ("allreduce", "package/script.py, line 13", 7)
    assert report.warnings == tuple(str(one.message) for one in warned)
    saved, ended = report.warnings  # on the ideal network, its collectives take no time
    assert ended.endswith("the last one had 3 of its 4 steps")
    assert [site.steps for site in report.ranks[0].call_sites] == [7, 1]
    assert "rank 0 saved its own model after step 3 (package/script.py, line 15)" in saved


@pytest.mark.slow
@pytest.mark.parametrize(
    ("option", "wrapped", "message"),
    [
        ("--strategy=awc", "optimizer", "--strategy had no effect on rank 0: the script took 5"),
        ("--seed=0", "__import__('accelerate').Accelerator().prepare(optimizer)", "fallen back"),
    ],
)
def test_ranks_that_train_alone_are_stopped_early(option, wrapped, message, tmp_path):
    text = f"""
        import torch
        optimizer = torch.optim.SGD([torch.ones(1, requires_grad=True)])
        optimizer = {wrapped}
        for step in range(20):
            optimizer.step()
            print("took a step")
    """
    output = call(*DECTOOL, written(tmp_path, text), "-n", 2, option, succeeds=False)
    assert message in output
    assert output.count("took a step") == 4  # rank 0 never waits, so rank 1 has not begun


@pytest.mark.slow
def test_local_steps_may_precede_the_wrapper(tmp_path):
    text = """
        import torch
        torch.distributed.init_process_group("gloo")
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters())
        for step in range(10):
            if step == 7:
                model = torch.nn.parallel.DistributedDataParallel(model)
            model(torch.randn(1)).backward()
            optimizer.step()
    """
    report = dectool.run_script(written(tmp_path, text), n=2, strategy=optim.ATC())
    assert report.ranks[0].steps == 3


@slow
@pytest.mark.parametrize("virtual", [False, True])
def test_an_error_names_its_line_and_no_option_that_was_given(virtual, tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    (tmp_path / "helper.py").write_text("def f():\n    raise OSError('libcudart.so is missing')\n")
    with pytest.raises(OSError, match="libcudart") as caught:
        dectool.run_script(written(tmp_path, "import helper\nhelper.f()"), 1, cuda_is_cpu=virtual)
    line, advice = caught.value.__notes__[:2]
    assert line == "helper.py, line 2: raise OSError('libcudart.so is missing')"
    assert ("--cuda-is-cpu" in advice, "needs a real GPU" in advice) == (not virtual, virtual)


@pytest.mark.parametrize(
    ("error", "simulated", "advised"),
    [
        (RuntimeError("NCCL error: unhandled cuda error"), False, False),
        (RuntimeError("CUDA error: device-side assert triggered"), True, False),
        (RuntimeError("Cannot re-initialize CUDA in forked subprocess"), True, True),
    ],
)
def test_with_a_gpu_the_virtual_one_is_advised_only_for_simulations(
    error, simulated, advised, monkeypatch
):
    monkeypatch.setattr(_user_lines, "has_device", lambda: True)
    with pytest.raises(type(error)):
        raise error
    _user_lines.explain(error, Options("train.py", simulated=simulated))
    assert any("--cuda-is-cpu" in note for note in error.__notes__) == advised


@pytest.mark.parametrize(
    ("script", "options", "message"),
    [
        ("absent.py", {}, "script='absent.py' is not a file"),
        ("a.b", {"module": True, "backend": "mpi"}, "-m a.b: there is no such module"),
        (__file__, {"backend": "stacked"}, "needs --backend sim or mpi"),
    ],
)
def test_bad_arguments_are_named(script, options, message):
    with pytest.raises(ArgumentError, match=message):
        dectool.run_script(script, 2, **options)


def test_frameworks_are_found_through_own_modules_until_a_variable_is_set(tmp_path):
    (tmp_path / "datasets.py").write_text("from transformers import Trainer")
    script = written(tmp_path, "import os, datasets\nos.environ['A'] = '1'\nimport lightning")
    used = list(_source._find_imports(script, str(tmp_path), set()))
    assert used == ["transformers.Trainer", "os", None, "lightning"]


@pytest.mark.parametrize("each", [1, 2, 3, 5])
def test_requested_nodes_are_those_of_the_run(each):
    found = dectool.run(lambda comm: Nodes.of(comm), n=5, ranks_per_node=each).values[0]
    assert [*map(list, found.members)] == [*map(list, Nodes.requested(5, each).members)]


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["sim", "stacked", "sim-processes"])
def test_init_returns_the_communicator_of_a_program(backend):
    def program(comm):
        comm.barrier()
        assert dectool.init() is comm

    dectool.run(program, n=2, backend=backend)


@slow
@pytest.mark.processes
def test_init_joins_from_variables_or_raises():
    code = "import dectool; c = dectool.init(); print(c.size, c.allreduce(c.rank + 1.0, 'sum'))"
    command, pipe = [sys.executable, "-c", code], subprocess.PIPE
    env = {**ENV, "WORLD_SIZE": "2", "RANK": "1"}
    alone = subprocess.run(command, env=env, capture_output=True, text=True, timeout=100)
    assert "rank 1 of 2, but cannot find the others without MASTER_ADDR" in alone.stderr
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        env.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(free.getsockname()[1]))
    ranks = [
        subprocess.Popen(command, env={**env, "RANK": rank}, stdout=pipe, stderr=pipe, text=True)
        for rank in "01"
    ]
    for out, errors in [rank.communicate(timeout=150) for rank in ranks]:
        assert out == "2 3.0\n" or "needs MPICH" in errors, errors


FAULTY = """
    import os, sys, torch, torch.distributed as dist
    dist.init_process_group("gloo")
    rank, model = dist.get_rank(), torch.nn.Linear(1, 1)
    dist.barrier()
    dist.broadcast_object_list(name := [f"run of {rank}"], 2)
    assert name == ["run of 2"]
    net = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(net.parameters())
    log = open(f"{sys.argv[1]}/{rank}.log", "w", buffering=1)
    for step in range(12):
        optimizer.param_groups[0]["lr"] = 0.1 / (1 + step)
        (net(torch.ones(1)) - rank).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        dist.all_reduce(alive := torch.ones(()))  # dectool: metric
        dist.all_reduce(mean := torch.tensor(6 * rank), dist.ReduceOp.AVG)  # dectool: metric
        ranks = torch.zeros(3)
        dist.all_gather_into_tensor(ranks, torch.tensor([rank + 0.0]))  # dectool: metric
        assert alive == 1 or ranks.tolist() == [3 - alive, 1, 2]
        if rank == 0:
            torch.save(model.weight, f"{sys.argv[1]}/{step}.pt")
            torch.save(step, f"{sys.argv[1]}/new")
            os.replace(f"{sys.argv[1]}/new", last := f"{sys.argv[1]}/last")
            assert torch.load(last) == step
            print(step, int(alive), file=log)
            if alive == 1 and step == 0:  # a dry step deletes no checkpoint
                os.remove(f"{sys.argv[1]}/0.pt")
        if rank == 1:
            print(f"[{alive:.0f} {mean}]", end="")
    dist.barrier()
    print(f" weight {model.weight.item()}")
"""


@pytest.mark.slow
def test_a_script_survives_a_restart_with_its_own_collectives(tmp_path):
    command = [*DECTOOL, written(tmp_path, FAULTY), "-n", 3, "--compute", "constant:1"]
    command += ["--missing", "self", "--fault", "crash:0,at=2.5,restart_after=3"]
    output = call(*command, "--strategy", "allreduce", "--", tmp_path)
    # Rank 0 gets the state in step 5, whose values are still dry, so it counts from step 6 on.
    assert "[3 6]" * 2 + "[2 9]" * 4 + "[3 6]" * 6 in output
    assert "12 steps" in output
    rows = (tmp_path / "0.log").read_text().splitlines()
    assert rows == [f"{step} 3" for step in (0, 1, *range(6, 12))]
    weights = re.findall(r"weight (\S+)", output)
    assert weights == weights[:1] * 3
    saved = {int(path.stem): torch.load(path).item() for path in tmp_path.glob("*.pt")}
    assert saved[11] == float(weights[0])
    assert sorted(saved) == [0, 1, *range(5, 12)]  # it has the state at the end of step 5
    assert saved[0] != saved[1] != saved[5]  # dry steps have not overwritten them
    assert "pass --strategy allreduce" in call(*command, "--", tmp_path, succeeds=False)


STEPPING = """
    import torch, torch.distributed as dist
    dist.init_process_group("gloo")
    net = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    for step in range(8):
        net(torch.ones(1)).sum().backward()
        optimizer.step()
"""


@pytest.mark.slow
def test_faults_at_a_step_of_a_script(tmp_path):
    command = [*DECTOOL, written(tmp_path, STEPPING), "-n", 2, "--compute", "constant:1"]
    slow = call(
        *command, "--fault", "slow_period:1,factor=3,start=2steps,stop=5steps", preload=True
    )
    assert re.search(r"1 +6 s +\d", slow)
    crash = "--fault", "crash:1,at=3steps,restart_after=2steps", "--detection", "0"
    output = call(*command, *crash, "--missing", "self", "--strategy", "localsgd:every=2")
    assert re.search(r"1 +crash +3 s\s+1 +restart +5 s\s+1 +rejoin", output)
