"""Gradients that leave in buckets while the backward pass goes on."""

import contextlib

import pytest
import torch

from benchmarks.published import bandwidths
from dectool import optim, sim, topology
from dectool.errors import UnsupportedOperation
from tests.optim.networks import N, flat, run, samples, wrapped

SMALL = optim.AllReduce(bucket_bytes=100)  # two buckets for the network's 234 bytes of gradients


def train(comm, strategy, passes=1, quiet=True, between=None):
    model, optimizer = wrapped(comm, strategy)
    x, y = samples()
    mine = slice(comm.rank, None, N)
    for _ in range(3):
        for k in range(passes):
            with optimizer.no_sync() if quiet and k + 1 < passes else contextlib.nullcontext():
                torch.nn.functional.cross_entropy(model(x[mine]), y[mine]).backward()
        if between is not None:
            between(model, optimizer)
        optimizer.step()
        optimizer.zero_grad()
    return flat(model).tolist()


@pytest.mark.parametrize("passes", [1, 3])
def test_the_mean_is_that_of_one_message(passes):
    whole, parts = (run(train, args=(s, passes)).values for s in (optim.AllReduce(), SMALL))
    assert parts[0] == parts[N - 1] == pytest.approx(whole[0], rel=1e-6)


def test_a_cast_halves_the_traffic():
    half = optim.AllReduce(compressor="cast:bfloat16", bucket_bytes=100)
    two = topology.complete(2)
    whole, halved = (run(train, topology=two, args=(strategy,)) for strategy in (SMALL, half))
    assert halved.values[0] == pytest.approx(whole.values[0], abs=0.02)
    start = run(lambda comm: wrapped(comm) and None, topology=two).bytes
    flags = 2 * 3 * 4 * 4  # one exact float32 per rank, step and parameter
    assert halved.bytes - start - flags == (whole.bytes - start - flags) / 2


def test_a_layer_that_gets_no_gradient_keeps_none():
    def program(comm):
        model = torch.nn.ModuleList(torch.nn.Linear(3, 3) for _ in range(3))
        _, optimizer = wrapped(comm, optim.AllReduce(bucket_bytes=48), model)
        model[2](model[comm.rank % 2](torch.ones(1, 3))).sum().backward()
        optimizer.synchronize()
        return [p.grad is None for p in model.parameters()], model[0].bias.grad.tolist()

    # Half of the ranks use layer 0, the others layer 1.
    missing, mean = run(program).values[1]
    assert missing == [False] * 6
    both = run(program, topology=topology.complete(1)).values[0]
    assert both[0] == [False, False, True, True, False, False]
    assert mean == pytest.approx([one / 2 for one in both[1]])


def test_gradients_that_have_left_cannot_be_changed():
    def halve(model, optimizer):
        model[0].weight.grad.mul_(0.5)

    def halve_the_mean(model, optimizer):
        optimizer.synchronize()
        halve(model, optimizer)

    with pytest.raises(UnsupportedOperation, match=r"gradient of parameter '0.weight' was changed"):
        run(train, args=(SMALL, 1, True, halve))
    with pytest.raises(UnsupportedOperation, match="2 backward passes since the last step"):
        run(train, args=(SMALL, 2, False))
    clip = run(train, args=(SMALL, 1, True, lambda m, o: o.clip_grad_norm_(0.1))).values[0]
    other = optim.AllReduce()
    same = run(train, args=(other, 1, True, lambda m, o: o.clip_grad_norm_(0.1))).values[0]
    assert clip == pytest.approx(same, rel=1e-6)
    assert run(train, args=(SMALL, 1, True, halve_the_mean)).values[0] != clip


def test_scaled_gradients_are_averaged_before_they_are_unscaled():
    def program(comm, strategy):
        model, optimizer = wrapped(comm, strategy)
        scaler = optim.GradScaler(comm, init_scale=8.0)
        for step in range(3):
            loss = model(torch.full((1, 5), comm.rank + 1.0)).square().sum()
            overflows = step == 1 and comm.rank == 2
            scaler.scale(loss * (float("inf") if overflows else 1.0)).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        return flat(model).tolist(), scaler.get_scale()

    (whole, scale), (parts, other) = (
        run(program, args=(strategy,)).values[1] for strategy in (optim.AllReduce(), SMALL)
    )
    assert parts == pytest.approx(whole, rel=1e-5)
    assert scale == other == 4.0


@pytest.mark.parametrize(("known", "compiled"), [(True, False), (False, False), (False, True)])
def test_a_bucket_leaves_when_its_last_gradient_is_ready(known, compiled):
    """Four equal layers, 1 s forward, 2 s backward; a bucket takes 1 s to be averaged."""

    def program(comm):
        model = torch.nn.Sequential(*(torch.nn.Linear(64, 64, bias=False) for _ in range(4)))
        x = torch.ones(1, 64, requires_grad=True)
        flops = optim.count_flops(model, torch.ones(1, 64)) if known else None
        whole = torch.compile(model, backend="eager") if compiled else model
        strategy = optim.AllReduce(bucket_bytes=64 * 64 * 4)
        _, optimizer = wrapped(comm, strategy, whole, flops=flops, broadcast=False)
        start = comm.now()
        model(x).sum().backward()
        optimizer.step()
        return comm.now() - start

    seconds = run(
        program,
        topology=topology.complete(2),
        network=sim.AlphaBeta(latency=0.0, bandwidth=64 * 64 * 4.0),
        compute=sim.Constant(3.0),
    ).values[0]
    # Eager, the first leaves after 1.5 s, and the link is busy from then on; counted by
    # operations, the first layer has no gradient of its input to compute. Compiled, all leave
    # near the end, after 1 + 0.98 * 2 s. Flags of 16 bytes travel too.
    first = 2.96 if compiled else 3 * (4 + 2) / 11 if known else 1.5
    assert seconds == pytest.approx(first + 4.0, abs=2e-3)


@pytest.mark.slow
def test_published_bandwidths():
    """The simulated bandwidth is within a factor of 1.3 of the published one."""
    for target, published in bandwidths.PUBLISHED.items():
        assert bandwidths.utilization(1.3 * published) >= target
        assert bandwidths.utilization(published / 1.3) < target
