"""What a strategy computes, and when it repeats, observed on a small model with real values.

On meta tensors strategies skip most of their arithmetic. Here they run it, on few ranks, and its
operators are scaled to the planned model. Sums and compressors inside the communicator are not
among them; the simulator times those.
"""

from __future__ import annotations

import dataclasses
import functools
import warnings
from collections.abc import Sequence
from contextlib import nullcontext
from typing import Any, NamedTuple

import torch

from dectool import optim, sim
from dectool._gpu_work import Operator
from dectool._runtime._run import run
from dectool._training.cost._meter import Meter
from dectool.communicator import Communicator
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.optim.strategies._from_algorithm import as_strategy
from dectool.planning._candidates import Candidate
from dectool.planning._model import ModelSpec
from dectool.planning._recipe import Factory

_SIDE, _LAYERS = 64, 8
_ELEMENTS = _LAYERS * (_SIDE + 1) * _SIDE

_HORIZON, _LONGEST = 96, 8192
"""Least and largest number of steps in which the period of a custom strategy is sought."""


class TrafficPeriod(NamedTuple):
    """The steps before a strategy's traffic repeats, and its period; 0 if none was found."""

    warmup: int
    period: int


def accepted_optimizer(parameters: Sequence[Any], strategy: Any, factory: Factory) -> Any:
    """Return the planned optimizer, or else a plain one that the strategy accepts."""
    check = as_strategy(strategy).check
    for make in (factory, functools.partial(torch.optim.SGD, lr=0.1)):
        try:
            check(optimizer := make(parameters))
        except ArgumentError, ArgumentTypeError, ValueError:
            continue
        return optimizer
    return torch.optim.AdamW(parameters)


def find_traffic_period(
    candidate: Candidate, fabric: sim.Fabric, factory: Factory
) -> TrafficPeriod:
    """Return when the bytes that a custom strategy sends begin to repeat, and how often."""
    strategy = candidate.between
    names = (
        [f.name for f in dataclasses.fields(strategy)]
        if dataclasses.is_dataclass(strategy)
        else vars(strategy)
    )
    given = [getattr(strategy, name) for name in names]
    flat = [one for value in given for one in (value if type(value) in (tuple, list) else [value])]
    steps = max([_HORIZON, *(4 * one for one in flat if type(one) is int and 4 * one <= _LONGEST)])
    sent = _observe(candidate, fabric, factory, 2, steps, steps)[0]
    for period in range(1, steps // 3 + 1):
        repeats = (k + 1 for k in range(steps - period)[::-1] if sent[k] != sent[k + period])
        if (warmup := next(repeats, 0)) <= steps // 3:
            return TrafficPeriod(warmup, period)
    return TrafficPeriod(0, 0)


def record_arithmetic(
    candidate: Candidate,
    fabric: sim.Fabric,
    factory: Factory,
    model: ModelSpec,
    traffic: TrafficPeriod,
) -> list[Operator]:
    """Return the strategy's own operators for the planned model, as a mean per step."""

    def scaled(nodes: int, weight: float) -> list[Operator]:
        steps = traffic.warmup + traffic.period
        size, found = weight * model.parameters / _ELEMENTS / traffic.period, []
        for one in _observe(candidate, fabric, factory, nodes, traffic.warmup, steps)[1]:
            whole = one.nbytes >= 4 * _ELEMENTS  # else there is one such kernel per tensor
            count = (1 if whole else len(model.tensors) / (2 * _LAYERS)) * weight / traffic.period
            nbytes, flops, kernels = size * one.nbytes, size * one.flops, count * one.kernels
            found.append(Operator(nbytes, flops, one.dtype, kernels, one.kind))
        return found

    local = min(2, *fabric.node_sizes)
    workers = fabric.size / (fabric.node_sizes[0] if candidate.traits.by_node else local)
    if not candidate.traits.gathers or workers <= 2 or len(fabric.node_sizes) < 3:
        return scaled(2, 1.0)
    # The work grows with the ranks; operators cannot be subtracted, so they are weighted.
    few, more = scaled(2, 1.0), scaled(3, 1.0)
    totals = [sum(one.nbytes for one in part) for part in (few, more)]
    growth = 1 + (workers - 2) * max(0.0, totals[1] / totals[0] - 1)
    extra = (workers - 2) * (sum(one.kernels for one in more) - sum(one.kernels for one in few))
    return [*few, Operator((growth - 1) * totals[0], kernels=max(0.0, extra))]


def _observe(
    candidate: Candidate, fabric: sim.Fabric, factory: Factory, nodes: int, first: int, steps: int
) -> tuple[list[int], list[Operator]]:
    """Return the bytes that rank 0 sends in each step, and its operators from step ``first`` on."""
    sizes = fabric.node_sizes
    small = sim.Fabric(min(nodes, len(sizes)), min(2, *sizes), nic="1Gbps")
    try:
        return _run(candidate.resized(fabric, small), small, factory, first, steps)
    except ArgumentError:  # its topology or its arguments need the whole cluster
        return _run(candidate, sim.Fabric(None, sizes, nic="1Gbps"), factory, first, steps)


def _run(
    candidate: Candidate, fabric: sim.Fabric, factory: Factory, first: int, steps: int
) -> tuple[list[int], list[Operator]]:
    def program(comm: Communicator) -> tuple[list[int], list[Operator]]:
        operators: list[Operator] = []
        meter, sent = Meter(operators.append), []
        shapes = [(_SIDE, _SIDE), (_SIDE,)] * _LAYERS
        module = torch.nn.ParameterList(torch.randn(shape, device="cpu") for shape in shapes)
        gradients = [torch.randn_like(parameter) for parameter in module]
        local = accepted_optimizer(list(module), candidate.strategy, factory)
        for parameter, gradient in zip(module, gradients, strict=True):
            parameter.grad = gradient
        local.step()  # creates the state, which a strategy may read; the plan times it apart
        local.step = lambda: None
        optimizer = optim.DistributedOptimizer(
            local, comm, candidate.strategy, module, broadcast=False, sync="backward"
        )
        for k in range(steps):
            for parameter, gradient in zip(module, gradients, strict=True):
                parameter.grad = gradient
            comm.elapse(1.0)
            before, meter.paused = comm.bytes_sent, k < first or comm.rank > 0
            with nullcontext() if meter.paused else meter:
                optimizer.step()
            sent.append(comm.bytes_sent - before)
        optimizer._lifecycle.finish_average()
        return sent, operators

    with warnings.catch_warnings(action="ignore"):  # the plan's own run gives those that matter
        result = run(program, topology=candidate.topology, network=fabric)
    found: tuple[list[int], list[Operator]] = result.values[0]
    return found
