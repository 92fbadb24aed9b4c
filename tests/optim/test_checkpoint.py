"""Checkpoints: a run that goes on from one ends with the bits of a run that never stopped."""

import functools
import itertools
import json

import pytest
import torch

import dectool
from dectool import algorithms, compression, optim, sim, topology
from dectool.errors import ArgumentError, ArgumentTypeError, DataError, UnsupportedOperation
from tests.optim.networks import RING, N, flat, run, samples, wrapped

pytest.importorskip("safetensors")

STEPS, STOP = 60, 30
EVERY_STEP = [
    optim.AllReduce(),
    optim.AllReduce(compressor="sign"),
    optim.ATC(),
    optim.ATC("minmax8"),
    optim.AWC(),
    optim.AWC("qsgd:127,norm=max"),
    optim.Hierarchical(),
    optim.SGP(),
    optim.GradientTracking(),
    optim.ExactDiffusion(),
    optim.CHOCO(compression.BlockTopK(8, 16)),
    optim.PowerSGD(1),
    optim.SPARTA(0.1),
]
OWN_STEPS = [
    (optim.QuasiGlobalMomentum(), "SGD"),
    (optim.DeMo(keep=2, chunk=4), "SGD"),
    (optim.OneBitAdam(warmup=20), "AdamW"),
]
IN_ROUNDS = [
    optim.LocalSGD(7),
    optim.SlowMo(7),
    optim.DiLoCo(7),
    optim.DiLoCo(7, topology=RING),
    optim.StreamingDiLoCo(14, fragments=2, delay=5),
    optim.StreamingDiLoCo(14, fragments=2, delay=5, compressor="qsgd:7,norm=max"),
    optim.EagerDiLoCo(7),
    optim.NoLoCo(7),
    optim.SparseLoCo(7, keep=4, chunk=16),
    optim.SparseLoCo(7, keep=4, chunk=16, delay=6),
    optim.DecoupledDiLoCo(7),
    optim.PerNode(optim.DiLoCo(7)),
]
ALGORITHMS = [
    algorithms.EXTRA(lr=1.0),
    algorithms.D2(lr=1.0),
    algorithms.ATCGradientTracking(lr=1.0),
    algorithms.LEAD(lr=1.0, compressor="qsgd:4"),
    algorithms.SlowMo(lr=1.0, period=7),
]
ASYNCHRONOUS = [
    optim.WindowAverage(),
    optim.ADPSGD(),
    optim.OverlapSGP(),
    optim.AsynchronousLocalSGD(7),
    optim.DecoupledDiLoCo(7, quorum=2),
    algorithms.AsynchronousModelAverage(lr=1.0),
    optim.PerNode(algorithms.AsynchronousModelAverage(lr=1.0)),
    optim.PerNode(optim.WindowAverage()),
]


def train(comm, folder, strategy, kind="SGD", begin=0, end=STEPS):
    """Train with all that a run may have: dropout, momentum, a scheduler, batches in epochs."""
    torch.set_num_threads(1)
    torch.manual_seed(comm.rank)
    layers = torch.nn.Linear(5, 7), torch.nn.Dropout(0.2), torch.nn.BatchNorm1d(7)
    model = torch.nn.Sequential(*layers, torch.nn.Tanh(), torch.nn.Linear(7, 3))
    momentum = {"momentum": 0.5} if kind == "momentum" else {}
    inner = getattr(torch.optim, "SGD" if momentum else kind)
    optimizer = optim.DistributedOptimizer(
        inner(model.parameters(), lr=0.05, **momentum), comm, strategy, model=model, check=False
    )
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [25, 40], gamma=0.5)
    batches = optim.loader(samples(), comm, batch_size=3)
    others = {"scheduler": scheduler, "batches": batches}
    if begin:
        assert optim.load(folder, optimizer, **others) == {"step": begin}
    epochs = itertools.chain.from_iterable(itertools.repeat(batches))
    for step, (x, y) in enumerate(itertools.islice(epochs, end - begin), start=begin + 1):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        scheduler.step()
        if step == STOP:
            optim.save(folder, optimizer, step=step, **others)
    return flat(model), model[2].running_mean.clone()


def both(folder, strategy, kind="momentum", **options):
    """Return the results of a run that never stopped, and of one that went on."""
    given = functools.partial(dectool.run, topology=RING, ranks_per_node=2, **options)
    whole = given(train, args=(str(folder), strategy, kind)).values
    return whole, given(train, args=(str(folder), strategy, kind, STOP)).values


def equal(whole, resumed):
    return all(
        torch.equal(a, b)
        for one, other in zip(whole, resumed, strict=True)
        for a, b in zip(one, other, strict=True)
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "kind"),
    [*((one, "momentum") for one in (*EVERY_STEP, *IN_ROUNDS, *ALGORITHMS)), *OWN_STEPS],
    ids=lambda one: one if isinstance(one, str) else repr(one)[:60],
)
def test_a_run_goes_on_bit_for_bit(tmp_path, strategy, kind):
    assert equal(*both(tmp_path, strategy, kind))


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ASYNCHRONOUS, ids=lambda one: one.name)
def test_an_asynchronous_run_goes_on_in_the_simulator(tmp_path, strategy):
    speeds = sim.PerRank({rank: 1.0 + 0.07 * rank for rank in range(N)})
    assert equal(*both(tmp_path, strategy, compute=speeds))


@pytest.mark.slow
def test_simultaneous_asynchronous_updates_keep_their_order(tmp_path):
    assert equal(*both(tmp_path, optim.AsynchronousLocalSGD(7), compute=sim.Constant(0.1)))


@pytest.mark.slow
@pytest.mark.parametrize("n", [2, 6])
@pytest.mark.parametrize("strategy", [optim.AllReduce(), optim.AWC(), optim.DiLoCo(5)])
def test_a_run_goes_on_with_other_ranks_from_the_mean(tmp_path, strategy, n):
    def begin(comm):
        model, optimizer = wrapped(comm, strategy)
        for _ in range(5):
            optimizer.zero_grad()
            (model(torch.ones(1, 5)) * comm.rank).sum().backward()
            optimizer.step()
        optim.save(tmp_path, optimizer)
        with optimizer.averaged():
            return flat(model), getattr(optimizer._state, "m", None) if optimizer._state else None

    def go_on(comm):
        model, optimizer = wrapped(comm, strategy)
        optim.load(tmp_path, optimizer)
        return flat(model), getattr(optimizer._state, "m", None) if optimizer._state else None

    mean, momentum = run(begin).values[0]
    for found, kept in run(go_on, topology=topology.ring(n)).values:
        torch.testing.assert_close(found, mean)
        assert momentum is None or torch.equal(kept.flats[0], momentum.flats[0])


def test_the_model_is_read_by_others(tmp_path):
    from safetensors.torch import load_file

    def train(comm):
        model, optimizer = wrapped(comm)
        optim.save(tmp_path, optimizer)
        return model.state_dict()

    weight = run(train).values[1]["0.weight"]
    assert torch.equal(load_file(tmp_path / "rank-0000.safetensors")["model.0.weight"], weight)


def test_what_cannot_be_stored_or_restored_is_named(tmp_path):
    def save(comm, **others):
        optim.save(tmp_path, wrapped(comm)[1], **others)

    def load(comm, strategy=None, folder=tmp_path, **others):
        optim.load(folder, wrapped(comm, strategy)[1], **others)

    def within(comm):
        _, optimizer = wrapped(comm)
        with optimizer.averaged():
            optim.save(tmp_path, optimizer)

    with pytest.raises(DataError, match="no complete checkpoint"):
        run(load)
    with pytest.raises(ArgumentTypeError, match="lock has type object"):
        run(functools.partial(save, lock=object()))
    with pytest.raises(UnsupportedOperation, match="after the block"):
        run(within)
    run(functools.partial(save, step=3))
    with pytest.raises(ArgumentError, match=r"has no 'scheduler'.*it has step"):
        run(functools.partial(load, scheduler=None))
    with pytest.raises(ArgumentError, match=r"saved with ATC\(.*the optimizer has AWC\("):
        run(functools.partial(load, strategy=optim.AWC()))
    about = json.loads((tmp_path / "checkpoint.json").read_text())
    (tmp_path / "checkpoint.json").write_text(json.dumps({**about, "format": 99}))
    with pytest.raises(DataError, match="format 99"):
        run(load)
