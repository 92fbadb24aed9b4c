"""The run's own checkpoint: written periodically and on the way out, and resumed from."""

import errno
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import dectool
from dectool import optim
from dectool._io._run_directory import RunDirectory
from dectool.errors import ArgumentError, BackendError
from dectool.optim._checkpoint import _storage
from dectool.optim._recovery._recovery import find_recovery

pytestmark = pytest.mark.slow

STEPS = 14


def train(comm, folder, loop, strategy):
    """Train; the file "fault" says what all ranks do in step 9, and "lr" has the learning rate."""
    import torch

    torch.manual_seed(comm.rank)
    model = torch.nn.Linear(3, 1)
    wrapped = optim.DistributedDataParallel(model, strategy, comm)
    fault = Path(folder, "fault")
    config = Path(folder, "lr")
    adam = torch.optim.Adam(
        model.parameters(), float(config.read_text()) if config.exists() else 0.1
    )
    scheduler = torch.optim.lr_scheduler.StepLR(adam, 1, 0.9)
    total = torch.zeros(1, 3)
    real = []
    wrapped.register(total=total)
    for step in (comm.steps if loop == "steps" else range)(STEPS):
        x = torch.randn(4, 3)
        how = fault.read_text() if step == 9 and fault.exists() else ""
        if how:
            comm.barrier()
        if how == "error in an evaluation":
            model.weight.data.zero_()
        if how.startswith("error"):
            raise RuntimeError("a bug")
        if how == "time limit":
            break
        if how.startswith("SIG"):
            time.sleep(0.3 * (how == "SIGKILL"))  # for the thread that writes
            os.kill(os.getpid(), getattr(signal, how))
        (wrapped(x) - 1).square().mean().backward()
        real += [step] * (step > 0 and not comm.rejoining)
        adam.step()
        if how == "format 1" and comm.rank == 1:  # which has what a joiner gets, from one rank
            state = {**find_recovery(comm).progress.capture(0, whole=True), "format": 1}
            path = Path(folder, "run-0123456789ab-step-10.safetensors")
            _storage.write(path, _storage.flatten(state, lenient=True))
        adam.zero_grad()
        scheduler.step()
        total += model.weight.detach()
        time.sleep(0.03)
    return model.weight.tolist(), total.tolist(), real, scheduler.get_last_lr()


def run(backend, folder, loop="steps", strategy=None, n=2, missing="self", **options):
    args = str(folder), loop, strategy or optim.AllReduce()
    return dectool.run(train, n, backend=backend, args=args, missing=missing, **options).values


def interrupt(fault, backend, folder, *arguments, **options):
    (folder / "fault").write_text(fault)
    with pytest.raises((BackendError, RuntimeError)):
        run(backend, folder, *arguments, **options)
    (folder / "fault").unlink()


def list_steps(directory):
    return [saved.step for saved in RunDirectory(directory).list_steps() if saved.manifest]


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("fault", "loop", "strategy", "missing", "first"),
    [
        ("SIGTERM", "steps", optim.EagerDiLoCo(4), "self", 10),
        ("SIGTERM", "steps", optim.SparseLoCo(4, delay=3), "self", 10),
        ("SIGUSR1", "range", optim.CHOCO(), "error", 10),
        ("error", "range", optim.AllReduce(), "self", 9),
    ],
)
def test_a_stopped_run_resumes_bitwise(elastic, tmp_path, fault, loop, strategy, missing, first):
    backend = elastic(max_restarts=0)
    options = {"missing": missing, "topology": dectool.topology.complete(2)}
    expected = run(backend, tmp_path, loop, strategy, **options)
    assert not Path("dectool-checkpoint").exists()
    interrupt(fault, backend, tmp_path, loop, strategy, **options)
    (directory,) = Path("dectool-checkpoint").iterdir()
    assert list_steps(directory) == [first]
    resumed = run(backend, tmp_path, loop, strategy, **options)
    for (weight, total, real, lr), whole in zip(resumed, expected, strict=True):
        assert (weight, lr) == (whole[0], whole[3])
        assert real == [*range(first, STEPS)]
        assert total == whole[1] or fault == "error"  # which may repeat the end of an iteration
    assert list_steps(directory) == [STEPS, first]


def test_a_file_of_format_1_is_mentioned_and_can_be_continued(elastic, tmp_path, caplog):
    (tmp_path / "fault").write_text("format 1")
    expected = run(elastic(), tmp_path)
    (tmp_path / "fault").unlink()
    (file,) = tmp_path.glob("run-*")
    backend = elastic(checkpoint_dir=tmp_path, name="a")
    assert run(backend, tmp_path, n=1)[0][2] == [*range(1, STEPS)]  # its key is another command's
    assert f"{file.name} of dectool 0.4; a file is used if it is moved into a" in caplog.text
    (tmp_path / "b").mkdir()
    file.rename(tmp_path / "b" / file.name)
    resumed = run(elastic(checkpoint_dir=tmp_path, name="b"), tmp_path)
    assert resumed[1][2] == [*range(10, STEPS)]
    assert resumed[0][0] == resumed[1][0]
    assert resumed[1][3] == expected[1][3]


def train_with_two_optimizers(comm, folder):
    """Draw each batch one iteration early, from the generator that dropout uses."""
    import torch

    torch.manual_seed(comm.rank)
    model = torch.nn.Sequential(torch.nn.Linear(3, 8), torch.nn.Dropout(), torch.nn.Linear(8, 1))
    wrapped = optim.DistributedDataParallel(model, optim.DiLoCo(4), comm)
    optimizers = [torch.optim.Adam(model[k].parameters(), lr=0.1) for k in (0, 2)]
    x = torch.randn(4, 3)
    for step in range(STEPS):
        if step == 9 and Path(folder, "fault").exists() and not comm.rejoining:
            comm.barrier()
            os.kill(os.getpid(), signal.SIGTERM)
        loss = (wrapped(x) - 1).square().mean()
        x = torch.randn(4, 3)
        loss.backward()
        for optimizer in optimizers:
            optimizer.step()
        model.zero_grad()
    return [parameter.tolist() for parameter in model.parameters()]


def test_a_stop_waits_for_the_last_optimizer_and_a_replay_for_the_generators(elastic, tmp_path):
    options = {"backend": elastic(), "args": (tmp_path,), "missing": "self"}
    expected = dectool.run(train_with_two_optimizers, 2, **options).values
    (tmp_path / "fault").touch()
    with pytest.raises(BackendError, match="stopped early"):
        dectool.run(train_with_two_optimizers, 2, **options)
    (tmp_path / "fault").unlink()
    assert list_steps(*Path("dectool-checkpoint").iterdir()) == [20]
    assert dectool.run(train_with_two_optimizers, 2, **options).values == expected


def load_run(comm, directory):
    import torch

    model = torch.nn.Linear(3, 1)
    adam = torch.optim.Adam(model.parameters())
    optimizer = optim.DistributedOptimizer(adam, comm, optim.AllReduce(), model)
    assert optim.has_checkpoint(directory, comm)
    return optim.load(directory, optimizer), model.weight.tolist()


def test_a_difference_stops_the_run_and_no_checkpoint_is_deleted(elastic, tmp_path, caplog):
    directory = Path("dectool-checkpoint/a")
    (tmp_path / "fault").write_text("time limit")
    weight = run(elastic(name="a"), tmp_path)[0][0]
    (tmp_path / "fault").unlink()
    assert dectool.run(load_run, 1, args=(directory,)).values == [({"step": 9}, weight)]
    # The run counts as finished, so its command starts another.
    interrupt("SIGTERM", elastic(name="a"), tmp_path)
    (aside,) = directory.parent.glob("a.*")
    assert (list_steps(aside), list_steps(directory)) == ([9], [10])
    assert f"has moved to {aside}" in caplog.text
    with pytest.raises(ArgumentError, match="at step 10 with 2 workers"):
        run(elastic(name="a"), tmp_path, n=3)
    (tmp_path / "lr").write_text("0.05")
    with pytest.raises(ArgumentError, match=r"with lr=0\.1 instead of 0\.05"):
        run(elastic(name="a"), tmp_path)
    values = run(elastic(name="a", resume="force"), tmp_path, n=3)
    assert values[0][0] == values[1][0] == values[2][0]
    assert values[2][2:] == ([*range(10, STEPS)], [pytest.approx(0.05 * 0.9**STEPS)])


def test_weights_that_were_swapped_after_the_step_are_not_saved(elastic, tmp_path, caplog):
    interrupt("error in an evaluation", elastic(name="a", max_restarts=0), tmp_path)
    assert list_steps("dectool-checkpoint/a") == []
    assert "has not saved step 9: the program has changed the weights" in caplog.text


@pytest.mark.timed
def test_a_site_without_a_checkpoint_gets_that_of_another(elastic, port, tmp_path):
    def run_sites(*folders):
        options = {"max_restarts": 0, "checkpoint_every": 0.01, "store_timeout": 10.0, "name": "r"}
        options["collective_timeout"] = 8.0  # for which a site without workers keeps the store
        sites = [
            elastic(f"127.0.0.1:{port}", [slot], checkpoint_dir=tmp_path / folder, **options)
            for slot, folder in enumerate(folders)
        ]
        with ThreadPoolExecutor() as pool:
            return [pool.submit(run, site, tmp_path, "range", optim.DiLoCo(4)) for site in sites]

    (tmp_path / "fault").write_text("SIGKILL")
    assert all(site.exception() for site in run_sites("a", "b"))
    (tmp_path / "fault").unlink()
    step = list_steps(tmp_path / "b/r")[0]
    first, second = (site.result()[slot] for slot, site in enumerate(run_sites("new", "b")))
    assert step > 4
    assert first[2] == second[2] == [*range(step, STEPS)]


def stop_on_a_full_disk(comm, launcher):
    import torch

    def fsync(descriptor):
        raise OSError(errno.EDQUOT, "over quota")

    os.fsync = fsync
    x = torch.nn.Parameter(torch.zeros(1))
    optimizer = optim.DistributedOptimizer(torch.optim.SGD([x]), comm, optim.AllReduce())
    for step in comm.steps(10**6):
        x.sum().backward()
        optimizer.step()
        if step == 2:
            os.kill(launcher, signal.SIGTERM)


def test_the_last_line_of_a_stopped_run_says_why_it_has_not_saved(elastic, caplog):
    previous = signal.signal(signal.SIGTERM, lambda *_: None)
    try:
        with pytest.raises(BackendError, match="stopped early"):
            dectool.run(stop_on_a_full_disk, 1, backend=elastic(), args=(os.getpid(),))
    finally:
        signal.signal(signal.SIGTERM, previous)
    assert "over quota" in caplog.messages[-1]
    assert caplog.messages[-1].endswith("the run has no checkpoint")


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
