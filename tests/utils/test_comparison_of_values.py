"""The comparison by which a checkpoint proves itself."""

import copy
import enum
from collections import OrderedDict, deque
from dataclasses import dataclass
from fractions import Fraction

import numpy as np
import pytest

from dectool._io._value_equality import find_difference


class Level(enum.IntEnum):
    LOW = 0


@dataclass
class Box:
    item: object


def _spawned():
    rng = np.random.default_rng(0)
    rng.spawn(1)
    return rng


def _labeled():
    entries = OrderedDict()
    entries.label = "a"
    return entries


_LIST = [1]
_ARRAY = np.zeros(4)
_PAIRS = {
    "enum": (Level.LOW, 0),
    "sign of zero": (0.0, -0.0),
    "dtype": (np.zeros(2, "i8"), np.zeros(2, "f8")),
    "mask": (np.ma.array([1], mask=[True]), np.ma.array([1], mask=[False])),
    "maxlen": (deque(maxlen=1), deque(maxlen=2)),
    "order of keys": ({1: 0, 2: 0}, {2: 0, 1: 0}),
    "attribute": (_labeled(), OrderedDict()),
    "field": (Box([float("nan"), 1]), Box([float("nan"), 2])),
    "spawns": (_spawned(), np.random.default_rng(0)),
    "fraction": (Fraction(1, 3), Fraction(1, 4)),
    "one list": ([_LIST, Box(_LIST)], [[1], Box([1])]),
    "function": (len, abs),
}


@pytest.mark.parametrize("name", _PAIRS)
def test_a_value_differs_from_a_similar_one_but_not_from_its_copy(name):
    for one, other in (_PAIRS[name], _PAIRS[name][::-1]):
        assert find_difference({"a": one}, {"a": copy.deepcopy(one)}, "s") is None
        assert "s['a']" in find_difference({"a": one}, {"a": other}, "s")


def test_arrays_must_overlap_alike():
    other = np.zeros(4)
    views = [_ARRAY[:3], _ARRAY[1:]]
    assert find_difference(views, [other[:3], other[1:]], "s") is None
    assert "s[0] and s[1] share memory" in find_difference(views, copy.deepcopy(views), "s")
    columns = [_ARRAY[::2], _ARRAY[1::2]]
    assert find_difference(columns, copy.deepcopy(columns), "s") is None
