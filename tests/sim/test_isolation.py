"""Isolation of simulated ranks: each has its own copy of the arguments, as processes do."""

import argparse
import copy
import dataclasses
import functools
import random
from collections import OrderedDict, defaultdict, deque, namedtuple
from concurrent.futures import ThreadPoolExecutor
from random import random as draw

import numpy as np
import pytest
import scipy.sparse as sp
import torch

import dectool
from dectool.errors import ArgumentTypeError, BackendError
from tests.sim import given

START = np.zeros(3)
LARGE = np.zeros((100, 100), order="F")
MODEL = torch.nn.Linear(2, 1)
CHANCE = np.random.default_rng(0)
OPTIONS = argparse.Namespace(rank=-1)
LAYERS = [np.zeros(2), np.zeros(1)]
Pair = namedtuple("Pair", "a b")
counter = 0


def wander(comm, x):
    """Change x in place, with others in between."""
    for _ in range(3):
        x += comm.rank + 1
        comm.allreduce(1.0)
    return float(x.reshape(-1)[0])


class Holder:
    rate = np.zeros(1)

    def __init__(self):
        self.x = np.zeros(2)
        self.log = []

    def __call__(self, comm):
        self.log.append(comm.rank)
        return wander(comm, self.x)

    def by_class(self, comm):
        return wander(comm, self.rate)


class Config(dict):
    pass


@dataclasses.dataclass(slots=True, frozen=True)
class Slotted:
    x: np.ndarray


def with_default(comm, x=np.zeros(2)):  # noqa: B008
    return wander(comm, x)


def with_keyword(comm, *, x=np.zeros(2)):  # noqa: B008
    return wander(comm, x)


def helper(comm):
    return wander(comm, START)


def closure():
    x = np.zeros(2)

    def inner(comm):
        return wander(comm, x)

    return lambda comm: inner(comm) if x[0] == 0.0 else None


def counting(comm):
    global counter
    for _ in range(3):
        counter += comm.rank + 1
        comm.allreduce(1.0)
    return float(counter)


def counting_outside():
    count = 0

    def add(number):
        nonlocal count
        count += number

    def program(comm):
        for _ in range(3):
            add(comm.rank + 1)
            comm.allreduce(1.0)
        return float(count)

    return program


def by_options(comm):
    OPTIONS.rank = comm.rank
    comm.allreduce(1.0)
    return 3.0 * (OPTIONS.rank + 1)


def by_model(comm):
    with torch.no_grad():
        MODEL.weight.zero_()
        MODEL.weight.add_(0.0)
        for _ in range(3):
            MODEL.weight.add_(comm.rank + 1)
            comm.allreduce(1.0)
        return MODEL.weight[0, 0].item()


PROGRAMS = {
    "a global": lambda comm: wander(comm, START),
    "a global, by a helper": lambda comm: helper(comm),
    "a large global": lambda comm: wander(comm, LARGE),
    "a global of a module": lambda comm: wander(comm, given.START),
    "a helper of a module": given.wander,
    "in a list": lambda comm: wander(comm, LAYERS[0]),
    "a closure": closure(),
    "a default": with_default,
    "a default by name": with_keyword,
    "an object": Holder(),
    "a method": Holder().__call__,
    "of a class": Holder().by_class,
    "a partial": functools.partial(wander, x=np.zeros(2)),
    "a name that is assigned": counting,
    "an outer name that is assigned": counting_outside(),
    "options": by_options,
    "a model": by_model,
}
ARGUMENTS = {
    "an array": (np.zeros(2), lambda x: x),
    "a large array": (np.zeros((99, 99)), lambda x: x),
    "a list": ([1, [np.zeros(2)]], lambda x: x[1][0]),
    "a dict": ({"w": np.zeros(2)}, lambda x: x["w"]),
    "a state_dict": (OrderedDict(w=torch.zeros(2)), lambda x: x["w"]),
    "a defaultdict": (defaultdict(list, w=[np.zeros(2)]), lambda x: x["w"][0]),
    "a subclass of dict": (Config(w=np.zeros(2)), lambda x: x["w"]),
    "an object with slots": (Slotted(np.zeros(2)), lambda x: x.x),
    "a tuple": ((np.zeros(2), 1), lambda x: x[0]),
    "a named tuple": (Pair(np.zeros(2), 1), lambda x: x.a),
    "an object": (Holder(), lambda x: x.x),
    "a tensor": (torch.zeros(2), lambda x: x),
    "a large tensor": (torch.zeros(99, 99), lambda x: x),
    "a half tensor": (torch.zeros(99, 99, dtype=torch.bfloat16), lambda x: x),
    "a sparse matrix": (sp.csr_array(np.ones((2, 2)) - 1 + np.eye(2)), lambda x: x.data),
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_each_rank_has_its_own(name):
    for _ in range(2):  # and the caller's is as before
        assert dectool.run(PROGRAMS[name], 3).values == [3.0, 6.0, 9.0]
    assert not START.any()
    assert counter == 0
    assert OPTIONS.rank == -1


@pytest.mark.parametrize("name", ARGUMENTS)
def test_each_rank_has_its_own_arguments(name):
    argument, inside = ARGUMENTS[name]
    first = float(inside(argument).reshape(-1)[0])
    got = dectool.run(lambda comm, x: wander(comm, inside(x)), 3, args=[argument]).values
    assert got == [first + 3.0, first + 6.0, first + 9.0]
    assert float(inside(argument).reshape(-1)[0]) == first


@pytest.mark.slow
def test_what_belongs_together_stays_together():
    """An optimizer steps the parameters of the model that was copied with it."""
    model = torch.nn.Sequential(torch.nn.Linear(99, 99), torch.nn.Linear(99, 1))
    sgd = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    before = copy.deepcopy(model.state_dict())

    def train(comm, seed):
        for _ in range(3):
            sgd.zero_grad()
            model(torch.full((1, 99), seed + 1.0)).sum().backward()
            sgd.step()
            comm.allreduce(1.0)
        return [p.detach().clone() for p in model.parameters()]

    together = dectool.run(lambda comm: train(comm, comm.rank), 2).values
    for rank in range(2):
        (alone,) = dectool.run(train, 1, args=[rank]).values
        for one, other in zip(together[rank], alone, strict=True):
            assert torch.equal(one, other)
    assert not torch.equal(together[0][0], together[1][0])
    assert all(torch.equal(before[name], now) for name, now in model.state_dict().items())


def test_generators_that_a_script_has_made_are_copied_as_they_are():
    expected = copy.deepcopy(CHANCE).random(3).tolist()

    def program(comm):
        drawn = []
        for _ in range(3):
            drawn.append(CHANCE.random())
            comm.allreduce(1.0)
        return drawn

    assert dectool.run(program, 3).values == [expected] * 3


def test_a_function_taken_out_of_random_draws_from_the_generator_of_the_rank():
    def taken(comm):
        comm.allreduce(1.0)
        return draw()

    def plain(comm):
        comm.allreduce(1.0)
        return random.random()

    values = dectool.run(taken, 3).values
    assert values == dectool.run(plain, 3).values
    assert len(set(values)) == 3
    assert draw.__self__ is random._inst


def test_lists_and_dicts_collect_results():
    order, found, layers = [], {}, [np.zeros(1)]
    holder = Holder()

    def program(comm):
        for _ in range(2):
            order.append((comm.now(), comm.rank))
            layers[0] += 1.0
            layers.append(layers[0].copy())
            comm.elapse(1.0 + comm.rank)
            comm.allreduce(1.0)
        found[comm.rank] = layers[0]
        holder(comm)

    dectool.run(program, 2)
    assert sorted(order) == [(0.0, 0), (0.0, 1), (2.0, 0), (2.0, 1)]
    assert found == {0: 2.0, 1: 2.0}
    assert [x.item() for x in layers] == [0.0, 1.0, 1.0, 2.0, 2.0]
    assert holder.log == [0, 1]

    def again(comm):
        found[comm.rank] = np.full(1, 5.0)

    dectool.run(again, 2)
    assert found == {0: 5.0, 1: 5.0}


def test_containers_in_an_object_are_copied_with_it():
    class Trainer:
        def __init__(self):
            self.history, self.recent, self.seen = {"loss": []}, deque([9], maxlen=1), set()

        def fit(self, comm):
            self.history["loss"].append(comm.rank)
            self.recent.append(comm.rank)
            self.seen.add(comm.rank)
            comm.barrier()
            return self.history["loss"], list(self.recent), self.seen

    trainer, expected = Trainer(), [([0], [0], {0}), ([1], [1], {1})]
    assert dectool.run(trainer.fit, 2).values == expected
    assert vars(trainer) == vars(Trainer())
    assert dectool.run(lambda comm: trainer.fit(comm), 2).values == expected


@pytest.mark.parametrize("operation", ["allreduce", "iallreduce", "neighbor_allreduce"])
def test_a_communicator_used_from_another_thread_raises(operation):
    def program(comm):
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(getattr(comm, operation), 1.0).exception()

    for rank, error in enumerate(dectool.run(program, 2).values):
        assert isinstance(error, BackendError)
        assert f"rank {rank} used its communicator from thread" in str(error)


def test_what_nobody_can_write_is_shared():
    x = np.zeros(3)
    x.flags.writeable = False
    assert all(mine is x for mine in dectool.run(lambda comm: x, 3).values)


@pytest.mark.slow
def test_ten_thousand_ranks_share_what_they_only_read():
    """80 GB, if each had a copy at once."""
    data = np.zeros((10_000, 100))

    def program(comm):
        row = data[comm.rank]
        row += comm.rank
        return data[comm.rank - 1, 0] + row[0]

    assert dectool.run(program, 10_000).values == list(range(10_000))


def test_a_model_that_cannot_be_copied_is_refused():
    model = torch.nn.Linear(1, 1)
    model.file = open(__file__)  # noqa: SIM115
    with model.file, pytest.raises(ArgumentTypeError, match="Linear used by the program"):
        dectool.run(lambda comm: model(torch.ones(1)), 2)


def test_there_may_be_more_copies_than_mappings(monkeypatch):
    monkeypatch.setattr("dectool.sim._copy_on_write._MOST", 3)
    result = dectool.run(wander, backend="sim", n=6, args=(LARGE,))
    assert result.values == [3.0 * (rank + 1) for rank in range(6)]
    assert not LARGE.any()


def test_what_nobody_changes_is_shared_and_comes_home_as_a_copy():
    x = np.zeros((4, 2))
    result = dectool.run(lambda comm: [x[comm.rank], (x, {0: x})], backend="sim", n=4)
    for row, (whole, named) in result.values:
        assert not any(np.shares_memory(x, value) for value in (row, whole, named[0]))


def test_a_library_may_change_what_the_function_that_it_wraps_does_not():
    names = {"__name__": "numpy.decorators", "wraps": functools.wraps}
    exec(
        "def doubled(f):\n"
        "    @wraps(f)\n"
        "    def wrapper(comm, x):\n"
        "        x *= 2\n"
        "        return f(comm, x)\n"
        "    return wrapper\n",
        names,
    )

    def program(comm, x):
        return comm.allreduce(x)

    x = np.ones(2)
    result = dectool.run(names["doubled"](program), backend="sim", n=3, args=(x,))
    assert [value.tolist() for value in result.values] == [[2.0, 2.0]] * 3
    assert x.tolist() == [1.0, 1.0]
