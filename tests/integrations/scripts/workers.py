"""Scenarios of FSDP scripts under a ``--strategy`` with rounds, in workers of two ranks.

The arguments are a folder and the names of the scenarios.
"""

import functools
import sys
from contextlib import nullcontext
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import (
    StateDictOptions,
    get_model_state_dict,
    get_state_dict,
    set_state_dict,
)
from torch.distributed.fsdp import (
    FullStateDictConfig,
    FullyShardedDataParallel,
    MixedPrecision,
    ShardingStrategy,
    StateDictType,
    fully_shard,
)
from torch.distributed.fsdp.wrap import ModuleWrapPolicy

import dectool
from dectool import optim
from dectool.communicator import _ambient
from dectool.errors import UnsupportedOperation

comm, folder = dectool.init(), Path(sys.argv[1])
dist.init_process_group("nccl")
worker, shard = divmod(comm.rank, 2)
X = torch.randn(9, 2, 8, 5, generator=torch.Generator().manual_seed(0))


def build(wrap, seed=0):
    torch.manual_seed(seed + worker)  # worker 0's weights count
    model = wrap(nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 1)))
    return model, torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)


def train(model, optimizer, steps, rows=slice(shard, None, 2)):
    for step in steps:
        for k, part in enumerate(X[step, worker].chunk(2)):
            with model.no_sync() if hasattr(model, "no_sync") and not k else nullcontext():
                (model(part[rows]) - 1).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    with torch.no_grad():
        return model(X[0, 0])


def fsdp1_agrees_with_the_wrapper():
    peers = comm.subgroup("oracle", [shard, shard + 2])
    wrap = functools.partial(
        optim.DistributedDataParallel, strategy=_ambient.script.strategy, comm=peers
    )
    whole, optimizer = build(wrap)
    expected = train(whole, optimizer, range(7), slice(None))
    for kind, has_views in (("FULL_SHARD", False), ("HYBRID_SHARD", True), ("SHARD_GRAD_OP", True)):
        options = {"sharding_strategy": ShardingStrategy[kind], "use_orig_params": has_views}
        options |= {"auto_wrap_policy": ModuleWrapPolicy([nn.Linear]), "device_id": shard}
        model, optimizer = build(
            lambda net, how=options: FullyShardedDataParallel(module=net, **how)
        )
        torch.testing.assert_close(train(model, optimizer, range(7)), expected, atol=1e-6, rtol=0)
        # In the middle of a round, as Lightning Fabric saves.
        how = FullStateDictConfig(offload_to_cpu=True)
        with FullyShardedDataParallel.state_dict_type(model, StateDictType.FULL_STATE_DICT, how):
            torch.testing.assert_close(model.state_dict(), whole.module.state_dict())


def stale_copies_change_nothing():
    model, optimizer = build(fully_shard)
    for step in range(9):
        model.state_dict()  # after which a step copies the shards, even if it does not communicate
        expected = train(model, optimizer, [step])
    torch.testing.assert_close(train(*build(fully_shard), range(9)), expected, atol=0, rtol=0)


def a_worker_skips_a_step():
    model, optimizer = build(fully_shard)
    scaler = torch.amp.GradScaler()
    for step in range(4):
        loss = model(X[step, worker]).sum() * (float("inf") if (step, worker) == (1, 1) else 1.0)
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    outputs = comm.allgather(train(model, optimizer, ()))
    assert outputs.isfinite().all()
    assert torch.equal(outputs[0], outputs[2])


def a_worker_drops_its_gradients():
    model, optimizer = build(fully_shard)
    for step in range(6):
        model(X[step, worker]).sum().backward()
        if (step, worker) not in ((0, 0), (3, 1), (5, 0)):
            optimizer.step()
        (optimizer, model)[step == 3].zero_grad()
    outputs = comm.allgather(train(model, optimizer, ()))
    assert _ambient.script.optimizers[-1]._replica.k == 6
    assert torch.equal(outputs[0], outputs[2])


def find_common_steps(model, step):
    """Return those of four calls of a function after which the workers have the same model."""
    common = []
    for k in range(1, 5):
        step(lambda k=k: model(X[k, worker]).square().mean().backward())
        outputs = comm.allgather(train(model, None, ()))
        common += [k] if torch.equal(outputs[0], outputs[2]) else []
    return common


def rounds_end_at_the_scripts_steps():
    fsdp1 = functools.partial(FullyShardedDataParallel, use_orig_params=True)
    for wrap in (fully_shard, fsdp1):
        model, optimizer = build(wrap)
        assert find_common_steps(model, optimizer.step) == [2, 4]  # with a closure
        model, optimizer = build(wrap)
        for owner in (optimizer, model):  # trial passes
            model(X[0, worker]).sum().backward()
            owner.zero_grad()
        assert find_common_steps(model, optimizer.step) == [2, 4]


def steps_inside_the_backward_pass():
    def add_hooks(model, calls=1):
        for parameter in model.parameters():
            optimizer = torch.optim.SGD([parameter], lr=0.05, momentum=0.9)

            def step(parameter, optimizer=optimizer):
                for _ in range(calls):
                    optimizer.step()
                optimizer.zero_grad()

            parameter.register_post_accumulate_grad_hook(step)
        return model

    for wrap in (fully_shard, nn.parallel.DistributedDataParallel):
        model, optimizer = build(wrap)
        hooked = add_hooks(build(wrap)[0])
        for x in X[:5, worker]:
            for each in (model, hooked):
                each(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        torch.testing.assert_close(train(hooked, None, ()), train(model, None, ()))
        assert all(parameter.grad is None for parameter in hooked.parameters())
    twice = add_hooks(build(wrap)[0], calls=2)
    with pytest.raises(UnsupportedOperation, match="steps a parameter twice inside one backward"):
        twice(X[0, 0]).sum().backward()


def all_workers_get_a_frozen_model():
    torch.manual_seed(0)
    expected = nn.Linear(5, 2)(X[0, 0]).detach()
    synced = functools.partial(
        FullyShardedDataParallel,
        sync_module_states=True,
        sharding_strategy=ShardingStrategy.NO_SHARD,
    )
    for wrap, seed in ((fully_shard, worker), (synced, comm.rank)):
        torch.manual_seed(seed)
        teacher = wrap(nn.Linear(5, 2).requires_grad_(False))
        torch.testing.assert_close(teacher(X[0, 0]), expected)


def shards_draw_their_own_numbers():
    torch.manual_seed(comm.rank)
    with torch.device("meta"):
        model = nn.Linear(3, 8, bias=False)
    fully_shard(model).to_empty(device="cuda")
    state = torch.get_rng_state()
    weights = comm.allgather(nn.init.normal_(model.weight).full_tensor().detach())
    assert len(weights[0].unique()) == 24
    assert torch.equal(weights[0], weights[2])
    assert len(comm.allgather(torch.rand(1)).unique()) == 4  # the ranks keep their own data
    torch.set_rng_state(state)
    assert torch.equal(nn.init.normal_(model.weight).full_tensor(), weights[0])


def save_in_every_format():
    """Save in the middle of a round; ``weights.pt`` has worker 0's model."""
    mixed = MixedPrecision(param_dtype=torch.bfloat16)
    for name, wrap in {
        "fsdp2": fully_shard,
        "flattened": fully_shard,
        "fsdp1": functools.partial(FullyShardedDataParallel, mixed_precision=mixed),
        "ddp": nn.parallel.DistributedDataParallel,
    }.items():
        model, optimizer = build(wrap)
        train(model, optimizer, range(3))
        options = StateDictOptions(flatten_optimizer_state_dict=name == "flattened")
        weights, state = get_state_dict(model, optimizer, options=options)
        group = model.process_group if name == "fsdp1" else None
        path = folder / "formats" / name
        dcp.save({"model": weights, "optimizer": state}, checkpoint_id=path, process_group=group)
        whole = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))
        if comm.rank == 0:
            torch.save(whole, path / "weights.pt")
        assert all(x.device.type == "cpu" for x in weights.values())  # also of empty shards


def read_state(model, optimizer):
    return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))


def save():
    model, optimizer = build(fully_shard)
    train(model, optimizer, range(4))
    dcp.save(read_state(model, optimizer), checkpoint_id=folder / "saved")
    state = _ambient.script.optimizers[-1]._state
    torch.save([state.start.flats, state.m.flats], folder / f"outer-{comm.rank}.pt")
    train(model, optimizer, [4])
    dcp.save(model.state_dict(), checkpoint_id=folder / "export")
    assert not any("dectool" in key for key in list_keys("export"))


def list_keys(name):
    return dcp.FileSystemReader(folder / name).read_metadata().state_dict_metadata


def resume():
    """With any number of workers, the outer momentum continues."""
    model, optimizer = build(fully_shard, seed=5)
    dcp.load(state := read_state(model, optimizer), checkpoint_id=folder / "saved")
    set_state_dict(
        model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"]
    )
    train(model, optimizer, [4])
    state = _ambient.script.optimizers[-1]._state
    start, m = torch.load(folder / f"outer-{shard}.pt")
    assert m[0].any()
    torch.testing.assert_close([state.start.flats, state.m.flats], [start, m], atol=0, rtol=0)


def refusals():
    from torch.distributed.pipelining import PipelineStage

    with pytest.raises(UnsupportedOperation, match="pipeline parallelism, whose schedule"):
        PipelineStage(nn.Linear(2, 2), comm.rank, comm.size, torch.device("cpu"))
    (folder / f"{comm.rank}").mkdir()
    (folder / f"{comm.rank}" / "deepspeed.py").write_text("def initialize(): pass")
    sys.path.append(str(folder / f"{comm.rank}"))
    with pytest.raises(UnsupportedOperation, match="DeepSpeed, whose engine"):
        __import__("deepspeed").initialize()
    crossed = dist.DeviceMesh("cpu", [[0, 2], [1, 3]], mesh_dim_names=("replicate", "shard"))
    with pytest.raises(UnsupportedOperation, match="the same replicate dimension"):
        fully_shard(nn.Linear(2, 2), mesh=crossed)


def mpi4py_has_the_rank():
    from mpi4py import MPI

    assert (MPI.COMM_WORLD.Get_rank(), MPI.COMM_WORLD.size) == (comm.rank, comm.size)
    with pytest.raises(UnsupportedOperation, match=r"COMM_WORLD\.bcast.* --backend mpi"):
        MPI.COMM_WORLD.bcast(1)


for name in sys.argv[2:]:
    globals()[name]()
    print(f"{name}: passed")
