"""Useful throughput when nodes fail: by going on among the survivors, or from checkpoints.

Failures are hours apart and steps take seconds, so a whole run is out of reach. Instead the
strategy runs through single failures, at several points of its round, and these are compared with a
run without one. That gives the time for which a failure stalls the survivors, and the time for
which the failed node does nothing useful. Failures arrive as a Poisson process.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
import warnings
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import torch
from scipy.optimize import minimize_scalar

from dectool import optim, sim
from dectool.communicator import Communicator, Settings
from dectool.errors import ArgumentError
from dectool.optim._traits import ASYNCHRONY, GOSSIP
from dectool.planning._arithmetic import accepted_optimizer
from dectool.planning._symmetry import run_timed
from dectool.topology import Schedule

if TYPE_CHECKING:
    from dectool.planning._candidates import Candidate
    from dectool.planning._model import ModelSpec, Tensor
    from dectool.planning._simulation import Scenario

WORKERS = 8
"""Most nodes that are simulated through a failure, each as one rank; votes are all-to-all."""

_SIMULATED = 2 << 20
"""Size of the simulated model, whose few buckets are scaled up on the links [byte]."""

_PHASES = (1 / 6, 1 / 2, 5 / 6)
"""Points of a round at which a node fails."""


class Failures(NamedTuple):
    """How nodes fail; all in seconds.

    Attributes:
        mtbf: Mean time between two failures anywhere in the cluster.
        restart: Time until a failed node, or the whole job, runs again.
        detection: Time until the others notice a failure.
        checkpoint: Time to write or to read a checkpoint, if it is given.
    """

    mtbf: float
    restart: float
    detection: float
    checkpoint: float | None


class FailureCost(NamedTuple):
    """What surviving costs a strategy.

    Attributes:
        stall: Time by which one failure and its rejoin delay the other nodes [s].
        absence: Time for which the failed node contributes nothing, with its unsent steps [s].
        slowdown: Factor on every step: the votes, and ranks that stay out of step after a rejoin.
    """

    stall: float
    absence: float
    slowdown: float

    def goodput(self, failures: Failures, nodes: int) -> float:
        """Return the share of the throughput without failures that remains."""
        uptime = nodes * failures.mtbf
        available = uptime / (uptime + self.absence)
        # Training runs when no failure has occurred within the last stall.
        return available * math.exp(-self.stall * available / failures.mtbf) / self.slowdown


def checkpoint_time(scenario: Scenario, failures: Failures) -> float:
    """Return the given time of a checkpoint, or that of weights and optimizer on a NIC [s]."""
    if failures.checkpoint is not None:
        return failures.checkpoint
    nbytes = scenario.model.nbytes + scenario.model.frozen_bytes + scenario.update.state
    per_byte = _workers(scenario.fabric, 2).message_cost()[1]
    return float(nbytes * per_byte)


def best_checkpointing(scenario: Scenario, failures: Failures) -> tuple[float, float]:
    r"""Return the best time between checkpoints [s], and the share of the throughput that remains.

    With checkpoints that take C and restarts that take R, work of length τ takes on average
    :math:`M e^{R/M} (e^{(\tau + C)/M} - 1)` (J. Daly, Future Gener. Comput. Syst. 22, 2006).
    """
    M, C = failures.mtbf, checkpoint_time(scenario, failures)
    R = failures.detection + failures.restart + C

    def share(tau: float) -> float:
        return tau / M * math.exp(-(R + tau + C) / M) / -math.expm1(-(tau + C) / M)

    best = minimize_scalar(lambda x: -share(x * M), bounds=(1e-9, 1.0), method="bounded")
    return float(best.x * M), share(best.x * M)


def count_units(scenario: Scenario) -> int:
    """Return the number of what fails as a whole: sharded workers, or else nodes."""
    return len(scenario.simulated.node_sizes)


def simulate_failures(scenario: Scenario, candidate: Candidate, period: int) -> FailureCost | None:
    """Return what failures cost a candidate; ``None`` if it cannot survive them."""
    failures = scenario.failures
    assert failures is not None
    units = count_units(scenario)
    if units == 1 or not candidate.survives:
        return None
    scale = math.ceil(scenario.model.nbytes / scenario.shards / _SIMULATED)
    fabric = _select_units(scenario, min(units, WORKERS), scale)
    try:
        candidate = candidate.resized(scenario.simulated, fabric)
    except ArgumentError:  # a topology of the user's own needs all ranks
        fabric = dataclasses.replace(scenario, fabric=scenario.fabric.scaled(scale)).simulated
    tensors = _shrink(scenario.model.sharded(scenario.shards), scale, candidate.traits.tile)
    episodes = _Episodes(scenario, candidate, fabric, tensors, period, failures)
    plain, voting = episodes.run([]), episodes.run([sim.Crash(fabric.size - 1, 1e30)])
    step = max(voting.ends) / episodes.steps
    outage = min(failures.restart, failures.detection + 2 * step)
    stalls, absences = [], []
    for phase in _PHASES:
        at = (episodes.first + phase * period) * step
        victims = range(fabric.size - fabric.node_sizes[-1], fabric.size)
        crashes = [sim.Crash(rank, at, outage) for rank in victims]
        run = episodes.run(crashes)
        delays = np.subtract(run.ends, voting.ends)[: victims[0]]
        # Sooner or later a delay reaches all ranks that wait for each other.
        stalls.append(delays.mean() if candidate.traits.changes == ASYNCHRONY else delays.max())
        absences.append((episodes.steps - run.useful) * step + failures.restart - outage)
    end = max(voting.ends)
    if candidate.traits.changes == GOSSIP:
        # Messages of different steps may then share saturated links, which keeps the ranks apart.
        episodes.steps *= 2
        end = max(end, max(episodes.run(crashes).ends) - max(run.ends))
    slowdown = max(1.0, end / max(plain.ends))
    return FailureCost(max(0.0, float(np.mean(stalls))), float(np.mean(absences)), slowdown)


def _select_units(scenario: Scenario, count: int, scale: int) -> sim.Fabric:
    """Return one rank of some nodes or sharded workers, with messages ``scale`` times as large."""
    fabric = scenario.fabric
    if scenario.shards == 1:
        return _workers(fabric, count).scaled(scale)
    # All shards of a worker leave, rejoin and fetch their state at once, over the same links.
    with contextlib.suppress(ArgumentError):  # the nodes are not interchangeable
        fabric = fabric.replace(nodes=count * scenario.shards // fabric.node_sizes[0])
    return dataclasses.replace(scenario, fabric=fabric.scaled(scale)).simulated


def _shrink(model: ModelSpec, scale: int, tile: int | None) -> tuple[Tensor, ...]:
    """Return few tensors with a fraction of a model's elements, in whole tiles if it has them."""
    tensors = model.merged().sharded(scale).tensors
    if tile is None or tile == 1:
        return tensors
    return tuple(
        tensor._replace(shape=(tile * max(1, round(tensor.shape[0] / tile**2)), tile))
        for tensor in tensors
    )


def _workers(fabric: sim.Fabric, nodes: int) -> sim.Fabric:
    """Return some nodes of a cluster with one rank each; all, if they are not interchangeable."""
    try:
        return fabric.replace(nodes=nodes, ranks_per_node=1)
    except ArgumentError:
        return fabric.replace(ranks_per_node=1)


class _FaultyRun(NamedTuple):
    """When each rank has ended [s], and the steps of the last rank that were not lost."""

    ends: list[float]
    useful: int


class _Episodes:
    """Runs of a candidate on meta tensors that are long enough for a failure and a rejoin."""

    def __init__(
        self,
        scenario: Scenario,
        candidate: Candidate,
        fabric: sim.Fabric,
        tensors: tuple[Tensor, ...],
        period: int,
        failures: Failures,
    ) -> None:
        self._scenario, self._candidate = scenario, candidate
        self._tensors = tensors
        self.first = 2 if period < 8 else 0  # so that the rank has state to lose
        least = self.first + period + math.ceil(failures.detection / scenario.step_time) + 6
        self.steps = period * math.ceil(least / period)
        graph = candidate.topology
        self._settings = Settings(
            size=fabric.size,
            topology=graph.at(0) if isinstance(graph, Schedule) else graph,
            schedule=graph if isinstance(graph, Schedule) else None,
            network=fabric,
            compute=sim.Constant(scenario.step_time),
            local_size=fabric.node_sizes[0],
            node_sizes=fabric.node_sizes,
            detection=failures.detection,
            missing="self",
        )

    def run(self, faults: list[sim.Crash]) -> _FaultyRun:
        """Run with some crashes, which include the last rank's."""
        strategy, useful = self._candidate.strategy, 0

        def program(comm: Communicator) -> float:
            nonlocal useful
            module = torch.nn.ParameterList(
                torch.empty(one.shape, dtype=one.dtype, device="meta") for one in self._tensors
            )
            local = accepted_optimizer(list(module), strategy, self._scenario.recipe.optimizer)
            for parameter in module:
                parameter.grad = parameter.detach()
            local.step()  # creates the state, which a rejoining rank receives
            local.step = lambda: None
            optimizer = optim.DistributedOptimizer(
                local, comm, strategy, module, broadcast=False, sync="backward"
            )
            counts, unsent = comm.rank == comm.size - 1, 0
            for _ in comm.steps(self.steps):
                sent, unsent = comm.bytes_sent, unsent + (not comm.rejoining)
                optimizer.rehearse()
                optimizer.step()
                if counts and comm.bytes_sent > sent:
                    useful, unsent = useful + unsent, 0
            optimizer._lifecycle.finish_average()
            useful += unsent * counts
            return float(comm.now())

        settings = self._settings._replace(faults=faults)
        with torch.no_grad(), warnings.catch_warnings(action="ignore", category=RuntimeWarning):
            ends, _ = run_timed(program, settings, mirrored=False, halves=True)
        return _FaultyRun([math.nan if end is None else end for end in ends], useful)
