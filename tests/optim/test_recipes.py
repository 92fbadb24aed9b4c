"""A class without ``lr`` takes the learning rate and the weight decay of the optimizer."""

import copy
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
import torch

import dectool
from dectool import algorithms, optim, topology
from dectool.algorithms import State
from dectool.errors import ArgumentTypeError, UnsupportedOperation
from tests.optim.test_as_optimizer import B, H, Model, N, Tracking

STEPS = 8
DECAY = np.array([0.3, 0.3, 0.3, 0.0, 0.0])
W = topology.ring(N).to_dense()


def schedule(k):
    return min(1, (k + 1) / 4) * 0.5 ** (k >= 5)


@dataclass(frozen=True)
class Local(algorithms.Algorithm):
    """Local steps with momentum, and then gossip."""

    lr: float
    count: int = 1
    beta: float = 0.5

    def init(self, comm, x, grad):
        return State(x=x, m=0 * x)

    def step(self, comm, s, grad):
        assert type(self.lr) is float
        x, m = s.x, s.m
        for _ in range(self.count):
            m = self.beta * m + grad(x)
            x = x - self.lr * m
        return State(x=comm.neighbor_allreduce(x), m=m)


@dataclass(frozen=True)
class Descent(algorithms.Algorithm):
    lr: float

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        return State(x=s.x - self.lr * comm.allreduce(grad(s.x)))


@dataclass(frozen=True)
class Adam(Descent):
    def init(self, comm, x, grad):
        return State(x=x, m=0 * x, v=0 * x, k=0)

    def step(self, comm, s, grad):
        g, k = comm.allreduce(grad(s.x)), s.k + 1
        m, v = 0.9 * s.m + 0.1 * g, 0.999 * s.v + 0.001 * g * g
        direction = m / (1 - 0.9**k) / (np.sqrt(v / (1 - 0.999**k)) + 1e-8)
        return State(x=s.x - self.lr * direction, m=m, v=v, k=k)


def train(comm, strategy, kind, factor=schedule, restart=None, wrapper="ddp", device="cpu"):
    def build():
        module = Model(torch.float64).to(device)
        groups = [{"params": [module.first], "weight_decay": 0.3}, {"params": [module.second]}]
        optimizer = kind(groups, lr=0.2, weight_decay=0.0)
        model = module
        if wrapper == "ddp":
            model = optim.DistributedDataParallel(module, strategy, comm=comm)
        else:
            optimizer = optim.DistributedOptimizer(optimizer, comm, strategy, module)
        return module, optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, factor), model

    *parts, model = build()
    for step in range(STEPS):
        if step == restart:
            saved = copy.deepcopy([part.state_dict() for part in parts])
            *parts, model = build()
            for part, state in zip(parts, saved, strict=True):
                part.load_state_dict(state)
        module, optimizer, scheduler = parts
        optimizer.zero_grad()
        model(comm.rank).backward()
        optimizer.step()
        scheduler.step()
    return torch.cat([module.first, module.second]).detach().cpu().numpy()


def run(strategy, kind=torch.optim.SGD, backend="sim", **options):
    program = partial(train, strategy=strategy, kind=kind, **options)
    return np.array(dectool.run(program, N, backend=backend).values)


def loop(count, is_decoupled, factor=schedule):
    """A step has the rate of the iteration in which the step before it has ended."""
    X = M = np.zeros((N, 5))
    for first in range(0, STEPS, count):
        lr, decay = 0.2 * factor(max(0, first - 1)), 0
        for _ in range(count):
            M = 0.5 * M + H * X - B + (0 if is_decoupled else DECAY * X)
            decay = decay + DECAY * X * is_decoupled
            X = X - lr * M
        X = W @ X - lr * decay
    return X


@pytest.mark.parametrize("restart", [None, 1, 3, 6])
@pytest.mark.parametrize("wrapper", ["ddp", "optimizer"])
@pytest.mark.parametrize(("count", "kind"), [(1, "SGD"), (2, "Adam"), (1, "AdamW"), (4, "AdamW")])
def test_a_class_equals_a_loop_with_the_recipe(count, kind, wrapper, restart):
    strategy = optim.AsOptimizer(partial(Local, count=count))
    found = run(strategy, getattr(torch.optim, kind), wrapper=wrapper, restart=restart)
    np.testing.assert_allclose(found, loop(count, kind == "AdamW"), atol=1e-14)


@pytest.mark.slow
def test_mpi_gives_the_bits_of_the_simulator():
    arguments = optim.AsOptimizer(Local), torch.optim.AdamW
    np.testing.assert_array_equal(run(*arguments, "mpi", restart=3), run(*arguments))


def test_a_warm_up_may_start_at_zero():
    found = run(optim.AsOptimizer(Local), factor=lambda k: k / 8)
    np.testing.assert_allclose(found, loop(1, False, lambda k: k / 8), atol=1e-14)


@pytest.mark.parametrize(("own", "kind"), [(Descent, "SGD"), (Adam, "Adam"), (Adam, "AdamW")])
def test_the_optimizer_written_as_a_class_equals_ddp(own, kind):
    options = {"kind": getattr(torch.optim, kind), "factor": lambda k: 1.0}
    found = run(optim.AsOptimizer(own), **options)
    np.testing.assert_allclose(found, run(optim.AllReduce(), **options), atol=1e-14)


@pytest.mark.parametrize("is_decoupled", [False, True])
def test_a_step_that_ends_with_its_gradient_has_the_rate_of_its_iteration(is_decoupled):
    X = Y = G = np.zeros((N, 5))
    lr = 0.2 * schedule(0)
    for k in range(STEPS):
        new = H * X - B + (0 if is_decoupled else DECAY * X)
        Y, G = W @ (Y + new - G) if k else new, new
        X = X - lr * DECAY * X * is_decoupled
        lr = 0.2 * schedule(k)
        X = W @ (X - lr * Y)
    kind = torch.optim.AdamW if is_decoupled else torch.optim.SGD
    np.testing.assert_allclose(run(optim.AsOptimizer(Tracking), kind), X, atol=1e-14)


def test_a_checkpoint_of_rank_0_keeps_the_rate_of_the_pending_step(tmp_path):
    def program(comm):
        def build():
            module = Model(torch.float64)
            inner = torch.optim.SGD(module.parameters(), 0.1, weight_decay=0.3)
            return module, optim.DistributedOptimizer(inner, comm, optim.AsOptimizer(Descent))

        results = []
        for restart in (None, 2):
            module, optimizer = build()
            for step in range(4):
                if step == restart:
                    states = module.state_dict(), optimizer.state_dict()
                    torch.save(states, tmp_path / str(comm.rank))
                    comm.barrier()
                    states = torch.load(tmp_path / "0")
                    module, optimizer = build()
                    module.load_state_dict(states[0])
                    optimizer.load_state_dict(states[1])
                optimizer.param_groups[0]["lr"] = 0.1 / (1 + step)
                optimizer.zero_grad()
                module(comm.rank).backward()
                optimizer.step()
            results.append(module.first.tolist())
        return results

    for whole, resumed in dectool.run(program, 2, backend="sim").values:
        assert resumed == whole


class Lion(torch.optim.Optimizer):
    def __init__(self, parameters, **defaults):
        super().__init__(parameters, defaults)

    def step(self):
        pass


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"factor": [lambda k: 1.0, lambda k: 1.0 + (k > 2)]}, "learning rates 0.2 and 0.4"),
        ({"kind": Lion}, "Lion has weight_decay=0.3, but .* use torch.optim.SGD"),
        ({"kind": lambda groups, **_: Lion(groups, lr=None), "wrapper": "own"}, "has lr=None"),
    ],
)
def test_a_recipe_that_a_class_cannot_follow_is_refused(options, message):
    with pytest.raises(UnsupportedOperation, match=message):
        run(optim.AsOptimizer(Descent), **options)


def test_slowmo_refuses_an_optimizer_without_a_learning_rate():
    def program(comm):
        x = torch.nn.Parameter(torch.ones(1))
        optimizer = optim.DistributedOptimizer(Lion([x], lr=None), comm, optim.SlowMo(every=1))
        x.sum().backward()
        optimizer.step()

    with pytest.raises(UnsupportedOperation, match="has lr=None"):
        dectool.run(program, 2, backend="sim")


@pytest.mark.parametrize("wrapper", ["ddp", "optimizer"])
@pytest.mark.parametrize("given", [Descent, Descent(0.2)], ids=["class", "instance"])
def test_a_group_that_is_maximized_equals_ddp(given, wrapper):
    def kind(groups, **options):
        decay = 0.3 if given is Descent else 0.0
        groups[0] |= {"maximize": True, "weight_decay": decay}
        return torch.optim.SGD(groups, **options)

    options = {"kind": kind, "factor": lambda k: 1.0, "wrapper": wrapper}
    found = run(optim.AsOptimizer(given), **options)
    np.testing.assert_allclose(found, run(optim.AllReduce(), **options), atol=1e-13)


@dataclass(frozen=True)
class WithRadius(Descent):
    radius: float


@pytest.mark.parametrize(
    ("given", "message"),
    [
        (partial(Descent, lr=0.1), "no lr without a value"),
        (WithRadius, r"pass functools.partial\(WithRadius, radius=...\)"),
        (lambda lr: Descent(lr), "pass an instance of Algorithm"),
    ],
)
def test_a_class_must_lack_exactly_lr(given, message):
    with pytest.raises(ArgumentTypeError, match=message):
        optim.AsOptimizer(given)


SHARDED = """
import sys, torch, torch.distributed as dist
from torch.distributed.fsdp import fully_shard

dist.init_process_group("gloo")
model = torch.nn.Linear(1, 2).double()
torch.nn.init.ones_(model.weight), torch.nn.init.ones_(model.bias)
fully_shard(model, mesh=dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("a", "b")))
groups = [{"params": [model.weight], "weight_decay": 1.0}, {"params": [model.bias]}]
optimizer = torch.optim.SGD(groups, lr=0.1)
for _ in range(3):
    optimizer.zero_grad()
    model(torch.ones(1).double() * (dist.get_rank() + 1)).sum().backward()
    optimizer.step()
weights = [p.full_tensor().flatten().tolist() for p in model.parameters()]
torch.save(weights, f"{sys.argv[1]}/{dist.get_rank()}.pt")
"""


class Elementwise(Descent):
    shards = "elements"


@pytest.mark.slow
def test_the_shards_of_fsdp_decay(tmp_path):
    """The mean gradient is 2.5, so a weight goes from w to 0.9 w - 0.25."""
    (script := tmp_path / "train.py").write_text(SHARDED)
    dectool.run_script(script, 4, args=[str(tmp_path)], strategy=optim.AsOptimizer(Elementwise))
    np.testing.assert_allclose(torch.load(tmp_path / "3.pt"), [[0.0515] * 2, [0.7] * 2])
