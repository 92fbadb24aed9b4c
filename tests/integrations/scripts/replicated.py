"""Checks that both ``replicate`` functions train as the DDP class does.

Arguments: a directory, and ``--compile`` to compile a model although the GPU is virtual.
"""

import contextlib
import copy
import importlib.util
import sys

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed._composable.replicate import replicate
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

dist.init_process_group("nccl")
rank = dist.get_rank()
mesh = dist.init_device_mesh("cuda", (2, 1), mesh_dim_names=("data", "tensor"))["data"]


def create(seed=rank):
    torch.manual_seed(seed)
    layers = torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 1)
    model = torch.nn.Sequential(*layers).cuda()
    return model, torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)


@contextlib.contextmanager
def no_sync(model):
    model.set_requires_gradient_sync(False)
    yield
    model.set_requires_gradient_sync(True)


def train(model, optimizer, steps=range(7)):
    for step in steps:
        torch.manual_seed(2 * step + rank)
        with model.no_sync() if hasattr(model, "no_sync") else no_sync(model):
            model(torch.randn(5, 3)).square().mean().backward()
        model(torch.randn(5, 3)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    values = [getattr(x, "to_local", x.detach)() for x in model.parameters()]
    return torch.cat([x.detach().flatten() for x in values])


def train_class(*ignored):
    model, optimizer = create()
    model._ddp_params_and_buffers_to_ignore = ignored
    options = {"device_mesh": mesh, "broadcast_buffers": False}
    return train(torch.nn.parallel.DistributedDataParallel(model, **options), optimizer)


def differs_between_ranks(x):
    dist.all_gather(rows := [torch.empty_like(x) for _ in range(2)], x.detach())
    return not torch.equal(*rows)


expected = train_class()
model, optimizer = create()
replicate(model, device_mesh=mesh, device_id=rank, bucket_cap_mb=1, find_unused_parameters=True)
assert torch.equal(train(model, optimizer), expected)
assert differs_between_ranks(model[1].running_mean)

model, optimizer = create()
compiled = torch.compile(replicate(model), backend="aot_eager")
with torch.compiler.set_stance("default" if "--compile" in sys.argv else "force_eager"):
    torch.testing.assert_close(train(compiled, optimizer), expected)
    compiled(torch.randn(6, 3))  # compiles again, right after a step

model, optimizer = create()
replicate(model, ignored_modules=[model[2]])
assert torch.equal(train(model, optimizer), train_class("2.weight", "2.bias"))
assert differs_between_ranks(model[2].weight)

# Each rank resumes from its own state, within a round.
model, optimizer = create()
train(replicate(model), optimizer, range(4))
saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
model, optimizer = create(5)
replicate(model).load_state_dict(saved[0])
optimizer.load_state_dict(saved[1])
assert torch.equal(train(model, optimizer, range(4, 7)), expected)


def resume_from_common_checkpoint(wrap, directory):
    model, optimizer = create()
    train(model := wrap(model), optimizer, range(3))
    dcp.save(
        dict(zip("mo", get_state_dict(model, optimizer), strict=True)), checkpoint_id=directory
    )
    model, optimizer = create(5)
    state = dict(zip("mo", get_state_dict(model := wrap(model), optimizer), strict=True))
    dcp.load(state, checkpoint_id=directory)
    set_state_dict(model, optimizer, model_state_dict=state["m"], optim_state_dict=state["o"])
    return train(model, optimizer, range(3, 7))


assert torch.equal(
    resume_from_common_checkpoint(replicate, f"{sys.argv[1]}/hooks"),
    resume_from_common_checkpoint(
        torch.nn.parallel.DistributedDataParallel, f"{sys.argv[1]}/class"
    ),
)

if importlib.util.find_spec(name := "torch.distributed._composable.replicate_with_fsdp"):
    model, _ = create(0)  # it broadcasts nothing
    for part in (model[0], model):
        importlib.import_module(name).replicate(part, mesh=mesh)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
    torch.testing.assert_close(train(model, optimizer), expected)
print(f"rank {rank} ends at {expected.sum():.5f}, differs: {differs_between_ranks(expected)}")
