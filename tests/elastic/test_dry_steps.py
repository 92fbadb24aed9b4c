"""The curves and the report of a resumed run have nothing of its dry steps."""

import json
import os
import signal
import warnings
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest

import dectool
from dectool import optim
from dectool._training.studies._logs import curves_of
from dectool._training.studies._training_function import _follow
from dectool.errors import BackendError, ContractError

pytestmark = pytest.mark.slow

# The weight is the number of steps taken, so the loss of step k is 1 - k; a dry step's is 0.
SCRIPT = """
import json, os, signal, torch, torch.distributed as dist
import dectool

dist.init_process_group("gloo")
comm = dectool.init()
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
net = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
seen = {"tokens": 0}
kept = dectool.optim.Record(comm, every=4)
fresh = dectool.optim.Record(comm, every=4)
net.register(seen=seen, kept=kept)
for step in LOOP(1000):
    if step == 5 and os.path.exists("stop"):
        dist.barrier()
        os.kill(os.getpid(), signal.SIGTERM)
    (loss := -net(torch.ones(1)).sum()).backward()
    optimizer.step()
    optimizer.zero_grad()
    kept(loss=loss)
    fresh(loss=loss)
    dist.all_reduce(tokens := torch.tensor(1))  # dectool: metric
    dist.all_reduce(loss.detach().clone())  # dectool: metric
    seen["tokens"] += int(tokens)
    if seen["tokens"] >= 24:
        break
curves = [{name: x.tolist() for name, x in r.curves().records.items()} for r in (kept, fresh)]
if comm.rank == 0:
    open("records.json", "w").write(json.dumps(curves))
"""


@pytest.mark.sample(1)
@pytest.mark.parametrize("loop", ["range", "comm.steps"])
def test_a_resumed_script_reports_only_real_steps(elastic, tmp_path, capfd, loop):
    (script := tmp_path / "train.py").write_text(SCRIPT.replace("LOOP", loop))

    def run():
        options = {"backend": elastic(max_restarts=0), "missing": "self", "curve": True}
        return dectool.run_script(script, 2, strategy="allreduce", **options)

    (tmp_path / "stop").touch()
    with suppress(BackendError), warnings.catch_warnings(action="ignore"):
        run()
    (tmp_path / "stop").unlink()
    report = run()

    assert report.steps == 12  # the registered count of tokens is the run's
    assert report.curves["step"].tolist() == [*range(7, 13)]
    assert report.curves["loss"].tolist() == [*range(-6, -12, -1)]
    # The calls after the last dry step, the sixth, are real.
    assert [site.calls for site in report.ranks[0].call_sites] == [7, 7]
    kept, fresh = json.loads((tmp_path / "records.json").read_text())
    assert kept["step"] == [4, 8, 12]
    assert kept["loss"] == pytest.approx([-1.5, np.mean([-4, -6, -7]), -9.5])
    assert kept["time"] == sorted(kept["time"])
    assert fresh["step"] == [8, 12]
    assert fresh["loss"] == [-6.5, -9.5]
    assert "dectool: metric" not in capfd.readouterr().err


def yield_losses(comm, strategy, loop):
    """Yield 1 - k after step k; a dry step yields another value."""
    import torch

    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    sgd = torch.optim.SGD(model.parameters(), lr=1.0)
    optimizer = optim.DistributedOptimizer(sgd, comm, strategy, model)
    for step in (range if loop == "range" else comm.steps)(8):
        if step == 4 and Path("stop").exists():
            comm.barrier()
            os.kill(os.getpid(), signal.SIGTERM)
        (loss := -model(torch.ones(1)).sum()).backward()
        optimizer.step()
        optimizer.zero_grad()
        yield loss.item()


def list_losses(comm, strategy, loop):
    return [*yield_losses(comm, strategy, loop)]


@pytest.mark.sample(1)
@pytest.mark.parametrize("loop", ["range", "steps"])
@pytest.mark.parametrize("train", [yield_losses, list_losses])
def test_a_resumed_run_of_a_study_logs_only_real_steps(elastic, tmp_path, train, loop):
    def run():
        args = train, optim.AllReduce(), {"loop": loop}
        return dectool.run(_follow, 2, backend=elastic(max_restarts=0), args=args, missing="self")

    (tmp_path / "stop").touch()
    with suppress(BackendError):
        run()
    (tmp_path / "stop").unlink()
    curves = curves_of([log for log, _ in run().values], "")
    assert curves["step"].tolist() == [6, 7, 8]
    assert curves["loss"].tolist() == [-5, -6, -7]


def train_from_own_epoch(comm):
    """Resume the epoch from a file, without the optimizer's state; return the weight."""
    import torch

    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    sgd = torch.optim.SGD(model.parameters(), lr=1.0)
    optimizer = optim.DistributedOptimizer(sgd, comm, optim.AllReduce(), model)
    first = int(Path("epoch").read_text()) if Path("epoch").exists() else 0
    for epoch in range(first, 6):
        for batch in range(3):
            if (epoch, batch) == (1, 1) and Path("stop").exists():
                comm.barrier()
                os.kill(os.getpid(), signal.SIGTERM)
            (-model(torch.ones(1)).sum()).backward()
            optimizer.step()
            optimizer.zero_grad()
    return model.weight.item()


def run_from_own_epoch(elastic, **options):
    backend = elastic(max_restarts=0, **options)
    return dectool.run(train_from_own_epoch, 2, backend=backend, missing="self")


@pytest.fixture
def stopped_in_epoch_1(elastic, tmp_path):
    (tmp_path / "stop").touch()
    with suppress(BackendError):
        run_from_own_epoch(elastic)
    (tmp_path / "stop").unlink()
    (tmp_path / "epoch").write_text("1")


@pytest.mark.usefixtures("stopped_in_epoch_1")
def test_a_resume_that_would_skip_epochs_stops_and_loses_nothing(elastic, tmp_path):
    with pytest.raises(ContractError, match="has epoch=2, but the run had epoch=1"):
        run_from_own_epoch(elastic)
    (tmp_path / "epoch").unlink()
    assert run_from_own_epoch(elastic).values == [18, 18]


@pytest.mark.usefixtures("stopped_in_epoch_1")
def test_a_forced_resume_skips_epochs_with_a_warning(elastic, caplog):
    assert run_from_own_epoch(elastic, resume="force").values == [15, 15]
    assert "has epoch=2, but the run had epoch=1" in caplog.text
