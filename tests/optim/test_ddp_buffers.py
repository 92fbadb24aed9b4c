"""When the DDP wrapper broadcasts buffers; ``differential`` compares the values with PyTorch's."""

import pytest
import torch
from torch import nn

import dectool
from dectool import optim, sim
from dectool.communicator import Communicator
from tests.optim.test_faults import run as run_with_faults

pytestmark = pytest.mark.slow


class Model(nn.Linear):
    def __init__(self, parts):
        torch.manual_seed(0)
        super().__init__(2, 2)
        self.norm = nn.BatchNorm1d(2) if "norm" in parts else nn.Identity()
        self.is_running = "running" in parts
        self.register_buffer("shift", torch.zeros(2) if "shift" in parts else None)

    def forward(self, x):
        if self.is_running and self.training:
            self.shift.lerp_(x.mean(0), 0.5)
        y = self.norm(super().forward(x))
        return y if self.shift is None else y + self.shift


def wrap(comm, parts):
    model = optim.DistributedDataParallel(Model(parts), optim.AllReduce(bucket_bytes=8), comm)
    return model, torch.optim.SGD(model.parameters(), lr=0.01)


def step(model, optimizer, shard):
    optimizer.zero_grad()
    model(torch.arange(6.0).view(3, 2) + shard).square().mean().backward()
    optimizer.step()


def read_state(model):
    return [x.tolist() for x in model.state_dict().values()]


@pytest.mark.parametrize("survives", [False, True])
@pytest.mark.parametrize("parts", ["norm", "norm shift", "norm running shift", "shift"])
def test_a_step_has_one_broadcast_for_each_kind_of_buffer(parts, survives, monkeypatch):
    calls = []
    among_survivors = Communicator._among_survivors

    def record(comm, *args):
        calls.append(comm.rank)
        return among_survivors(comm, *args)

    def program(comm, parts):
        model, optimizer = wrap(comm, parts)
        counts = []
        for _ in range(8):
            step(model, optimizer, comm.rank)
            counts.append(calls.count(comm.rank))
        return torch.tensor(counts).diff()

    def count(parts):
        if survives:
            return run_with_faults(lambda comm: program(comm, parts), sim.Crash(1, 1e6), n=2)[0]
        return dectool.run(program, n=2, args=(parts,)).values[0]

    monkeypatch.setattr(Communicator, "_among_survivors", record)
    probes = [k in (1, 2, 4) and parts == "shift" for k in range(1, 8)]
    kinds = ("norm" in parts) + ("shift" in parts)
    assert (count(parts) - count("")).tolist() == [kinds + probe for probe in probes]


@pytest.mark.parametrize("parts", ["shift", "norm shift"])
def test_a_single_change_on_another_rank_never_reaches_the_weights(parts):
    def program(comm, changed_step):
        model, optimizer = wrap(comm, parts)
        for k in range(7):
            model.module.shift += comm.rank * (k == changed_step)
            step(model, optimizer, comm.rank)
        return read_state(model)

    changed, unchanged = (dectool.run(program, n=2, args=(k,)).values for k in (5, None))
    assert changed == unchanged


@pytest.mark.parametrize("parts", ["norm shift", "running shift"])
@pytest.mark.parametrize("evaluator", [0, 1])
@pytest.mark.parametrize("habit", ["no_grad", "records gradients", "stays in eval mode"])
def test_a_rank_may_evaluate_alone(parts, evaluator, habit):
    def program(comm):
        model, optimizer = wrap(comm, parts)
        for _ in range(4):
            model.module.shift += comm.rank
            step(model, optimizer, comm.rank)
            if comm.rank == evaluator:
                with torch.set_grad_enabled(habit == "records gradients"):
                    model.eval()(torch.ones(3, 2))
                model.train(habit != "stays in eval mode")
            comm.barrier()
        return read_state(model)

    first, second = dectool.run(program, n=2).values
    assert first == second


@pytest.mark.parametrize(("evaluates", "expected"), [(False, [1.0, 1.0]), (True, [1.0, 2.0])])
@pytest.mark.parametrize("training", [False, True])
def test_only_a_change_after_an_evaluation_stays_local(evaluates, expected, training):
    def program(comm):
        model, optimizer = wrap(comm, "shift")
        model.train(training)
        for _ in range(3):
            step(model, optimizer, comm.rank)
        if evaluates:
            with torch.no_grad():
                model(torch.ones(3, 2))
        model.module.shift += 1 + comm.rank
        model(torch.ones(3, 2))
        return model.module.shift[0].item()

    assert dectool.run(program, n=2).values == expected


@pytest.mark.parametrize("parts", ["shift", "norm shift"])
@pytest.mark.parametrize("offset", [0, 1])
def test_a_rejoined_rank_is_as_if_it_had_never_left(parts, offset):
    def program(comm):
        model, optimizer = wrap(comm, parts)
        for _ in range(12):
            model.module.shift += 0.5 + offset * comm.rank
            step(model, optimizer, 0)
        return read_state(model)

    crash = sim.Crash(1, 2.5, restart_after=1.0)
    assert run_with_faults(program, crash, n=2) == run_with_faults(program, n=2)


def test_ranks_may_run_out_of_batches():
    def program(comm):
        model, optimizer = wrap(comm, "running shift")
        with model.join():
            for _ in range(2 + 2 * comm.rank):
                step(model, optimizer, comm.rank)
        step(model, optimizer, comm.rank)
        return read_state(model)

    first, second = dectool.run(program, n=2).values
    assert first == second


@pytest.mark.parametrize("backend", ["sim", "mpi"])
def test_rank_0_may_end_with_a_pass_of_its_own(backend, cluster):
    def program(comm):
        model, optimizer = wrap(comm, "shift")
        step(model, optimizer, comm.rank)
        if comm.rank == 0:
            model(torch.ones(3, 2))
        return comm.broadcast(torch.tensor(comm.rank + 5.0)).item()

    result = dectool.run(program, n=3, backend=cluster if backend == "mpi" else backend)
    assert result.values == [5.0] * 3


def test_rank_0_may_train_in_eval_mode_and_communicate_between_the_passes():
    def program(comm, forgets):
        model, optimizer = wrap(comm, "shift")
        model.train(not (forgets and comm.rank == 0))
        for k in range(3):
            model.module.shift += k * (comm.rank == 0)
            loss = model(torch.ones(3, 2) + comm.rank).square().mean()
            comm.allreduce(loss.item())
            loss.backward()
            optimizer.step()
        return read_state(model)

    found, expected = (dectool.run(program, n=3, args=(f,)).values for f in (True, False))
    assert found == expected


def test_a_change_after_an_evaluation_with_gradients_raises():
    def program(comm):
        model, optimizer = wrap(comm, "shift")
        step(model, optimizer, comm.rank)
        if comm.rank == 0:
            model.eval()(torch.ones(3, 2))
        model.train().module.shift += 1
        step(model, optimizer, comm.rank)

    with pytest.raises(dectool.errors.UnsupportedOperation, match=r"'shift' has changed.*no_grad"):
        dectool.run(program, n=2)


def test_a_deadlock_in_the_broadcast_names_the_remedy():
    def program(comm):
        model, optimizer = wrap(comm, "shift")
        step(model, optimizer, comm.rank)
        if comm.rank == 1:
            model(torch.ones(3, 2))

    with pytest.raises(dectool.DeadlockError, match="broadcast_buffers=False"):
        dectool.run(program, n=2)
