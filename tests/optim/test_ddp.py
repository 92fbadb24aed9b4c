"""optim.DistributedDataParallel trains as a hand-wrapped optimizer does."""

import copy
import gc
import pickle

import pytest
import torch

import dectool
from dectool import optim
from dectool.errors import ArgumentError
from dectool.optim._parsing import parse_strategy as named


def train(comm, strategy, way, steps=range(5), saved=None):
    torch.manual_seed(comm.rank)
    model = linear = torch.nn.Linear(3, 2)
    if way == "model first":
        model = optim.DistributedDataParallel(model, strategy, comm)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    if way == "optimizer first":
        model = optim.DistributedDataParallel(model, strategy, comm)
    elif way == "by hand":
        optimizer = optim.DistributedOptimizer(optimizer, comm, strategy, model, sync="backward")
    parts = linear, optimizer, scheduler
    for part, state in zip(parts, saved[comm.rank] if saved else (), strict=False):
        part.load_state_dict(state)
    for step in steps:

        def closure(step=step):
            optimizer.zero_grad()
            model(torch.full((3,), 1.0 + step * comm.rank)).square().sum().backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)

        optimizer.step(closure)
        scheduler.step()
    return [part.state_dict() for part in parts]


def weights(*args):
    return [states[0]["weight"].tolist() for states in dectool.run(train, 3, args=args).values]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [optim.AllReduce(), optim.AWC(), optim.DiLoCo(2)], ids=repr)
def test_it_equals_the_wrapped_optimizer_and_resumes_from_plain_state_dicts(strategy):
    expected = weights(strategy, "by hand")
    for way in ("model first", "optimizer first"):
        assert weights(strategy, way) == expected
        saved = dectool.run(train, 3, args=(strategy, way, range(3))).values
        assert weights(strategy, way, range(3, 5), saved) == expected


def test_gradient_all_reduce_needs_no_optimizer():
    def program(comm):
        model = optim.DistributedDataParallel(torch.nn.Linear(1, 1), optim.AllReduce(), comm)
        model(torch.tensor([2.0 * comm.rank])).backward()
        return model.module.weight.grad.item()

    assert dectool.run(program, 2).values == [1.0, 1.0]


@pytest.mark.parametrize("strategy", [optim.AllReduce(), optim.ATC()], ids=repr)
def test_a_wrapper_that_is_replaced_after_a_skipped_step_may_live_on_one_rank(strategy):
    def program(comm, keeping):
        torch.manual_seed(0)
        linear = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(linear.parameters(), lr=0.1)
        model = optim.DistributedDataParallel(linear, strategy, comm)
        kept = []
        for step in range(4):
            optimizer.zero_grad()
            model(torch.tensor([1.0 + comm.rank])).square().backward()
            if step == 1:
                kept += [model] if comm.rank in keeping else []
                model = optim.DistributedDataParallel(linear, strategy, comm)
                gc.collect()
            else:
                optimizer.step()
        return linear.weight.item()

    expected = dectool.run(program, 2, args=([],)).values
    assert dectool.run(program, 2, args=([1],)).values == expected


def test_given_optimizers_are_taken_over_at_once_and_no_others():
    def program(comm):
        linear = torch.nn.Linear(1, 1)
        used, stale = (torch.optim.SGD(linear.parameters(), lr=0.1) for _ in range(2))
        model = optim.DistributedDataParallel(linear, optim.AllReduce(), comm, optimizers=[used])
        before = list(model.optimizers)
        model(torch.ones(1))
        assert [one.param_groups is used.param_groups for one in model.optimizers] == [True]
        assert model.optimizers == before
        with pytest.raises(ArgumentError, match="trains no parameter"):
            optim.DistributedDataParallel(
                torch.nn.Linear(1, 1), optim.AllReduce(), comm, optimizers=[stale]
            )

    dectool.run(program, n=2)


def test_copies_have_their_own_parameters():
    def program(comm):
        model = optim.DistributedDataParallel(torch.nn.Linear(1, 1), optim.AWC(), comm)
        optimizer = torch.optim.SGD(model.parameters())
        expected = model(torch.ones(1))
        for other in (copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
            assert other(torch.ones(1)) == expected
            other(torch.ones(1)).backward()
        return optimizer.param_groups[0]["params"][0].grad

    assert dectool.run(program, 2).values == [None, None]


def test_a_strategy_inside_pytorchs_ddp_of_all_ranks_is_refused():
    from torch.testing._internal.distributed.fake_pg import FakeStore

    def program(comm):
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
        optim.DistributedOptimizer(torch.optim.SGD(model.parameters()), comm, optim.AWC(), model)

    torch.distributed.init_process_group("fake", store=FakeStore(), rank=0, world_size=2)
    try:
        with pytest.raises(dectool.errors.UnsupportedOperation, match="whatever the strategy"):
            dectool.run(program, 2)
    finally:
        torch.distributed.destroy_process_group()


def test_a_model_inside_pytorchs_ddp_gets_a_warning():
    def program(comm):
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
        with pytest.warns(RuntimeWarning, match="inside PyTorch's DistributedDataParallel"):
            optim.DistributedOptimizer(
                torch.optim.SGD(model.parameters()), comm, optim.AWC(), model
            )

    dist = torch.distributed
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        dectool.run(program, 1)
    finally:
        dist.destroy_process_group()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("allreduce", optim.AllReduce()),
        ("all-reduce:compressor=cast:float16", optim.AllReduce(compressor="cast:float16")),
        ("DiLoCo:every=50,lr=0.5", optim.DiLoCo(50, 0.5)),
        ("local_sgd:4", optim.LocalSGD(4)),
        ("atc:overlap=true", optim.ATC(overlap=True)),
        ("per_node:diloco:every=3", optim.PerNode(optim.DiLoCo(3))),
        ("extra:lr=1.0", dectool.algorithms.EXTRA(lr=1.0)),
    ],
)
def test_strategies_by_name(text, expected):
    assert repr(named(text, 4, 2)) == repr(expected)


@pytest.mark.parametrize(
    ("text", "message"),
    [("dilco", "diloco"), ("localsgd", "every is required"), ("awc:evry=1", "unknown parameter")],
)
def test_wrong_names_say_what_is_right(text, message):
    with pytest.raises(ArgumentError, match=message):
        named(text, 4, 2)
