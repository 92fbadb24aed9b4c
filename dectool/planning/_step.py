"""The time and the memory of a training step without communication between workers."""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, final

import torch

from dectool._utils._meta_values import MetaValues
from dectool._utils._meter import Meter
from dectool._utils._work import Operator
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.planning._model import ModelSpec
from dectool.sim import GPU, Fabric

Factory = Callable[[Iterable[torch.nn.Parameter]], torch.optim.Optimizer]

OPTIMIZERS: dict[str, Factory] = {
    "adamw": torch.optim.AdamW,
    "adam": torch.optim.Adam,
    "sgd": functools.partial(torch.optim.SGD, lr=0.1, momentum=0.9),
}

SHARD_INTERFERENCE = 0.15
"""Share of a GPU that collectives within a node take (calculon-ai/calculon 4f81f02, A100)."""

_MOST_OPTIMIZER = 0.5
"""Largest share of a given step time that is taken to be the optimizer's, if no batch is given."""


class Update(NamedTuple):
    """The operators of an optimizer's step, and its state with any master weights [byte]."""

    operators: Sequence[Operator]
    state: int


def step_without_values(optimizer: torch.optim.Optimizer) -> None:
    """Take a step on meta tensors, which have no fused kernels; any number that it reads is 1."""
    for group in optimizer.param_groups:
        if group.get("fused"):
            group["fused"] = False
    with MetaValues(default=1.0):
        optimizer.step()


def record_update(model: ModelSpec, factory: Factory) -> Update:
    """Run an optimizer on meta tensors; half-precision parameters have float32 master weights.

    Raises:
        ArgumentTypeError: The factory returns no optimizer.
    """
    shapes = [(one.shape, torch.promote_types(one.dtype, torch.float32)) for one in model.tensors]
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
    with Meter(operators.append):
        step_without_values(optimizer)
    states = (one for state in optimizer.state.values() for one in state.values())
    state = sum(one.nbytes for one in states if getattr(one, "is_meta", False))
    if fused:  # it reads the gradients, and reads and writes the rest, once
        operators = [Operator(3 * sum(one.nbytes for one in parameters) + 2 * state)]
    halves = sum(math.prod(one.shape) for one in model.tensors if one.dtype.itemsize == 2)
    if halves:  # gradients are widened, and the new weights rounded
        operators += [Operator(6 * halves)] * 2
    return Update(operators, state + 4 * halves)


@final
@dataclass(frozen=True)
class Step:
    """A step of one rank.

    Attributes:
        passes: Time of one forward and one backward pass, with FSDP's collectives [s].
        optimizer: Time of the optimizer [s].
        ready: For each trained tensor, the fraction of the passes until its gradient is ready.
        accumulate: Passes per step.
        sharding: The part of ``passes`` that FSDP's collectives add [s].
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
    *,
    step_time: float | None,
    accumulate: int,
    shards: int,
) -> list[Step]:
    """Return the step of each node; ``step_time`` is that of the first, and rescales all.

    Raises:
        ArgumentError: There is no ``step_time``, and it cannot be derived.
    """
    gpus = fabric._gpus()
    if step_time is None and not gpus:
        raise ArgumentError(
            "the time of a step is unknown; name the GPU, as in gpu='a100' (--gpu a100), or pass "
            "step_time (--step-time)"
        )
    if step_time is None and model.profile is None:
        why = f", since it does not run on tokens ({model.obstacle})" if model.obstacle else ""
        raise ArgumentError(
            f"the operators of {model.name} are unknown{why}; pass a batch as inputs=, or step_time"
        )
    firsts = [0, *itertools.accumulate(fabric.node_sizes)][:-1]
    if not gpus:
        assert step_time is not None
        ready = model.ready(lambda operator: operator.flops)
        return [Step(step_time / accumulate, 0.0, ready, accumulate)] * len(firsts)

    @functools.cache
    def modeled(gpu: GPU, rate: float) -> Step:
        ready = model.ready(lambda operator: gpu.time([operator]))
        optimizer = gpu.time(update.operators) / shards
        if model.profile is None:  # only the ratio between GPUs matters
            return Step(1 / max(gpu.flops.values()), optimizer, ready, accumulate)
        adding = gpu.time([Operator(3 * model.nbytes / shards)]) * (1 - 1 / accumulate)
        passes = gpu.time(model.profile.operators) + adding
        forward = gpu.time(model.profile.operators[: model.profile.forward])
        sharding = _sharding(model, shards, rate, forward, passes - forward)
        return Step(passes + sharding, optimizer, ready, accumulate, sharding)

    wiring = fabric._wiring
    steps = [modeled(gpus[k], wiring.rate(wiring.path(k, k + shards - 1))) for k in firsts]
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


def _sharding(model: ModelSpec, shards: int, rate: float, forward: float, backward: float) -> float:
    """Return the time that FSDP2 adds to both passes [s], at ``rate`` within the node [byte/s].

    Each pass gathers the layers one ahead, and the backward pass reduce-scatters the gradients one
    behind. So only the first gather and the last reduction are exposed, unless links are the limit.
    """
    per_byte = (1 - 1 / shards) / rate
    every, trained = model.count_layers(frozen=True), model.count_layers(frozen=False)
    gather, reduce = sum(every) * model.itemsize * per_byte, model.nbytes * per_byte
    added = gather * max(every) / sum(every) + reduce * max(trained) / sum(trained)
    for computing, sending in ((forward, gather), (backward, gather + reduce)):
        added += max(sending - computing, SHARD_INTERFERENCE * min(sending, computing))
    return added


def memory_of(model: ModelSpec, update: Update | None, shards: int) -> dict[str, Any]:
    """Return the memory of one rank by its use [byte], without the strategy's."""
    parts = {
        "weights": (model.nbytes + model.frozen_bytes) // shards,
        "gradients": model.nbytes // shards,
        "optimizer": update.state // shards if update else 0,
        "activations": model.profile.activations if model.profile and model.has_batch else 0,
    }
    if shards > 1:  # the strategy's copy of the shards; two gathered layers, and one's gradients
        gathered = 2 * model.itemsize * max(model.count_layers(frozen=True))
        parts["weights"] += model.nbytes // shards + gathered
        parts["gradients"] += (model.itemsize + 4) * max(model.count_layers(frozen=False))
    return parts
