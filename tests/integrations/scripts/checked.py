"""Trains small models, rightly or with a fault; each argument names a function to call.

The strategy has rounds of four steps. A comment marks each line that a warning must name.
"""

import copy
import sys

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
rank = dist.get_rank()
kept = []


def create(**options):
    torch.manual_seed(rank)
    kept.append(DistributedDataParallel(torch.nn.Linear(8, 8), **options))
    return kept[-1]


def backward(model):
    (model(torch.arange(16.0).view(2, 8) + rank) - rank).square().mean().backward()


def train(model, optimizer, steps):
    for _ in range(steps):
        backward(model)
        optimizer.step()
        optimizer.zero_grad()


def adam(model, **options):
    return torch.optim.Adam(model.parameters(), **options)


def agree(tensor):
    """Return whether all ranks have the same values."""
    copies = [torch.empty_like(tensor) for _ in range(dist.get_world_size())]
    dist.all_gather(copies, tensor.detach())
    return all(torch.equal(copy, tensor) for copy in copies)


def shard(seed):
    from torch.distributed.fsdp import fully_shard

    torch.manual_seed(seed)
    kept.append(fully_shard(torch.nn.Linear(8, 8)))  # shard
    return kept[-1]


# -- correct scripts -------------------------------------------------------------------------------


def local_steps_before_and_after():
    module = torch.nn.Linear(8, 8)
    optimizer = adam(module)
    train(module, optimizer, 3)
    model = DistributedDataParallel(module)
    train(model, optimizer, 4)
    train(module, adam(module, lr=0.0), 2)


def overflows():
    for fused in (False, True):
        model = create()
        optimizer = adam(model, fused=fused)
        scaler = torch.amp.GradScaler("cpu")
        for step in range(8):
            overflows = step == 0 or (step, rank) == (2, 1)
            loss = model(torch.full((2, 8), torch.inf if overflows else 1.0 + rank)).sum()
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()


def several_optimizers():
    model = create()
    often = torch.optim.SGD([model.module.weight], lr=0.1)
    rarely = torch.optim.Adam([model.module.bias])
    for step in range(8):
        backward(model)
        backward(model)
        often.step()
        if step % 2:
            rarely.step()
        model.zero_grad()


def nested_steps_and_closures():
    class Subclass(torch.optim.Adam):
        def step(self, closure=None):
            return super().step(closure)

    model = create()
    adam(model)  # the base class gets PyTorch's hooks with its first instance
    optimizer = Subclass(model.parameters())
    for _ in range(4):
        optimizer.step(lambda: backward(model))


def local_tensors():
    module = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8))
    module[0].bias.data.fill_(rank)
    module._ddp_params_and_buffers_to_ignore = ["0.bias"]
    for model in (
        DistributedDataParallel(module, broadcast_buffers=False),
        create(init_sync=False),
    ):
        train(model, adam(model), 4)


def exact_resume_within_a_round():
    model = create()
    optimizer = adam(model)
    train(model, optimizer, 2)
    torch.save((model.module.state_dict(), optimizer.state_dict()), f"{rank}.pt")
    train(model, optimizer, 2)
    weights, state = torch.load(f"{rank}.pt")
    model = create()
    optimizer = adam(model)
    model.module.load_state_dict(weights)
    optimizer.load_state_dict(state)
    train(model, optimizer, 1)
    if rank == 0:
        torch.save({"samples": torch.ones(8, 8)}, "samples.pt")  # of the weight's shape
    train(model, optimizer, 1)


# -- faults ----------------------------------------------------------------------------------------


def load_on_rank_0_after_wrapping():
    module = torch.nn.Sequential(torch.nn.Linear(8, 8).requires_grad_(False), torch.nn.Linear(8, 8))
    model = DistributedDataParallel(module)  # wrap
    if rank == 0:
        module[0].weight[3, 5] += 1.0
    train(model, adam(model), 4)


def step_past_the_wrapper():
    model = create()
    optimizer = adam(model)
    agreed = []
    for step in range(1, 10):
        backward(model.module if step == 2 else model)
        optimizer.step()  # miss
        if step > 1 and step != 7 and step % 2 and agree(model.module.weight):
            agreed.append(step)
    print("after a missed step, the ranks agree at", agreed)


def resume_without_the_strategy():
    module = torch.nn.Linear(8, 8)
    earlier = adam(module)
    train(module, earlier, 3)
    model = DistributedDataParallel(module)
    optimizer = adam(model)
    optimizer.load_state_dict(earlier.state_dict())
    for _ in range(4):
        backward(model)
        optimizer.step()  # resume


def save_copies_within_a_round():
    model = create()
    optimizer = adam(model)
    train(model, optimizer, 2)
    if rank == 0:
        torch.save({k: v.half() for k, v in model.state_dict().items()}, "half.pt")  # save
    train(model, optimizer, 1)


def save_moving_averages():
    model = create()
    optimizer = adam(model)
    average = torch.optim.swa_utils.AveragedModel(model.module)
    for _ in range(4):
        train(model, optimizer, 1)
        average.update_parameters(model.module)
    if rank == 0:
        torch.save([model.state_dict(), average.state_dict()], "last.pt")  # state
        torch.save({"average": copy.deepcopy(average).half()}, "last.pt")  # module
        torch.save([p.clone() for p in average.parameters()], "last.pt")  # list
        torch.save([copy.deepcopy(model.module).half(), optimizer.state_dict()], "last.pt")


def sum_shard_norms():
    model = shard(0)
    optimizer = adam(model)
    for _ in range(4):
        backward(model)
        square = model.weight.grad.to_local().square().sum()
        dist.all_reduce(square)  # norm
        dist.all_reduce(square, group=model.weight.device_mesh.get_group())
        dist.all_reduce(square)  # dectool: metric
        optimizer.step()
        optimizer.zero_grad()
        dist.all_reduce(square)


def change_a_buffer_at_the_end():
    module = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8))
    model = DistributedDataParallel(module)  # buffers
    train(model, adam(model), 4)
    module[1].running_var[7] += rank


def sharded_faults():
    teacher = shard(0).requires_grad_(False)
    student = shard(0)
    torch.manual_seed(0)
    with torch.no_grad():
        torch.nn.init.normal_(student.weight.to_local())
        teacher(torch.ones(2, 8))
    teacher.reshard()
    teacher.bias.to_local().add_(rank // 2)
    optimizer = adam(student)
    train(student, optimizer, 1)
    student(torch.ones(2, 8)).sum().backward()  # trial
    optimizer.zero_grad()
    train(student, optimizer, 2)


for name in sys.argv[1:]:
    globals()[name]()
