"""Custom strategies whose state is a subclass of ``State``."""

import copy
from dataclasses import dataclass
from typing import ClassVar, Generic, TypeVar

import pytest
import torch

import dectool
from dectool import optim
from dectool.algorithms import State
from dectool.errors import ArgumentError
from dectool.fusion import Buckets
from dectool.testing.strategies import check_strategy


class Round(State):
    start: Buckets
    rounds: int

    def halfway(self, x):
        return 0.5 * (self.start + x)


@dataclass(frozen=True)
class HalfSteps(optim.Periodic[Round]):
    kinds: ClassVar = {"start": "anchor"}

    def init(self, r):
        return Round(start=r.snapshot())

    def outer(self, r, s):
        r.x = start = s.halfway(r.comm.allreduce(r.snapshot()))
        return s.replace(start=start)


@pytest.mark.slow
def test_the_state_keeps_its_class_through_checkpoints_and_new_parameters():
    check_strategy(HalfSteps(every=2))


def test_a_copy_keeps_its_class():
    assert type(copy.deepcopy(Round(rounds=1))) is Round


def test_replace_accepts_only_annotated_fields():
    assert dict(Round().replace(rounds=1)) == {"rounds": 1}
    assert dict(State().replace(ronds=1)) == {"ronds": 1}
    with pytest.raises(ArgumentError, match="Round has no field 'ronds'; did you mean 'rounds'"):
        Round().replace(ronds=1)


def test_kinds_accepts_only_annotated_fields():
    class Misspelled(HalfSteps):
        kinds: ClassVar = {"strat": "anchor"}

    def program(comm):
        sgd = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
        optim.DistributedOptimizer(sgd, comm, Misspelled(every=2))

    with pytest.raises(ArgumentError, match=r"Misspelled\.kinds: Round has no field 'strat'"):
        dectool.run(program, n=2)


def test_a_strategy_may_list_generic_as_its_first_base():
    T = TypeVar("T")

    class Own(Generic[T], optim.Strategy):
        def step(self, r, s):
            return s

    assert type(Own[int]().init(None)) is State
