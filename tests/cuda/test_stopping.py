"""A request to stop leaves no rank inside NCCL, even if ranks get it in different steps."""

from __future__ import annotations

import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch

import dectool
from dectool import algorithms, optim, problems
from dectool.backends.mpi.messages import _stop_agreement
from dectool.backends.mpi.operations._transfer_checks import mismatches
from dectool.communicator import _stop
from dectool.errors import BackendError
from dectool.testing.strategies import builtin_cases
from tests.clusters import TIMEOUT, import_module
from tests.cuda.checks import checked
from tests.cuda.conftest import RANKS

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]


def catch_stop(comm, where, program, *args):
    """Run a program until it is unwound, and then forget that, so that the cluster survives."""
    with pytest.raises(_stop.StopRequested):
        program(comm, where, *args)
    engine = comm._operations.engine
    has_agreed = engine.stop_agreement._is_reached
    _stop.reset()
    engine.drop_background()
    return has_agreed, engine.ledger.checksums


def check_agreement(gpus, n, program, *args):
    outcome = gpus.run(checked, n=n, args=(catch_stop, program, *args), timeout=TIMEOUT)
    agreed, checksums = zip(*outcome.values, strict=True)
    assert all(agreed)
    assert not mismatches(checksums)


def train(comm, where, strategy):
    model = torch.nn.Linear(8, 8).to(where)
    is_adam = isinstance(strategy, (optim.OneBitAdam, optim.QAdam))
    inner = (torch.optim.AdamW if is_adam else torch.optim.SGD)(model.parameters(), lr=0.01)
    optimizer = optim.DistributedOptimizer(inner, comm, strategy, model)
    for step in range(10_000):
        optimizer.zero_grad()
        model(torch.ones(8, device=where)).square().mean().backward()
        if (comm.rank, step) == (1, 6):
            _stop.request()
        optimizer.step()


@pytest.mark.sample(4)
@pytest.mark.parametrize("name", builtin_cases())
def test_every_strategy(gpus, name):
    check_agreement(gpus, 2, train, builtin_cases()[name].strategy)


@pytest.mark.parametrize("operation", ["allreduce", "neighbor_allreduce"])
def test_a_program_without_steps(gpus, operation):
    def program(comm, where):
        x = torch.ones(3, device=where)
        for k in range(10_000):
            if k == 3 + comm.rank:
                _stop.request()
            x = getattr(comm, operation)(x)

    check_agreement(gpus, 4, program)


def test_a_rank_that_is_behind_gets_the_host_message_that_it_waits_for(gpus):
    def program(comm, where):
        x = torch.ones(3, device=where)
        comm.allreduce(x)
        pair = comm.split(comm.rank // 2)
        pair.allreduce(x)
        if comm.rank == 2:
            comm.recv(0)
            _stop.request()
            comm.send(1.0, 1)
            comm.barrier()
        _stop.expect_step()
        if comm.rank == 0:
            comm.send(1.0, 2)
        else:
            comm.recv(2)
        pair.allreduce(x)
        _stop.end_step()

    check_agreement(gpus, 3, program)


def test_a_rank_stops_alone_if_another_never_pauses(gpus):
    def program(comm, where):
        comm.allreduce(torch.ones(3, device=where))
        if comm.rank == 0:
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(_stop_agreement, "_PATIENCE", 0.3)
                _stop.request()
                with pytest.raises(_stop.StopRequested):
                    comm.barrier()
            _stop.reset()
        else:
            engine = comm._operations.engine
            while not engine.ended:
                engine.sleep(0.01)

    gpus.run(checked, n=2, args=[program], timeout=TIMEOUT)


@dataclass(frozen=True)
class Interrupted(algorithms.Algorithm):
    folder: Path

    def init(self, comm, x, grad):
        return algorithms.State(x=x, k=0)

    def step(self, comm, s, grad):
        if comm.backend == "mpi" and s.k == 3 + comm.rank:
            _stop.request()
        try:
            return algorithms.State(x=comm.neighbor_allreduce(s.x), k=s.k + 1)
        except _stop.StopRequested:
            (self.folder / f"{comm.rank}.step").write_text(str(s.k))
            raise


def read_last_steps(folder):
    return [int(path.read_text()) for path in folder.glob("*.step")]


def test_solve(stub_env, tmp_path):
    problem = problems.Quadratic.random(2, 6)
    options = {"steps": 100, "record_every": 100, "device": "cuda"}
    with dectool.Cluster(2, env=stub_env | RANKS) as cluster:
        cluster.run(import_module, args=["tests.cuda.stub.kernels"])
        with pytest.raises(BackendError, match="stopped early"):
            dectool.solve(Interrupted(tmp_path), problem, backend=cluster, **options)
    assert read_last_steps(tmp_path) in ([3, 3], [4, 4])


@pytest.mark.parametrize(
    "options",
    [
        "--strategy localsgd:4",
        "--strategy adpsgd",
        "",
    ],
)
def test_a_script_with_its_own_collectives(stub_env, tmp_path, options):
    from tests.integrations.launch import DECTOOL, ENV  # ranks import this module, with another ENV

    script = Path(__file__).parent / "scripts" / "stops.py"
    command = [*DECTOOL, script, "-n", "2", "--backend", "mpi", *options.split(), "--", tmp_path]
    env = ENV | stub_env | RANKS
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=470)
    assert "the run has stopped early" in done.stderr, done.stderr
    assert read_last_steps(tmp_path) in ([5, 5], [6, 6]), done.stderr
