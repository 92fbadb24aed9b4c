"""A generator has a stream for each rank, wherever the user's code keeps it."""

import functools
import itertools
import types
from dataclasses import dataclass

import numpy as np
import pytest

import dectool
from dectool import problems
from dectool._user_code._generators import OwnGenerators
from dectool._user_code._walk import find_reachable
from dectool.algorithms import Algorithm, State
from dectool.errors import ArgumentError

PROBLEM = problems.Quadratic.random(3, 2, seed=0)


@dataclass(slots=True)
class InSlot:
    value: object


def in_attribute(get):
    space = types.SimpleNamespace(get=get)
    return lambda: space.get()


def in_slot(get):
    holder = InSlot(get)
    return lambda: holder.value()


def in_function_attribute(get):
    def function():
        return function.get()

    function.get = get
    return function


def behind_getitem(get):
    class Items:
        def __getitem__(self, key):
            return get()

    items = Items()
    return lambda: items[0]


def behind_next(get):
    class Stream:
        def __next__(self):
            return get()

    stream = Stream()
    return lambda: next(stream)


def behind_init(get):
    class Made:
        def __init__(self):
            self.value = get()

    return lambda: Made().value


def in_python_generator(get):
    stream = (get() for _ in itertools.repeat(0))
    return lambda: next(stream)


def in_set(get):
    holder = frozenset([get])
    return lambda: next(iter(holder))()


def in_object_array(get):
    holder = np.array([get], object)
    return lambda: holder[0]()


def in_cache(get):
    return functools.cache(get)


PLACES = [
    in_attribute, in_slot, in_function_attribute, behind_getitem, behind_next, behind_init,
    in_python_generator, in_set, in_object_array, in_cache,
]  # fmt: skip


@dataclass(frozen=True, slots=True)
class AddNoise(Algorithm):
    get: object

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        return State(x=s.x + self.get[0]().normal(size=2))


def test_a_generator_is_found_behind_any_two_places():
    rng = np.random.default_rng(0)
    for outer, inner in itertools.product(PLACES, repeat=2):
        assert any(one is rng for one in find_reachable(outer(inner(lambda: rng)))), (outer, inner)


@pytest.mark.filterwarnings("ignore:AddNoise")  # it runs rank by rank, and may advance an iterator
@pytest.mark.parametrize("place", PLACES)
def test_each_rank_has_its_own_seeded_stream(place):
    rng = np.random.default_rng(0)
    algorithm = AddNoise((place(lambda: rng),))
    first, second, simulated = (
        dectool.solve(algorithm, PROBLEM, steps=2, backend=backend).x
        for backend in ("stacked", "stacked", "sim")
    )
    assert len({*first[:, 0]}) == 3
    np.testing.assert_array_equal(first, second)
    np.testing.assert_array_equal(first, simulated)


def test_generators_of_the_first_pass_keep_their_positions():
    old, new = np.random.default_rng(0), np.random.default_rng(1)
    stored = OwnGenerators([old], 0).save()
    expected = old.random()
    for code in ([InSlot(new), old], [old, InSlot(new)]):
        OwnGenerators(code, 0).restore(stored)
        assert old.random() == expected


def test_a_stored_state_without_a_generator_is_refused():
    stored = OwnGenerators([np.random.RandomState(0)], 0).save()
    with pytest.raises(ArgumentError, match="states of 1 random generators that do not match"):
        OwnGenerators([np.random.default_rng(0)], 0).restore(stored)
