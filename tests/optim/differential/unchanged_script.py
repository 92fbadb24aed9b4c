"""Generated training programs that know nothing of dectool, for four ranks on two nodes.

The arguments are FOLDER and SEEDS, which are joined by commas. Each rank writes a line to
``FOLDER/RANK.jsonl`` for each program: what its model answers.
``unchanged.py`` draws the programs, and compares the files of two runs.
"""

import functools
import json
import sys
import warnings
from contextlib import nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed import fsdp
from torch.distributed._composable.replicate import replicate
from torch.distributed.checkpoint import state_dict as states
from torch.distributed.fsdp import FullyShardedDataParallel as FSDP  # noqa: N817
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.distributed.optim import _apply_optimizer_in_backward
from torch.distributed.tensor import Shard
from torch.utils.checkpoint import checkpoint

from tests.optim.differential.unchanged import STEPS, draw

warnings.simplefilter("ignore")
dist.init_process_group("nccl")
RANK = dist.get_rank()
NAMES = {"mesh_dim_names": ("replicate", "shard")}
MESHES = {
    "1-D": dist.init_device_mesh("cuda", (4,)),
    "2 x 2": dist.init_device_mesh("cuda", (2, 2), **NAMES),
    "1 x 4": dist.init_device_mesh("cuda", (1, 4), **NAMES),
}
ALL_RANKS = dist.new_group()
PROBE = torch.linspace(-1, 1, 6, dtype=torch.float64).view(2, 3)


class Block(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.up = nn.Linear(4, width)
        self.down = nn.Linear(width, 4)

    def forward(self, x):
        return x + self.down(self.up(x).tanh())


class Net(nn.Module):
    """Unless ``is_even``, its shards are uneven, and some are empty."""

    def __init__(self, recompute, *, is_even):
        super().__init__()
        self.recompute = recompute
        self.first = nn.Linear(3, 4)
        self.blocks = nn.ModuleList([Block(8 if is_even else 5) for _ in range(2)])
        self.last = nn.Linear(4, 4 if is_even else 1)
        self.register_buffer("offset", torch.rand(1))

    def forward(self, x):
        x = self.first(x.to(self.first.weight.dtype))
        for block in self.blocks:
            if self.recompute and x.requires_grad:
                x = checkpoint(block, x, use_reentrant=self.recompute == "reentrant")
            else:
                x = block(x)
        return self.last(x.to(self.last.weight.dtype)) + self.offset


def create(program, seed, *, is_frozen):
    """Return a model with the values of a seed, on rank 0 only if the wrapper broadcasts them."""
    torch.manual_seed(seed + (RANK if program["init"] != "equal" else 0))
    net = Net(program["recompute"], is_even=program["even"])
    net.to("cuda", torch.float32 if program["float32"] else torch.float64)
    net.blocks[0].up.requires_grad_(not program["partly frozen"])
    return net.requires_grad_(False) if is_frozen else net


# -- wrappers: each returns the wrapped model ----------------------------------------------------


def wrap_ddp(program, net):
    if program["replicate"]:
        return replicate(net, gradient_as_bucket_view=program["bucket views"])
    return nn.parallel.DistributedDataParallel(net, gradient_as_bucket_view=program["bucket views"])


def wrap_fsdp1(program, net):
    is_hybrid = "HYBRID" in program["sharding"]
    options = {
        "sharding_strategy": fsdp.ShardingStrategy[program["sharding"]],
        "use_orig_params": program["use_orig_params"],
        "sync_module_states": program["init"] != "equal",
        "cpu_offload": fsdp.CPUOffload(program["offload"]),
        "backward_prefetch": program["prefetch"] and fsdp.BackwardPrefetch[program["prefetch"]],
        "forward_prefetch": program["forward_prefetch"],
        "limit_all_gathers": program["limit_all_gathers"],
        "device_id": torch.cuda.current_device(),
    }
    grid = MESHES["2 x 2"]
    if program["group"] == "mesh":
        options["device_mesh"] = grid if is_hybrid else MESHES["1-D"]
    elif program["group"] == "given":
        pair = grid.get_group("shard"), grid.get_group("replicate")
        options["process_group"] = pair if is_hybrid else ALL_RANKS
    if program["mixed precision"]:  # as bfloat16 with float32, but with little rounding
        options["mixed_precision"] = fsdp.MixedPrecision(
            torch.float32, torch.float64, cast_forward_inputs=True
        )
    if program["init"] == "meta":
        options["param_init_fn"] = lambda module: module.to_empty(device="cuda", recurse=False)
        net.to("meta" if RANK else "cuda")
    if program["units"] == "manual":
        net.blocks = nn.ModuleList([FSDP(block, **options) for block in net.blocks])
    elif program["units"] == "policy":
        options["auto_wrap_policy"] = ModuleWrapPolicy([Block])
    return FSDP(net, ignored_modules=[net.last] if program["ignored"] else None, **options)


def wrap_fsdp2(program, net):
    values = {name: x.clone() for name, x in net.state_dict().items()}
    if program["init"] == "meta":
        net.to("meta")
    options = {"mesh": MESHES.get(program["mesh"]), "reshard_after_forward": program["reshard"]}
    if program["mixed precision"]:
        options["mp_policy"] = fsdp.MixedPrecisionPolicy(torch.float32, torch.float64)
    if program["offload"]:
        options["offload_policy"] = fsdp.CPUOffloadPolicy(pin_memory=False)
    if program["columns"]:
        options["shard_placement_fn"] = lambda p: Shard(1) if p.shape[1:] == (4,) else None
    if program["ignored"]:
        options["ignored_params"] = set(net.last.parameters())
    units = [*(net.blocks if program["units"] == "blocks" else ()), net]
    for unit in units:
        fsdp.fully_shard(unit, **options)
    for unit in units:
        if program["divide factor"]:
            unit.set_gradient_divide_factor(program["divide factor"])
        if program["force sum"]:
            unit.set_force_sum_reduction_for_comms(True)
    if program["explicit prefetch"] and len(units) > 1:
        units[0].set_modules_to_forward_prefetch([units[1]])
        units[1].set_modules_to_backward_prefetch([units[0]])
    if program["init"] == "meta":
        net.to_empty(device="cuda")
    if program["init"] != "equal":
        how = states.StateDictOptions(full_state_dict=True, broadcast_from_rank0=True)
        states.set_model_state_dict(net, {} if RANK else values, options=how)
    return net


WRAPPERS = {"DDP": wrap_ddp, "FSDP1": wrap_fsdp1, "FSDP2": wrap_fsdp2}


class Training:
    """A model with its optimizers."""

    def __init__(self, program, seed):
        self.program = program
        net = create(program, seed, is_frozen=False)
        options = {"lr": 0.05, "foreach": False}
        if program["optimizer"] == "Adam":
            kind = functools.partial(torch.optim.Adam, eps=1e-3)
        else:
            kind = functools.partial(torch.optim.SGD, momentum=0.8)
        is_applied = program["step"] == "applied in backward"
        if is_applied and program["wrapper"] != "FSDP2":  # which replaces the parameters
            _apply_optimizer_in_backward(
                kind, list_trained(net), options, register_hook=program["wrapper"] != "FSDP1"
            )
        self.model = WRAPPERS[program["wrapper"]](program, net)
        self.optimizer = None
        if program["step"] == "hooks":
            for parameter in list_trained(self.model):
                add_stepping_hook(parameter, kind([parameter], **options))
        elif not is_applied:
            self.optimizer = kind(list_trained(self.model), **options)

    def run_pass(self, x, teacher, *, is_last=True):
        model = self.model
        accumulation = self.program["accumulation"]
        if accumulation == "no sync" and hasattr(model, "set_requires_gradient_sync"):
            model.set_requires_gradient_sync(is_last)
        if accumulation == "no all-reduce":
            model.set_requires_all_reduce(is_last)
        if self.program.get("keep gathered"):
            model.set_reshard_after_backward(is_last)
        is_local = accumulation == "no sync" and not is_last and hasattr(model, "no_sync")
        with model.no_sync() if is_local else nullcontext():
            output = model(x)
            with torch.no_grad():
                target = 1.0 if teacher is None else teacher(x)
            (output - target).square().mean().backward()

    def step(self, batches, teacher):
        def closure():
            if self.optimizer is not None:
                self.optimizer.zero_grad(not self.program["keep zeros"])
            for x in batches:
                self.run_pass(x, teacher, is_last=x is batches[-1])
            if self.program["clip"] and isinstance(self.model, FSDP):
                self.model.clip_grad_norm_(0.5)
            elif self.program["clip"]:
                nn.utils.clip_grad_norm_(self.model.parameters(), 0.5)

        if self.program["step"] == "closure":
            self.optimizer.step(closure)
            return
        closure()
        if self.optimizer is not None:
            self.optimizer.step()

    def hand_over(self, other, path):
        """Save, and load into another training."""
        how = self.program["save"]
        options = states.StateDictOptions(
            full_state_dict=how == "full",
            cpu_offload=how == "full",
            flatten_optimizer_state_dict=how == "flattened",
        )
        state = self.read_state(options)
        if how == "own group":
            if RANK < 2 or "HYBRID" not in self.program["sharding"]:  # one replica saves
                dcp.save(state, checkpoint_id=path, process_group=self.model.process_group)
            dist.barrier()
        elif how != "full":
            dcp.save(state, checkpoint_id=path)
        options = states.StateDictOptions(
            full_state_dict=how == "full",
            broadcast_from_rank0=how == "full",
            flatten_optimizer_state_dict=how == "flattened",
        )
        if how != "full":
            dcp.load(state := other.read_state(options), checkpoint_id=path)
        states.set_model_state_dict(other.model, state["model"], options=options)
        states.set_optimizer_state_dict(
            other.model, other.optimizer, state["optimizer"], options=options
        )

    def read_state(self, options):
        model, optimizer = states.get_state_dict(self.model, self.optimizer, options=options)
        return {"model": model, "optimizer": optimizer}


def list_trained(model):
    return [p for p in model.parameters() if p.requires_grad]


def add_stepping_hook(parameter, optimizer):
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)

    def step(parameter):
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()

    parameter.register_post_accumulate_grad_hook(step)


@torch.no_grad()
def observe(model):
    return model(PROBE).flatten().tolist()


def run(seed, folder):
    program = draw(seed)
    training = Training(program, seed)
    teacher = None
    if program["teacher"]:
        teacher = WRAPPERS[program["wrapper"]](program, create(program, seed + 9, is_frozen=True))
    outputs = observe(training.model) if program["evaluates first"] else []
    generator = torch.Generator().manual_seed(seed)
    data = torch.randn(STEPS, 4, 2, 2, 3, generator=generator, dtype=torch.float64)[:, RANK]
    if program["trial pass"]:
        training.run_pass(data[0, 1], teacher)
        (training.optimizer if program["trial pass"] == "optimizer" else training.model).zero_grad()
    for k in range(STEPS):
        training.step([*data[k]][: 2 if program["accumulation"] else 1], teacher)
        if program["save"] and k == 1:
            training.hand_over(training := Training(program, seed + 99), folder / f"saved-{seed}")
    return outputs + observe(training.model)


def main(folder, seeds):
    with (Path(folder) / f"{RANK}.jsonl").open("w") as file:
        for seed in map(int, seeds.split(",")):
            print(json.dumps(run(seed, Path(folder))), file=file, flush=True)
            dist.barrier()  # an error in the next program ends all ranks


main(*sys.argv[1:])
