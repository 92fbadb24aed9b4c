"""What PyTorch demands of a wrapper around any optimizer."""

import copy

import pytest
import torch
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

import dectool
from dectool import optim
from dectool.errors import ArgumentError
from dectool.optim._engine import _first_batch
from tests.optim.networks import J, N, flat, network, run, samples, wrapped


class Shared(torch.nn.Module):
    """Has a layer that is used twice, one that is recomputed, and one that is not used."""

    def __init__(self):
        super().__init__()
        self.first, self.last, self.unused = (torch.nn.Linear(5, 5) for _ in range(3))

    def forward(self, x):
        x = checkpoint(self.first, x, use_reentrant=True)
        return self.last(torch.tanh(self.first(torch.tanh(x))))


def alone(make, kind, steps=5, pieces=1, **options):
    """Train one process on all samples; return its parameters."""
    torch.manual_seed(0)
    model, (x, y) = make().double(), samples()
    optimizer = kind(model.parameters(), **options)
    for _ in range(steps):
        optimizer.zero_grad()
        for part in range(pieces):
            x_, y_ = x[part::pieces].double().requires_grad_(), y[part::pieces]
            (functional.cross_entropy(model(x_), y_) / pieces).backward()
        optimizer.step()
    return flat(model)


def together(make, kind, steps=5, pieces=1, strategy=None, **options):
    """Train ranks on their shares of the samples; return their parameters."""

    def train(comm):
        torch.manual_seed(0)
        model, (x, y) = make().double(), samples()
        optimizer = optim.DistributedOptimizer(
            kind(model.parameters(), **options), comm, strategy or optim.AllReduce(), model=model
        )
        x, y = x[comm.rank :: N].double(), y[comm.rank :: N]
        for _ in range(steps):
            optimizer.zero_grad()
            with optimizer.no_sync():
                for part in range(pieces):
                    x_ = x[part::pieces].requires_grad_()
                    (functional.cross_entropy(model(x_), y[part::pieces]) / pieces).backward()
            optimizer.step()
        return flat(model)

    return run(train, topology=J).values


class LAMB(torch.optim.Optimizer):
    """Adam's step at the norm of each layer: one flat parameter would mix the layers."""

    def __init__(self, parameters, lr=0.1):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for p in self.param_groups[0]["params"]:
            if p.grad is not None:
                step = p.grad / (p.grad.abs() + 1e-6)
                p.sub_(self.param_groups[0]["lr"] * p.norm() / step.norm() * step)


@pytest.mark.slow
@pytest.mark.parametrize("pieces", [1, 3])
def test_shared_recomputed_and_unused_layers_and_accumulated_gradients(pieces):
    given = (Shared, torch.optim.AdamW)
    for found in together(*given, pieces=pieces, lr=0.01):
        torch.testing.assert_close(found, alone(*given, pieces=pieces, lr=0.01))


@pytest.mark.slow
@pytest.mark.parametrize("kind", [LAMB, torch.optim.Muon])
def test_optimizers_that_look_at_whole_layers(kind):
    def make():
        return torch.nn.Sequential(
            torch.nn.Linear(5, 7, bias=False), torch.nn.Linear(7, 3, bias=False)
        )

    for found in together(make, kind, lr=0.01):
        torch.testing.assert_close(found, alone(make, kind, lr=0.01))


@pytest.mark.parametrize("how", [{"foreach": False}, {"foreach": True}, {"fused": True}])
def test_one_rank_has_the_bits_of_the_optimizer_alone(how):
    def train(comm):
        torch.set_num_threads(1)
        results = []
        for wrap in (False, True):
            model, (x, y) = network(), samples()
            optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, **how)
            if wrap:
                optimizer = optim.DistributedOptimizer(optimizer, comm, optim.ATC())
            for _ in range(5):
                optimizer.zero_grad()
                functional.cross_entropy(model(x), y).backward()
                optimizer.step()
            results.append(flat(model))
        return results

    ((plain, wrapped_),) = run(train, n=1, topology=None).values
    torch.testing.assert_close(plain, wrapped_, rtol=0, atol=1e-7 if "fused" in how else 0.0)


def test_a_copy_of_the_model_is_a_model_of_its_own():
    def train(comm):
        model, optimizer = wrapped(comm)
        other = copy.deepcopy(model)
        other(torch.ones(1, 5)).sum().backward()
        optimizer.step()
        torch.testing.assert_close(flat(model), flat(other))
        return comm.now()

    with pytest.warns(RuntimeWarning, match="no parameter has a gradient"):
        assert run(train, compute=dectool.sim.Constant(1.0)).values == [0.0] * N


def test_reading_the_state_does_not_change_the_first_step():
    state = pytest.importorskip("torch.distributed.checkpoint.state_dict")

    def train(comm, read):
        model = torch.nn.Linear(1, 1, bias=False)
        model.weight.data.fill_(1.0)
        adam = torch.optim.AdamW(model.parameters(), lr=0.1, weight_decay=0.0)
        optimizer = optim.DistributedOptimizer(adam, comm, optim.ATC(), model=model)
        if read:
            state.get_state_dict(model, optimizer)
        model(torch.ones(1, 1)).sum().backward()
        optimizer.step()
        return model.weight.item()

    for read in (False, True):
        assert run(train, args=(read,)).values == pytest.approx([0.9] * N)


def test_clipping_is_by_the_norm_of_all_layers_after_the_mean():
    def train(comm, strategy):
        parts = [torch.nn.Parameter(torch.zeros(1)) for _ in range(2)]
        sgd = torch.optim.SGD(parts, lr=1.0)
        optimizer = optim.DistributedOptimizer(sgd, comm, strategy)
        (parts[0] * 3.0 if comm.rank == 0 else parts[1] * 0.4).backward()
        norm = optimizer.clip_grad_norm_(1.0)
        return float(norm), [0.0 if p.grad is None else p.grad.item() for p in parts]

    (norm, gradient), _ = run(
        lambda comm: train(comm, optim.AllReduce()), n=2, topology=None
    ).values
    assert norm == pytest.approx((1.5**2 + 0.2**2) ** 0.5)
    assert gradient == pytest.approx([1.5 / norm, 0.2 / norm], rel=1e-5)
    own = run(lambda comm: train(comm, optim.ATC()), n=2, topology=None).values
    assert [norm for norm, _ in own] == pytest.approx([3.0, 0.4])
    assert own[0][1] == pytest.approx([1.0, 0.0], rel=1e-5)


def test_overflow_on_one_rank_is_a_skipped_step_on_all():
    def train(comm):
        p = torch.nn.Parameter(torch.ones(1))
        optimizer = optim.DistributedOptimizer(
            torch.optim.SGD([p], lr=0.1), comm, optim.AllReduce()
        )
        scaler = optim.GradScaler(comm, init_scale=8.0)
        steps = []
        optimizer.register_step_post_hook(lambda *_: steps.append(1))
        for overflow in (True, False):
            optimizer.zero_grad()
            loss = p.sum() * (float("inf") if overflow and comm.rank else 1.0)
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
        return p.item(), len(steps), scaler.get_scale()

    assert run(train).values == [(pytest.approx(0.9), 1, 4.0)] * N


def test_sparse_gradients_train_where_models_travel():
    def train(comm):
        model = torch.nn.Embedding(4, 2, sparse=True)
        torch.nn.init.ones_(model.weight)
        _, optimizer = wrapped(comm, optim.ATC(), model)
        model(torch.tensor([comm.rank])).sum().backward()
        optimizer.step()
        return model.weight[:, 0].tolist()

    assert run(train, topology=J).values[0] == pytest.approx([1.0 - 0.1 / N] * N)


def test_dropout_of_a_rank_is_that_of_the_rank_alone():
    def train(comm):
        torch.manual_seed(comm.rank)
        masks = []
        for _ in range(3):
            masks.append(functional.dropout(torch.ones(8), 0.5))
            comm.barrier()
        return torch.cat(masks)

    for rank, found in enumerate(run(train).values):
        torch.manual_seed(rank)
        assert torch.equal(
            found, torch.cat([functional.dropout(torch.ones(8), 0.5) for _ in range(3)])
        )


@pytest.mark.slow
@pytest.mark.parametrize("framework", [False, True])
def test_a_compiled_model_trains_alike(framework, monkeypatch):
    # With a framework imported, hooks watch the first batch.
    monkeypatch.setattr(_first_batch, "_FRAMEWORKS", ("torch",) if framework else ())
    torch.compiler.reset()

    def train(comm, compiled):
        model, (x, y) = network(), samples()
        optimizer = optim.DistributedOptimizer(
            torch.optim.SGD(model.parameters(), lr=0.1), comm, optim.AWC(), model=model
        )
        forward = torch.compile(model, backend="aot_eager", fullgraph=True) if compiled else model
        for _ in range(3):
            optimizer.zero_grad()
            functional.cross_entropy(forward(x), y).backward()
            optimizer.step()
        return flat(model)

    eager, compiled = (
        run(train, args=(way,), n=1, topology=None).values[0] for way in (False, True)
    )
    torch.testing.assert_close(eager, compiled)


def test_buffers_follow_their_policy():
    def train(comm, policy):
        model = torch.nn.BatchNorm1d(1)
        _, optimizer = wrapped(comm, model=model, buffers=policy)
        model(torch.tensor([[0.0], [2.0 * comm.rank]])).sum().backward()
        optimizer.step()
        return model.running_mean.item()

    own = [0.1 * rank for rank in range(N)]
    for policy, expected in (("own", own), ("mean", [0.15] * N), ("first", [0.0] * N)):
        assert run(train, args=(policy,)).values == pytest.approx(expected)
    with pytest.raises(ArgumentError, match="buffers='mean' needs the model"):
        run(
            lambda comm: optim.DistributedOptimizer(
                torch.optim.SGD(network().parameters()), comm, optim.ATC(), buffers="mean"
            )
        )


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [optim.AllReduce(), optim.ATC(), optim.DiLoCo(2)])
def test_ranks_with_fewer_batches_join_the_others(strategy):
    def train(comm):
        p = torch.nn.Parameter(torch.zeros(1))
        optimizer = optim.DistributedOptimizer(torch.optim.SGD([p], lr=1.0), comm, strategy)
        with optimizer.join():
            for _ in range(2 * comm.rank):
                optimizer.zero_grad()
                p.sum().backward()
                optimizer.step()
        with optimizer.averaged():
            return p.item()

    steps = sum(2 * rank for rank in range(N)) / N
    expected = -steps if not isinstance(strategy, optim.DiLoCo) else pytest.approx(-10.5, abs=8)
    assert run(train, topology=J).values == pytest.approx([run(train, topology=J).values[0]] * N)
    assert run(train, topology=J).values[0] == expected


def test_the_distance_to_the_mean():
    def train(comm):
        p = torch.nn.Parameter(torch.tensor([float(comm.rank), 1.0]))
        sgd = torch.optim.SGD([p], lr=0.1)
        return optim.DistributedOptimizer(
            sgd, comm, optim.ATC(), broadcast=False
        ).consensus_distance()

    assert run(train).values == pytest.approx([1.25**0.5] * N)
