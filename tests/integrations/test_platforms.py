"""The entry points on a system like macOS, and the child processes of scripts."""

import re
import shutil
import subprocess
import sys

import pytest

from dectool._utils import _processes
from dectool.errors import ArgumentError
from dectool.integrations.script import _source
from tests.integrations.launch import DECTOOL, ENV, SCRIPTS, call, written
from tests.integrations.test_launchers import survivors

slow = pytest.mark.slow


@pytest.fixture(autouse=True)
def _in_a_new_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def site(tmp_path, monkeypatch):
    """The file that every interpreter of the test runs first."""
    (folder := tmp_path / "site").mkdir()
    monkeypatch.setitem(ENV, "PYTHONPATH", f"{folder}:{ENV['PYTHONPATH']}")
    return folder / "sitecustomize.py"


@pytest.fixture
def without_linux(site):
    shutil.copy(SCRIPTS / "without_linux.py", site)


@pytest.mark.parametrize(("platform", "method"), [("darwin", "spawn"), ("linux", "fork")])
def test_only_macos_avoids_forks(platform, method, monkeypatch):
    monkeypatch.delenv("DECTOOL_START_METHOD", raising=False)
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", platform)
        assert _processes.start_method() == method
    monkeypatch.setenv("DECTOOL_START_METHOD", "thread")
    with pytest.raises(ArgumentError, match="DECTOOL_START_METHOD=thread is unknown"):
        _processes.start_method()


PROGRAMS = """
    import dataclasses, os, numpy as np, dectool
    from dectool import sim
    from dectool._utils._memory import available_bytes, resident_bytes

    @dataclasses.dataclass
    class Total:
        value: float

    def program(comm):
        x = np.array(1.0 + comm.rank)
        for _ in comm.steps(4):
            with comm.computing():
                x = x + comm.rng("noise").random()
            x = comm.neighbor_allreduce(x)
        return Total(float(x))

    faults = [sim.Crash(1, at=1.5, restart_after=1)]
    options = dict(n=2, compute=sim.Constant(1.0), faults=faults, missing="self")
    inside, apart = (dectool.run(program, backend=b, **options) for b in ("sim", "sim-processes"))
    assert (inside.values, inside.times) == (apart.values, apart.times)
    assert dectool.run(program, 2, backend="elastic").values == dectool.run(program, 2).values

    before, held = resident_bytes(os.getpid()), np.ones(10**7)
    assert 0.9 < (resident_bytes(os.getpid()) - before) / held.nbytes < 1.1
    dectool.run(program, int(available_bytes()) // 2**20, backend="sim-processes")
"""


@pytest.mark.slow
@pytest.mark.usefixtures("without_linux")
def test_programs_run_without_linux_and_too_many_ranks_are_refused(tmp_path):
    output = call(sys.executable, written(tmp_path, PROGRAMS), succeeds=False)
    assert "does not fit in memory" in output.splitlines()[-1], output


@slow
@pytest.mark.usefixtures("without_linux")
def test_ranks_that_are_not_forked_share_a_clock_and_end_with_a_killed_caller(tmp_path):
    text = """
        import sys, time, dectool
        comm = dectool.init()
        time.sleep(60 * comm.rank)
        comm.barrier()
        print(time.time(), flush=True)
        comm.barrier()
        while True:
            time.sleep(1)
    """
    code = "import dectool as d; d.run_script({!r}, 2, compute=d.sim.Constant(1))"
    command = [sys.executable, "-c", code.format(str(written(tmp_path, text)))]
    env = {**ENV, "PYTHONPATH": f"{ENV['PYTHONPATH']}:{tmp_path}/mark"}  # in each command line
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE) as caller:
        try:
            first, second = (float(caller.stdout.readline()) for _ in range(2))
            # The server of workers, the simulator and two ranks.
            assert call("ps", "-ww", "-e", "-o", "args=").count(f"{tmp_path}/mark") == 4
        finally:
            caller.kill()
    assert first == pytest.approx(second, abs=1e-4)
    assert not survivors(f"{tmp_path}/mark")


LOADING = """
    import time, torch, torch.distributed as dist
    dist.init_process_group("nccl")
    PAUSE = 0.125

    class Slow:
        def __len__(self):
            return 4

        def __getitem__(self, index):
            time.sleep(PAUSE)
            return torch.ones(1, device="cuda")

    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1).cuda())
    optimizer, began = torch.optim.SGD(model.parameters()), time.time()
    for x in torch.utils.data.DataLoader(Slow(), num_workers=1, collate_fn=lambda xs: xs[0]):
        model(x).sum().backward()
        optimizer.step()
    held = torch.ones(1 << 24, device="cuda")
    print(f"took {time.time() - began:.3f}, holds {torch.cuda.memory_allocated() // held.nbytes}")
"""


@pytest.mark.slow
@pytest.mark.usefixtures("without_linux")
def test_a_study_of_a_script_with_loader_workers_runs_without_linux(tmp_path):
    written(tmp_path, LOADING)
    code = (
        "import dectool as d; d.compare(['allreduce'], 'script.py', n=1, cuda_is_cpu=True, "
        "compute=d.sim.Constant(0.01), seeds=1, directory='study')"
    )
    call(sys.executable, "-c", code)
    (log,) = tmp_path.glob("study/**/rank-0.log")
    assert "took 0.510, holds 1" in log.read_text()  # four batches, and the last step


CHILDREN = """
    import multiprocessing, dectool
    print("imported as", __name__, flush=True)
    dectool.init()

    def square(x):
        return x * x

    print("default", multiprocessing.get_context().get_start_method())
    for method in ("spawn", "forkserver"):
        with multiprocessing.get_context(method).Pool(1) as pool:
            print(method, pool.map_async(square, [2, 3]).get(100))
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("backend", ["sim", "mpi", "elastic"])
def test_children_fork_by_default_and_never_run_an_unguarded_script(backend, site, tmp_path):
    site.write_text(  # the default of Python 3.14
        "from multiprocessing import context, get_context\n"
        "context._default_context._default_context = get_context('forkserver')"
    )
    output = call(*DECTOOL, written(tmp_path, CHILDREN), "-n", 1, "--backend", backend)
    assert re.findall(r"imported as (\w+)", output) == ["__main__"]
    for line in (f"default {_processes.start_method()}", "spawn [4, 9]", "forkserver [4, 9]"):
        assert line in output


@slow
def test_a_spawned_child_imports_a_guarded_script(tmp_path):
    text = """
        import multiprocessing, threading
        LOCK = threading.Lock()  # it cannot be pickled

        def work(square):
            with LOCK:
                print(__name__, square(3))

        if __name__ == "__main__":
            multiprocessing.set_start_method("spawn")
            child = multiprocessing.Process(target=work, args=[lambda x: x * x])
            child.start()
            child.join()
    """
    assert "__mp_main__ 9" in call(*DECTOOL, written(tmp_path, text), "-n", 1)


@pytest.mark.parametrize(
    ("before", "safe"),
    [("def main(): dist.init_process_group()", True), ("dist.init_process_group()", False)],
)
def test_a_script_that_joins_outside_its_guard_is_not_imported_again(before, safe, tmp_path):
    script = written(tmp_path, f"{before}\nif __name__ == '__main__':\n    main()")
    assert _source.is_safe_to_import(script) == safe
