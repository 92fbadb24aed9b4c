"""A checkpoint or a state dict restores a value as it is, or refuses it before it is written."""

import dataclasses
import enum
import io
import threading
from collections import defaultdict, deque
from typing import Any

import numpy as np
import pytest
import torch

import dectool
from dectool import optim
from dectool.algorithms import Algorithm, State
from dectool.errors import AdviceWarning, ArgumentError, ArgumentTypeError
from dectool.optim._engine import _snapshot

pytestmark = pytest.mark.slow


class Phase(enum.IntEnum):
    WARM = 1


class Count(int):
    pass


class Table(dict):
    pass


class Holder:
    def __init__(self, **state):
        self.state = state

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


@dataclasses.dataclass(frozen=True)
class Keeper(optim.Strategy):
    box: Any = dataclasses.field(repr=False)
    kinds = {"box": "shared"}  # noqa: RUF012

    def init(self, r):
        return State(box=self.box)

    def step(self, r, s):
        return s


def create(comm, strategy):
    x = torch.nn.Parameter(torch.zeros(2))
    return optim.DistributedOptimizer(torch.optim.SGD([x], lr=1.0), comm, strategy)


def step(optimizer):
    optimizer.zero_grad()
    x = optimizer.param_groups[0]["params"][0]
    (x - 1).square().sum().backward()
    optimizer.step()


def reload(state):
    torch.save(state, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def list_changed():
    base = np.zeros(3)
    return {
        "number": Count(1),
        "mask": np.ma.array([1.0, 2.0], mask=[True, False]),
        "subclass": Table(k=1),
        "factory": defaultdict(lambda: 7),
        "views": [base[:2], base[1:]],
        "function": print,
        "lock": threading.Lock(),
    }


@pytest.mark.parametrize("way", ["strategy", "registered", "keyword"])
def test_a_value_that_would_change_on_one_rank_leaves_the_checkpoint(tmp_path, way):
    def train(comm):
        boxes = {"strategy": {}, "registered": {}, "keyword": {}}
        optimizer = create(comm, Keeper(boxes["strategy"]))
        optimizer.register(registered=boxes["registered"])
        step(optimizer)
        optim.save(tmp_path, optimizer, step=1)
        for name, value in list_changed().items():
            boxes[way].clear()
            boxes[way].update({name: value} if comm.rank else {})
            with pytest.raises(ArgumentTypeError, match=f"{way}.*{name}"):
                optim.save(tmp_path, optimizer, step=2, keyword=boxes["keyword"])
        return optim.load(tmp_path, optimizer)

    assert dectool.run(train, n=2).values == [{"step": 1}] * 2


def test_other_ways_to_save_refuse_too(tmp_path):
    def train(comm):
        optimizer = create(comm, optim.AWC())
        with pytest.raises(ArgumentTypeError, match=r"early\[0\] has the type Parameter"):
            optimizer.register(early=[torch.nn.Parameter(torch.ones(1))])
        for value in (Count(1), print):
            optimizer.register(holder=Holder(field=value))
            with pytest.raises(ArgumentTypeError, match=r"holder.*field"):
                optim.save(tmp_path, optimizer)
            with pytest.raises(ArgumentTypeError, match=r"strategy.*box"):
                create(comm, Keeper(value)).state_dict()
        model = optim.DistributedDataParallel(torch.nn.Linear(1, 1), Keeper(print), comm=comm)
        sgd = torch.optim.SGD(model.parameters())
        model(torch.ones(1)).backward()
        sgd.step()
        with pytest.raises(ArgumentTypeError, match=r"strategy.*box"):
            sgd.state_dict()
        # The last resort of a run that has ended keeps the weights.
        with pytest.warns(RuntimeWarning, match="lacks the strategy's state"):
            _snapshot.save(model.optimizers[0]._stepper, tmp_path / "last.pt")
        assert torch.equal(torch.load(tmp_path / "last.pt")["model"]["bias"], model.module.bias)

    dectool.run(train, n=1)


def test_usual_values_are_accepted(tmp_path):
    def train(comm):
        optimizer = create(comm, optim.AWC())
        schedulers = torch.optim.lr_scheduler
        stages = [schedulers.LinearLR(optimizer), schedulers.MultiStepLR(optimizer, [3])]
        scheduler = schedulers.SequentialLR(optimizer, stages, [1])
        ema = torch.optim.swa_utils.AveragedModel(torch.nn.BatchNorm1d(2))
        counts = Table(by_class=defaultdict(lambda: 7))
        optimizer.register(ema=ema, counts=counts, p=torch.nn.Parameter(torch.ones(1)))
        step(optimizer)
        scheduler.step()
        counts["by_class"]["cat"] += 1
        counts["loss"] = loss = ema.module.weight.sum()
        optim.save(tmp_path, optimizer, scheduler=scheduler, loss=loss, shape=loss.shape, net=ema)
        counts["by_class"].clear()
        optim.load(tmp_path, optimizer, scheduler=scheduler, net=ema)
        return counts["by_class"]["cat"], counts["by_class"]["dog"]

    assert dectool.run(train, n=1).values == [(8, 7)]


@pytest.mark.parametrize("part", [np.ones(2), torch.ones(2), [1], {"k": deque([1])}, {1, 2}])
def test_enums_and_parts_that_are_one_object_are_restored(tmp_path, part):
    def train(comm):
        box = {"first": (0, {3, (4, 5)}, part), "equal": [Phase.WARM], "second": [part]}
        optimizer = create(comm, Keeper(box))
        optimizer.register(box=box)
        step(optimizer)
        optim.save(tmp_path, optimizer, keyword=box)
        loaded, resumed = create(comm, Keeper(None)), create(comm, Keeper(None))
        loaded.load_state_dict(reload(optimizer.state_dict()))
        step(loaded)
        resumed.register(box=(registered := {}))
        keyword = optim.load(tmp_path, resumed)["keyword"]
        for copy in (keyword, registered, resumed._state.box, loaded._state.box):
            assert copy["first"][2] is copy["second"][0] is not part
            assert copy["equal"][0] is Phase.WARM

    dectool.run(train, n=1)


class Aliased(Algorithm):
    """Writes to an array and a list under one name, and reads them under another."""

    def init(self, comm, x, grad):
        total, log = np.zeros_like(x), []
        return State(x=x, total=total, log=log, same=(total, log))

    def step(self, comm, s, grad):
        s.total[:] += grad(s.x)
        s.log.append(1)
        return s.replace(x=s.x - 0.1 * s.same[0] / len(s.same[1]))


def test_an_algorithm_that_writes_through_an_alias_resumes_exactly(tmp_path):
    def train(comm, start):
        optimizer = create(comm, Aliased())
        if start:
            optim.load(tmp_path, optimizer)
        for k in range(start, 6):
            if k == 3:
                optim.save(tmp_path, optimizer)
            step(optimizer)
        return optimizer.param_groups[0]["params"][0].tolist()

    expected = dectool.run(train, n=1, args=(0,)).values
    assert dectool.run(train, n=1, args=(3,)).values == expected


def test_the_state_of_another_strategy_is_dropped_only_on_request_or_in_a_script():
    def train(comm):
        first, second = create(comm, optim.DiLoCo(2)), create(comm, optim.DiLoCo(3))
        step(first)
        saved = first.state_dict()
        with pytest.raises(ArgumentError, match=r"delete state_dict\['distributed'\]"):
            second.load_state_dict(saved)
        second.load_state_dict({key: saved[key] for key in ("state", "param_groups")})
        net = torch.nn.Linear(2, 1, bias=False)
        model = optim.DistributedDataParallel(net, optim.DiLoCo(3), comm=comm)
        sgd = torch.optim.SGD(model.parameters())
        sgd.load_state_dict(saved)
        with pytest.warns(AdviceWarning, match="the strategy starts anew"):
            model(torch.ones(2)).backward()

    dectool.run(train, n=1)
