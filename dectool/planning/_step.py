"""The time of a training step without communication between workers."""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple, final

import torch

from dectool._gpu_work import Operator
from dectool._training.cost._live_memory import LiveMemory
from dectool._training.cost._meta_values import MetaValues
from dectool._training.cost._meter import Meter
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.planning._model import ModelSpec
from dectool.planning._recipe import OPTIMIZERS, Recipe
from dectool.planning._sharding import Collectives, time_fsdp, time_zero
from dectool.sim import GPU, Fabric

_MOST_OPTIMIZER = 0.5
"""Largest share of a given step time that is taken to be the optimizer's, if no batch is given."""


class Update(NamedTuple):
    """An optimizer's step: operators, state with any master weights, and temporaries [byte]."""

    operators: Sequence[Operator]
    state: int
    workspace: int


def step_without_values(optimizer: torch.optim.Optimizer) -> None:
    """Take a step on meta tensors, which have no fused kernels; any number that it reads is 1."""
    for group in optimizer.param_groups:
        if group.get("fused"):
            group["fused"] = False
    with MetaValues(default=1.0):
        optimizer.step()


def record_update(model: ModelSpec, recipe: Recipe) -> Update:
    """Run the optimizer on meta tensors.

    Raises:
        ArgumentTypeError: The factory returns no optimizer.
    """
    factory, least = recipe.optimizer, torch.float32 if recipe.master_weights else torch.bool
    shapes = [(one.shape, torch.promote_types(one.dtype, least)) for one in model.tensors]
    if factory in OPTIMIZERS.values():  # on a GPU these update many tensors per kernel
        shapes = [((model.parameters,), shapes[0][1])]
    parameters = [torch.nn.Parameter(torch.empty(n, dtype=t, device="meta")) for n, t in shapes]
    optimizer = factory(parameters)
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise ArgumentTypeError(f"optimizer returned {optimizer!r:.60}; return a torch optimizer")
    for parameter in parameters:
        parameter.grad = torch.empty_like(parameter)
    fused = all(group.get("fused") for group in optimizer.param_groups)
    step_without_values(optimizer)  # the first step creates the state
    operators: list[Operator] = []
    with Meter(operators.append, memory := LiveMemory()):
        step_without_values(optimizer)
    states = (one for state in optimizer.state.values() for one in state.values())
    state = sum(one.nbytes for one in states if getattr(one, "is_meta", False))
    nbytes = sum(one.nbytes for one in parameters)
    if fused:  # it reads the gradients, and reads and writes the rest, once
        operators = [Operator(3 * nbytes + 2 * state)]
    halves = sum(math.prod(one.shape) for one in model.tensors if one.dtype.itemsize == 2)
    halves *= recipe.master_weights
    if halves:  # gradients are widened, and the new weights rounded
        operators += [Operator(6 * halves)] * 2
    # The foreach implementations work in place, on at most one copy of the parameters.
    return Update(operators, state + 4 * halves, 0 if fused else min(memory.peak, nbytes))


@final
@dataclass(frozen=True)
class Step:
    """A step of one rank.

    Attributes:
        passes: Time of one forward and one backward pass, with FSDP's collectives [s].
        optimizer: Time of the optimizer, with the collectives of ZeRO-1 [s].
        ready: For each trained tensor, the fraction of the passes until its gradient is ready.
        accumulate: Passes per step.
        sharding: The part of the whole step that those collectives add [s].
    """

    passes: float
    optimizer: float
    ready: Sequence[float]
    accumulate: int
    sharding: float = 0.0

    @property
    def seconds(self) -> float:
        """The whole time [s]."""
        return self.accumulate * self.passes + self.optimizer


def time_steps(
    model: ModelSpec,
    update: Update,
    fabric: Fabric,
    recipe: Recipe,
    collectives: Collectives,
    *,
    step_time: float | None,
    slowdown: float,
) -> list[Step]:
    """Return the step of each worker.

    Args:
        model: The model.
        update: Its optimizer's step.
        fabric: The cluster.
        recipe: The recipe.
        collectives: Those of a worker.
        step_time: The step of the first worker [s], which rescales all.
        slowdown: Factor on all computation.

    Raises:
        ArgumentError: There is no ``step_time``, and it cannot be derived.
    """
    gpus, accumulate, shards = fabric._gpus(), recipe.accumulate, collectives.shards
    if step_time is None and not gpus:
        raise ArgumentError(
            "the time of a step is unknown; name the GPU, as in gpu='a100' (--gpu a100), or pass "
            "step_time (--step-time)"
        )
    if step_time is None and model.profile is None:
        why = (
            f", since it does not run on an example batch ({model.obstacle})"
            if model.obstacle
            else ""
        )
        raise ArgumentError(
            f"the operators of {model.name} are unknown{why}; pass a batch as inputs= (from "
            "file.py:function on the command line), or step_time"
        )
    operators = model.profile.operators if model.profile else ()
    if not gpus:
        assert step_time is not None
        ready = model.ready([0.0, *itertools.accumulate(one.flops for one in operators)])
        return [Step(step_time / accumulate, 0.0, ready, accumulate)] * (fabric.size // shards)

    @functools.cache
    def modeled(gpu: GPU) -> Step:
        done = gpu._finish_times(operators)
        ready, optimizer = model.ready(done), slowdown * gpu.time(update.operators) / shards
        if model.profile is None:  # only the ratio between GPUs matters
            return Step(1 / max(gpu.flops.values()), optimizer, ready, accumulate)
        is_zero = recipe.shard == "optimizer"
        gradients = model.nbytes / (1 if is_zero else shards)
        adding = gpu.time([Operator(3 * gradients)]) * (1 - 1 / accumulate)
        passes, forward = slowdown * (done[-1] + adding), slowdown * done[model.profile.forward]
        if shards == 1:
            return Step(passes, optimizer, ready, accumulate)
        if is_zero:
            added = time_zero(model, collectives, passes - forward)
            return Step(passes, optimizer + added, ready, accumulate, added)
        layers = model.list_layers(recipe.reduce_dtype)
        added = time_fsdp(layers, collectives, forward, passes - forward)
        return Step(passes + added, optimizer, ready, accumulate, accumulate * added)

    workers = (gpus[k : k + shards] for k in range(0, fabric.size, shards))
    steps = [max(map(modeled, set(one)), key=lambda step: step.seconds) for one in workers]
    if step_time is None:
        return steps
    first = steps[0]
    for_optimizer = step_time / first.seconds
    if not model.has_batch:  # the passes of another batch say nothing about the optimizer
        for_optimizer = min(1.0, _MOST_OPTIMIZER * step_time / (first.optimizer or step_time))
    factor = (step_time - for_optimizer * first.optimizer) / (accumulate * first.passes)
    return [
        Step(
            factor * s.passes, for_optimizer * s.optimizer, s.ready, accumulate, factor * s.sharding
        )
        for s in steps
    ]
