"""What dectool replaces in PyTorch behaves as the original for objects that it does not manage."""

import copy
import subprocess
import sys
from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.distributed.algorithms.join import Join, Joinable, JoinHook
from torch.distributed.checkpoint import DefaultLoadPlanner, DefaultSavePlanner
from torch.optim.lr_scheduler import ExponentialLR, LRScheduler

import dectool
from dectool import optim
from dectool._utils import _patches
from tests import patches

ROWS = patches.list_rows(_patches)

STAGES = {
    "import dectool": set(),
    "from dectool import optim": {"LOADED_STATE", "OPTIMIZER_REGISTRY", "SCHEDULER_REGISTRY"},
    "from tests.optim.test_patches import *; dectool.run(train_optimizer, 2)": {
        *("UNSCALING", "SAVE_PLANNER")
    },
    "dectool.run(train, 2)": {
        *("SAVED_STATE", "BACKWARD", "UNSCALING", "SKIPPED_STEPS", "CONVERSIONS"),
        *("JOIN", "LOAD_PLANNER"),
    },
    "import dectool.compat.bagua.torch_api": {"BAGUA"},
}
"""Statements that run in turn, each with the rows of the table that it applies."""

FIND_PATCHES = """
import sys
import numpy.random
import torch, torch._dynamo, torch.distributed.algorithms.join, torch.distributed.checkpoint
from tests.patches import Snapshot, _patches, find_rows, list_rows

torch.optim.SGD([torch.zeros(1)]).step()
snapshot, rows = Snapshot("torch", "os", "random"), list_rows(_patches)
for statement in sys.argv[1:]:
    exec(statement)
    changes = snapshot.take_changes().items()
    found = [find_rows(rows, owner, name) or {path} for path, (owner, name, _) in changes]
    print(*set().union(*found))
"""


def train_optimizer(comm):
    module = nn.Linear(3, 5)
    sgd = torch.optim.SGD(module.parameters(), lr=0.1)
    optimizer = optim.DistributedOptimizer(sgd, comm, optim.AWC(), module)
    module(torch.randn(3)).sum().backward()
    optimizer.step()


def train(comm):
    """Train in all ways that patch PyTorch, and keep a wrapper."""
    train_optimizer(comm)
    model = optim.DistributedDataParallel(nn.Linear(3, 5), optim.ATC(overlap=True), comm)
    model.sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    model(torch.randn(3)).sum().backward()
    model.sgd.step()
    model.state_dict()
    kept.append(model)


kept = []


@pytest.fixture(autouse=True, scope="module")
def finished_run():
    """Keep wrappers alive, since the patches return early if there are none."""
    dectool.run(train, 2)
    yield
    kept.clear()


@pytest.mark.slow
def test_what_changes_is_what_the_table_lists():
    command = [sys.executable, "-c", FIND_PATCHES, *STAGES]
    done = subprocess.run(command, capture_output=True, text=True)
    found = [set(line.split()) for line in done.stdout.splitlines()]
    assert found == [*STAGES.values()], done.stderr


def test_every_target_exists():
    assert patches.find_missing(ROWS) == []


def test_a_row_refuses_a_name_that_it_does_not_list():
    with pytest.raises(AssertionError, match="'eval' is not a target"):
        _patches.CONVERSIONS.set(nn.Module, "eval", None)


def plan_save(state, **options):
    """Return how many tensors each of two ranks writes, and the metadata."""
    planner = DefaultSavePlanner(**options)
    planner.set_up_planner(state, is_coordinator=True)
    plan = planner.create_local_plan()
    plans, metadata = planner.create_global_plan([plan, plan])
    assert planner.dedup_save_to_lowest_rank == options.get("dedup_save_to_lowest_rank", False)
    return [len(one.items) for one in plans], metadata


def test_the_save_planner_follows_its_argument():
    state = nn.Linear(3, 5).state_dict()
    assert plan_save(state)[0] == plan_save(state, dedup_save_to_lowest_rank=False)[0] == [1, 1]
    assert plan_save(state, dedup_save_to_lowest_rank=True)[0] == [2, 0]


@pytest.mark.parametrize(
    ("strategy", "writes"), [(optim.ATC(), [2, 0]), (optim.AllReduce(), [1, 1])]
)
def test_only_replicas_that_differ_are_saved_from_rank_0(strategy, writes):
    def program(comm):
        model = optim.DistributedDataParallel(nn.Linear(3, 5), strategy, comm)
        model(torch.ones(3))
        states = copy.deepcopy(model.state_dict()), nn.Linear(2, 7).state_dict()
        return [plan_save(state)[0] for state in states]

    assert dectool.run(program, 2).values[0] == [writes, [1, 1]]


@pytest.mark.parametrize("data", [None, "of another planner", {"version": 2}])
def test_the_load_planner_leaves_a_state_dict_as_it_is(data):
    state = {"param_groups": [{"lr": 0.1, "distributed": True}]}
    metadata = plan_save(state)[1]
    metadata = metadata if data is None else replace(metadata, planner_data=data)
    DefaultLoadPlanner().set_up_planner(state, metadata)
    assert state == {"param_groups": [{"lr": 0.1, "distributed": True}]}


class Comparable(torch.optim.SGD):
    """An optimizer without a hash, whose step takes keywords."""

    __hash__ = None

    def step(self, **keywords):
        super().step()
        return keywords


def test_an_optimizer_needs_no_hash_and_keeps_its_own_entries():
    x = nn.Parameter(torch.ones(1))
    optimizer, seen = Comparable([{"params": [x], "distributed": True}], lr=1.0), []
    x.sum().backward()
    optimizer.step()
    assert x.item() == 0
    state = optimizer.state_dict()
    assert state.keys() == {"state", "param_groups"}
    state["distributed"] = {"strategy": "its own"}
    optimizer.register_load_state_dict_pre_hook(lambda _, loaded: seen.append(loaded))
    optimizer.load_state_dict(state)
    assert seen == [state]


@pytest.mark.parametrize("factor", [1.0, float("inf")])
def test_a_scaler_passes_on_any_keyword_and_skips_an_overflow(factor):
    x = nn.Parameter(torch.ones(1))
    optimizer, scaler = Comparable([x], lr=1.0), torch.amp.GradScaler("cpu", 8.0)
    scaler.scale(factor * x.sum()).backward()
    keywords = {"state": 1, "scaler": 2}
    result = scaler.step(optimizer, **keywords)
    assert (result, x.item()) == ((keywords, 0) if factor == 1 else (None, 1))


def test_the_optimizer_of_a_scheduler_is_a_plain_attribute():
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=1.0)
    scheduler = ExponentialLR(optimizer, 0.5)
    assert vars(scheduler)["optimizer"] is scheduler.optimizer is optimizer
    del scheduler.optimizer
    assert not hasattr(scheduler, "optimizer")
    assert not hasattr(LRScheduler, "optimizer")


def test_backward_passes_and_casts_are_pytorchs():
    module = nn.Linear(1, 1)
    assert module.double() is module
    loss = module(torch.full((1,), 3.0, dtype=torch.float64)).sum()
    assert torch.autograd.grad(loss, module.weight, retain_graph=True)[0].item() == 3
    loss.backward()
    assert module.weight.grad.item() == 3
    with pytest.raises(RuntimeError, match="a second time"):
        loss.backward()


def test_join_serves_other_joinables(monkeypatch):
    class Counter(Joinable):
        join_device, join_process_group = torch.device("cpu"), object()

        def __init__(self):
            super().__init__()

        def join_hook(self, **options):
            self.options = options
            return JoinHook()

    monkeypatch.setattr(torch.distributed, "get_rank", lambda group: 0)
    counter = Counter()
    with Join([counter], False, limit=3):
        assert not counter._join_config.enable
    assert counter.options == {"limit": 3}
