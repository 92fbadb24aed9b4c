"""Registered objects in optim.save and optim.load."""

import gc
import random
import weakref

import numpy as np
import pytest
import torch

import dectool
from dectool import optim, sim
from dectool.errors import ArgumentError
from dectool.optim._checkpoint import _state
from dectool.optim._engine._registry import get_registry

pytestmark = pytest.mark.slow


class Holder:
    def __init__(self, **state):
        self.state = state
        self.loads = 0

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state
        self.loads += 1


def create(comm):
    x = torch.nn.Parameter(torch.zeros(1))
    return optim.DistributedOptimizer(torch.optim.SGD([x], lr=1.0), comm, optim.AWC())


def step(optimizer):
    optimizer.param_groups[0]["params"][0].sum().backward()
    optimizer.step()


def create_generators():
    return {
        "a": np.random.default_rng(0),
        "b": np.random.RandomState(0),
        "c": random.Random(0),
        "d": torch.Generator().manual_seed(0),
    }


def draw(generators):
    *others, last = generators.values()
    return [*(rng.random() for rng in others), torch.rand(1, generator=last).item()]


@pytest.mark.parametrize(("n", "is_late"), [(2, False), (2, True), (3, False)])
def test_objects_are_restored_in_place(tmp_path, n, is_late):
    def save(comm):
        optimizer = create(comm)
        generators = create_generators()
        seen = {"rank": comm.rank}
        ema = Holder(x=torch.full((2,), comm.rank + 1.0))
        optimizer.register(seen=seen, ema=ema, total=np.full(2, comm.rank + 5), **generators)
        for _ in range(comm.rank + 1):
            draw(generators)
        step(optimizer)
        optim.save(tmp_path, optimizer, seen=seen)
        return draw(generators)

    def load(comm):
        optimizer = create(comm)
        generators = create_generators()
        objects = {"seen": {"stale": 0}, "ema": Holder(), "total": np.zeros(2, int)}
        if not is_late:
            optimizer.register(**objects, **generators)
        rest = optim.load(tmp_path, optimizer)
        optimizer.register(**objects, **generators)
        source = comm.rank % 2
        assert objects["seen"] == rest["seen"] == {"rank": source}
        assert objects["ema"].state["x"].tolist() == [source + 1.0] * 2
        assert objects["ema"].loads == 1
        assert objects["total"].tolist() == [source + 5] * 2
        return draw(generators)

    draws = dectool.run(save, n=2).values
    assert dectool.run(load, n=n).values == (draws if n == 2 else [draw(create_generators())] * 3)


def test_objects_that_a_load_leaves_alone(tmp_path, monkeypatch):
    class Trainer(Holder):
        _is_saved_by_framework = True

    def train(comm):
        optimizer = create(comm)
        trainer = Trainer(function=print)
        keyword = Holder(k=1)
        optimizer.register(trainer=trainer, keyword=keyword, late=[1])
        optim.save(tmp_path, optimizer, keyword=keyword)
        optim.load(tmp_path, optimizer, keyword=keyword)
        assert (trainer.loads, keyword.loads) == (0, 1)

    def resume(comm):
        optimizer = create(comm)
        optim.load(tmp_path, optimizer)
        step(optimizer)
        optimizer.register(late=(late := [2]))
        flatten = _state.flatten
        with monkeypatch.context() as patch:  # as in format 3
            patch.setattr(
                _state,
                "flatten",
                lambda tree: flatten({k: tree[k] for k in tree if k != "registered"}),
            )
            optim.save(tmp_path, optimizer)
        late.append(3)
        optim.load(tmp_path, optimizer)
        return late

    dectool.run(train, n=1)
    assert dectool.run(resume, n=1).values == [[2, 3]]


@pytest.mark.parametrize(
    ("objects", "message"),
    [
        ({"new": [1]}, "has no registered 'new'"),
        ({"rng": random.Random(0)}, "has no registered 'rng'"),
        ({"sized": np.ones(3)}, r"does not fit the registered 'sized' .* shape \[1\]"),
        ({"sized": torch.ones(3)}, "does not fit the registered 'sized'"),
    ],
)
def test_a_load_raises_for_an_object_that_it_cannot_restore(tmp_path, objects, message):
    def save(comm):
        optimizer = create(comm)
        optimizer.register(sized=np.ones(1))
        step(optimizer)
        optim.save(tmp_path, optimizer)

    def load(comm):
        optimizer = create(comm)
        optim.load(tmp_path, optimizer)
        optimizer.register(added=[1])  # as the messages advise
        optim.save(tmp_path / "next", optimizer)
        step(optimizer)
        step(optimizer)
        optimizer.register(**objects)
        with pytest.raises(ArgumentError, match=message):
            optim.load(tmp_path / "next", optimizer)
        return optimizer.param_groups[0]["params"][0].item()

    dectool.run(save, n=2)
    assert dectool.run(load, n=2).values == [-4.0] * 2  # the gradients add up


def test_each_start_of_a_rank_has_one_registry_which_ends_with_the_run():
    registries = []

    def train(comm):
        registry = get_registry(comm)
        assert not registry.capture()
        registries.append(weakref.ref(registry))
        optimizer = create(comm)
        optimizer.register(holder=(holder := Holder()))
        holder.comm = comm
        assert get_registry(comm._dup("other")) is registry
        for _ in comm.steps(8):
            step(optimizer)

    crash = sim.Crash(rank=1, at=2.5, restart_after=2.0)
    dectool.run(train, n=2, compute=sim.Constant(1.0), faults=[crash], missing="self")
    gc.collect()
    assert [reference() for reference in registries] == [None] * 3
