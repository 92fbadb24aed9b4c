"""The run's own checkpoint: written periodically and on the way out, and resumed from."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import dectool
from dectool import optim
from dectool.errors import BackendError

pytestmark = [pytest.mark.slow, pytest.mark.guarantee]

STEPS = 14


def train(comm, folder, loop, strategy):
    """Train; the file "fault" says what all ranks do in step 9."""
    import torch

    torch.manual_seed(comm.rank)
    model = torch.nn.Linear(3, 1)
    wrapped = optim.DistributedDataParallel(model, strategy, comm)
    adam = torch.optim.Adam(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.StepLR(adam, 1, 0.9)
    total, fault, real = torch.zeros(1, 3), Path(folder, "fault"), []
    wrapped.register(total=total)
    for step in (comm.steps if loop == "steps" else range)(STEPS):
        x = torch.randn(4, 3, generator=torch.Generator().manual_seed(100 * comm.rank + step))
        if step == 9 and fault.exists():
            comm.barrier()
            if (how := fault.read_text()) == "error":
                raise RuntimeError("a bug")
            time.sleep(0.3 * (how == "SIGKILL"))  # for the thread that writes
            os.kill(os.getpid(), getattr(signal, how))
        (wrapped(x) - 1).square().mean().backward()
        real += [step] * (step > 0 and not comm.rejoining)
        adam.step()
        adam.zero_grad()
        scheduler.step()
        total += model.weight.detach()
        time.sleep(0.03)
    return model.weight.tolist(), total.tolist(), real


def run(backend, folder, loop="steps", strategy=None, **options):
    args = str(folder), loop, strategy or optim.AllReduce()
    return dectool.run(train, 2, backend=backend, args=args, missing="self", **options).values


@pytest.mark.parametrize(
    ("fault", "loop", "first"), [("SIGTERM", "steps", 10), ("error", "range", 9)]
)
def test_a_stopped_run_resumes_bitwise(elastic, tmp_path, fault, loop, first):
    backend = elastic(max_restarts=0, checkpoint_dir=tmp_path / "run")
    expected = run("sim", tmp_path, loop)
    (tmp_path / "fault").write_text(fault)
    with pytest.raises((BackendError, RuntimeError)):
        run(backend, tmp_path, loop)
    (file,) = (tmp_path / "run").iterdir()
    assert file.name.endswith(f"-step-{first}.safetensors")
    (tmp_path / "fault").unlink()
    assert run(backend, tmp_path, loop, seed=1)[0][2] == [*range(1, STEPS)]  # another command
    for (weight, total, real), whole in zip(run(backend, tmp_path, loop), expected, strict=True):
        assert weight == whole[0]
        assert real == [*range(first, STEPS)]
        assert total == whole[1] or fault == "error"  # which may repeat the end of an iteration
    assert not (tmp_path / "run").exists()


def test_a_site_without_a_checkpoint_gets_that_of_another(elastic, port, tmp_path):
    def run_sites(*folders):
        options = {"max_restarts": 0, "checkpoint_every": 0.01, "store_timeout": 10.0}
        options["collective_timeout"] = 8.0  # for which a site without workers keeps the store
        sites = [
            elastic(f"127.0.0.1:{port}", [slot], checkpoint_dir=tmp_path / folder, **options)
            for slot, folder in enumerate(folders)
        ]
        with ThreadPoolExecutor() as pool:
            return [pool.submit(run, one, tmp_path, "range", optim.DiLoCo(4)) for one in sites]

    (tmp_path / "fault").write_text("SIGKILL")
    assert all(site.exception() for site in run_sites("a", "b"))
    (tmp_path / "fault").unlink()
    (file,) = (tmp_path / "b").iterdir()
    step = int(file.stem.rpartition("-")[2])
    first, second = (site.result()[slot] for slot, site in enumerate(run_sites("new", "b")))
    assert step > 4
    assert first[2] == second[2] == [*range(step, STEPS)]


def poisoned(comm):
    import torch

    x = torch.nn.Parameter(torch.zeros(1))
    sgd = torch.optim.SGD([x], lr=1.0)
    optimizer = optim.DistributedOptimizer(sgd, comm, optim.AllReduce(), sync="backward")
    for step in range(6):
        (-x * (float("nan") if (comm.rank, step) == (1, 3) else 1.0)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    return x.item()


def test_a_mean_gradient_that_is_not_finite_is_skipped(elastic, caplog):
    assert dectool.run(poisoned, 2, backend=elastic(), missing="self").values == [5.0, 5.0]
    assert "step 3 is skipped" in caplog.text


class Unreadable:
    def state_dict(self):
        raise MemoryError

    def load_state_dict(self, state):
        raise AssertionError


def cannot_hand_over(comm, folder):
    """Train until rank 1 has started for the third time."""
    import torch

    Path(folder, str(comm.restarts)).touch()
    x = torch.nn.Parameter(torch.zeros(1))
    optimizer = optim.DistributedOptimizer(torch.optim.SGD([x]), comm, optim.AllReduce())
    optimizer.register(unreadable=Unreadable())
    for step in comm.steps(10**6):
        if (comm.rank, comm.restarts, step) == (1, 0, 3):
            os.kill(os.getpid(), signal.SIGKILL)
        x.sum().backward()
        optimizer.step()
        time.sleep(0.02)
        if comm.rank == 0 and Path(folder, "2").exists():
            return comm.restarts
    return None


def test_a_failed_hand_over_leaves_the_donor_training(elastic, tmp_path, caplog):
    options = {"backend": elastic(), "args": (str(tmp_path),), "missing": "self"}
    assert dectool.run(cannot_hand_over, 2, **options).values == [0, None]
    assert "rank 0 cannot hand over its state: MemoryError()" in caplog.text
