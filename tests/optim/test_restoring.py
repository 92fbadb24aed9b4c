"""What a restarted rank gets besides its model: registered objects, copies, streams, its place."""

import copy
import random
from queue import SimpleQueue

import numpy as np
import pytest
import torch

import dectool
from dectool import optim, sim
from dectool.errors import ArgumentTypeError, ContractError

CRASH = {
    "faults": [sim.Crash(rank=1, at=8.5, restart_after=4.0)],
    "missing": "self",
    "compute": sim.Constant(1.0),
}


def create(comm, kind=torch.optim.SGD, dtype=torch.float32):
    """Return a model whose weight counts the steps, and its optimizer."""
    model = torch.nn.Linear(1, 1, bias=False, dtype=dtype)
    torch.nn.init.zeros_(model.weight)
    local = kind(model.parameters(), lr=1.0)
    return model, optim.DistributedOptimizer(local, comm, optim.AllReduce(), model)


def take_step(model, optimizer):
    (-model.weight).sum().backward()
    optimizer.step()
    optimizer.zero_grad()


class Average:
    """An EMA in the form of those of diffusers."""

    def __init__(self, model):
        self.shadow, self.count = [p.detach().clone() for p in model.parameters()], 0

    def update(self, model):
        self.count += 1
        self.shadow[0].lerp_(model.weight.detach(), 1 / self.count)

    def state_dict(self):
        return {"shadow": self.shadow, "count": self.count}

    def load_state_dict(self, state):
        self.shadow, self.count = state["shadow"], state["count"]


@pytest.mark.parametrize("skips", [True, False])
def test_registered_objects_end_as_without_a_crash(skips):
    def train(comm):
        model, optimizer = create(comm)
        average, seen, log = Average(model), {"sum": 0.0}, []
        total, array = torch.zeros(()), np.zeros(1)
        optimizer.register(average=average, seen=seen, log=log, total=total, array=array)
        for _ in (comm.steps if skips else range)(20):
            take_step(model, optimizer)
            average.update(model)
            log.append(weight := model.weight.item())
            seen["sum"] += weight
            total += weight
            array += weight
        return average.shadow[0].item(), seen["sum"], sum(log), total.item(), array[0]

    for values in dectool.run(train, n=2, **CRASH).values:
        assert values == pytest.approx((10.5, 210, 210, 210, 210))


def test_copies_of_the_model_are_restored_or_named():
    def train(comm):
        model, optimizer = create(comm)
        teacher, parts = copy.deepcopy(model), {"average": Average(model)}
        ema_weights = [model.weight.detach().clone()]
        for _ in range(20):
            take_step(model, optimizer)
            teacher.weight.detach().add_(model.weight.detach())
            parts["average"].update(model)
            ema_weights[0].lerp_(model.weight.detach(), 0.1)
        return teacher.weight.item(), parts["average"].shadow[0].item()

    with pytest.warns(RuntimeWarning, match="without the run's value of ema_weights;"):
        assert dectool.run(train, n=2, **CRASH).values[1] == pytest.approx((210, 10.5))


def test_a_number_cannot_be_registered():
    with pytest.raises(ArgumentTypeError, match=r"register\(best=...\) got a float"):
        dectool.run(lambda comm: create(comm)[1].register(best=0.0), n=1)


def test_common_streams_stay_common_and_own_ones_do_not_repeat():
    drawn = {}

    def train(comm):
        model, optimizer = create(comm)
        torch.manual_seed(comm.rank)
        random.seed(0)
        common, own = torch.Generator().manual_seed(0), np.random.default_rng(comm.rank)
        optimizer.register(common=common, own=own)
        for step in comm.steps(20):
            alike = random.random(), torch.rand((), generator=common).item()
            apart = torch.rand(()).item(), own.random(), comm.rng("own").random()
            drawn[comm.rank, step] = (*alike, comm.rng("coin", shared=True).random()), apart
            take_step(model, optimizer)

    dectool.run(train, n=2, **CRASH)
    assert (1, 10) not in drawn
    assert all(drawn[1, step][0] == drawn[0, step][0] for step in range(14, 20))
    values = [value for _, apart in drawn.values() for value in apart]
    assert len(set(values)) == len(values)


@pytest.mark.parametrize("resumes", ["a step early", "without the optimizer"])
def test_a_script_that_resumes_elsewhere_rejoins_at_the_line_of_the_others(resumes):
    saved = SimpleQueue()  # ranks share it, as they would a file

    def train(comm):
        model, optimizer = create(comm)
        start, means = 0, {}
        if comm.restarts:
            start = 4 if resumes == "a step early" else 5
            if resumes == "a step early":
                optimizer.load_state_dict(saved.get_nowait())
        for count, step in enumerate(range(start, 20)):  # noqa: B007 (counts from the restart)
            take_step(model, optimizer)
            means[step] = comm.allreduce(float(step))
            if (comm.rank, step) == (0, 4):
                saved.put(optimizer.state_dict())
        return means, model.weight.item()

    (means, weight), (_, other) = dectool.run(train, n=2, **CRASH).values
    assert means == {step: step for step in range(20)}
    assert weight == other == 20


@pytest.mark.parametrize(
    ("changes", "match"),
    [
        ({"dtype": torch.float64}, "in torch.float64"),
        ({"kind": torch.optim.Adam}, "optimizer Adam"),
    ],
)
def test_another_dtype_or_optimizer_cannot_join(changes, match):
    def train(comm):
        model, optimizer = create(comm, **(changes if comm.restarts else {}))
        for _ in range(20):
            take_step(model, optimizer)

    with pytest.raises(ContractError, match=f"rank 1 cannot join with .*{match}"):
        dectool.run(train, n=2, **CRASH)
