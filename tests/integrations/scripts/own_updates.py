"""Trains by several kinds of own gradient reductions and divided optimizers, without a wrapper.

Each must end with the weights of a reference that computes all workers by itself: local SGD with
the period and the ranks per worker of the arguments, which with a period of 1 is plain SGD.
"""

import copy
import os
import sys

import numpy as np
import torch
import torch.distributed as dist
from torch.distributed.optim import ZeroRedundancyOptimizer

PERIOD, PER_WORKER = map(int, sys.argv[1:3])
STEPS, LR = 6, 0.1
dist.init_process_group("gloo")
RANK, WORLD = dist.get_rank(), dist.get_world_size()
EVERYONE = dist.new_group(range(WORLD))


def create_model():
    torch.manual_seed(0)
    layers = torch.nn.Linear(3, 4), torch.nn.Tanh(), torch.nn.Linear(4, 4)
    return torch.nn.Sequential(*layers).double()


def compute_loss(model, rank, step):
    x = torch.randn(5, 3, generator=torch.Generator().manual_seed(100 * step + rank)).double()
    return (model(x) - rank).square().mean()


def compute_reference():
    models = [create_model() for _ in range(WORLD // PER_WORKER)]
    for step in range(STEPS):
        for worker, model in enumerate(models):
            ranks = range(worker * PER_WORKER, (worker + 1) * PER_WORKER)
            loss = sum(compute_loss(model, rank, step) for rank in ranks) / PER_WORKER
            gradients = torch.autograd.grad(loss, model.parameters())
            for p, g in zip(model.parameters(), gradients, strict=True):
                p.data -= LR * g
        if (step + 1) % PERIOD == 0:
            for copies in zip(*(model.parameters() for model in models), strict=True):
                mean = torch.stack(copies).mean(0)
                for p in copies:
                    p.data.copy_(mean)
    return models[RANK // PER_WORKER]


def each(model):
    for p in model.parameters():
        dist.all_reduce(p.grad)
        p.grad /= WORLD


def asynchronous(model):
    gradients = [p.grad.data for p in model.parameters()]
    torch._foreach_div_(gradients, WORLD)
    for work in [dist.all_reduce(g, group=EVERYONE, async_op=True) for g in gradients]:
        work.wait()


def flattened(model):
    gradients = [p.grad for p in model.parameters()]
    flat = torch.cat([g.flatten() for g in gradients])
    dist.all_reduce(flat, dist.ReduceOp.AVG)
    for g, part in zip(gradients, flat.split([g.numel() for g in gradients]), strict=True):
        g.copy_(part.view_as(g))


def through_numpy(model):
    for p in model.parameters():
        p.grad = torch.from_numpy(np.array(p.grad.tolist()))
        hidden = torch.from_numpy(p.grad.numpy() / WORLD)
        dist.all_reduce(hidden)  # dectool: gradient
        p.grad.copy_(hidden)


def with_metrics(model):
    """Counts and a norm, reduced by the same line as the gradients, belong to the world."""
    counts = torch.ones(4, 3).double()
    norm = 1 + 0 * sum(p.grad.square().sum() for p in model.parameters())
    for tensor in [counts, norm, *(p.grad.div_(WORLD) for p in model.parameters())]:
        dist.all_reduce(tensor.mul_(RANK) if tensor is counts or tensor is norm else tensor)
    assert counts[0, 0] == norm == sum(range(WORLD))


def in_buckets(model):
    """Reduce in the backward pass, in a buffer of the script's."""
    buffer = torch.zeros(sum(p.numel() for p in model.parameters())).double()
    views = buffer.split([p.numel() for p in model.parameters()])
    waiting = []

    def hook(p, view):
        view.copy_(p.grad.flatten())
        p.grad = None
        waiting.append(p)
        if len(waiting) == len(views):
            dist.all_reduce(buffer.div_(WORLD))

    for p, view in zip(model.parameters(), views, strict=True):
        p.register_post_accumulate_grad_hook(lambda p, view=view: hook(p, view))

    def finish(model):
        waiting.clear()
        for p, view in zip(model.parameters(), views, strict=True):
            p.grad = view.view_as(p)

    return finish


def in_tensor_hooks(model):
    def hook(gradient):
        gradient = gradient / WORLD
        dist.all_reduce(gradient)
        return gradient

    for p in model.parameters():
        p.register_hook(hook)
    return lambda model: None


class Sharded(torch.optim.Optimizer):
    """Reduces the gradients itself, and updates a slice of each parameter."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": LR})

    @torch.no_grad()
    def step(self):
        for p in self.param_groups[0]["params"]:
            part = p.chunk(dist.get_world_size())[dist.get_rank()]
            gradient = torch.empty_like(part)
            dist.reduce_scatter_tensor(gradient, p.grad, dist.ReduceOp.AVG)
            dist.all_gather_into_tensor(p.data, part - LR * gradient)


class Divided(torch.optim.Optimizer):
    """Lets rank k update parameter k, from gradients that are already reduced."""

    def __init__(self, parameters, rank=0, world_size=1):
        super().__init__(parameters, {"lr": LR})
        self.owners = [k % world_size for k in range(4)]
        self.me = rank

    @torch.no_grad()
    def step(self):
        assert self.me == int(os.environ["RANK"])
        for p, owner in zip(self.param_groups[0]["params"], self.owners, strict=True):
            if owner == self.me:
                p -= LR * p.grad
            dist.broadcast(p, owner)


def train(model, optimizers, reduce, *, passes=1, closure=False):
    for step in range(STEPS):

        def evaluate(step=step):
            model.zero_grad()
            for _ in range(passes):
                (compute_loss(model, RANK, step) / passes).backward()
            reduce(model)
            assert dist.get_world_size() == int(os.environ["WORLD_SIZE"]) == WORLD

        if closure:
            optimizers[0].step(evaluate)
            continue
        evaluate()
        for optimizer in optimizers:
            optimizer.step()


def in_turn(model):
    """Reduce and step one layer after the other."""
    optimizers = {layer: torch.optim.SGD(layer.parameters(), LR) for layer in model[::2]}
    for step in range(STEPS):
        model.zero_grad()
        compute_loss(model, RANK, step).backward()
        for layer, optimizer in optimizers.items():
            each(layer)
            optimizer.step()


def with_a_local_parameter(model):
    own = torch.nn.Parameter(torch.zeros(()).double())
    optimizer = torch.optim.SGD([*model.parameters(), own], LR)
    for step in range(STEPS):
        optimizer.zero_grad()
        (compute_loss(model, RANK, step) + RANK * own).backward()
        each(model)
        optimizer.step()
    assert abs(own + STEPS * LR * RANK) < 1e-12


def sgd(model):
    return [torch.optim.SGD(model.parameters(), LR)]


def zero(model):
    return [ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=LR)]


KINDS = {
    "each": lambda m: train(m, sgd(m), each),
    "asynchronous": lambda m: train(m, sgd(m), asynchronous),
    "flattened": lambda m: train(m, sgd(m), flattened, passes=2),
    "numpy": lambda m: train(m, sgd(m), through_numpy),
    "metrics": lambda m: train(m, sgd(m), with_metrics),
    "closure": lambda m: train(m, sgd(m), each, closure=True),
    "buckets": lambda m: train(m, sgd(m), in_buckets(m)),
    "tensor hooks": lambda m: train(m, sgd(m), in_tensor_hooks(m)),
    "sharded": lambda m: train(m, [Sharded(m.parameters())], lambda m: None),
    "divided": lambda m: train(m, [Divided(m.parameters(), RANK, WORLD)], each),
    "zero": lambda m: train(m, zero(m), each),
    "in turn": in_turn,
    "local parameter": with_a_local_parameter,
}
expected = compute_reference()
initial = create_model()
for kind, run in KINDS.items():
    model = copy.deepcopy(initial)
    run(model)
    torch.testing.assert_close(
        model.state_dict(), expected.state_dict(), rtol=0, atol=1e-12, msg=kind
    )
print("all kinds agree")
