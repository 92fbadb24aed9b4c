"""Times a candidate by running its strategy on meta tensors in the simulator.

- On a symmetric cluster, one node stands for all (``_symmetry``). If the number of nodes is not a
  power of two, this is an approximation, which is used only where small collectives are negligible.
- Compressed all-reduces send between all pairs of nodes at once, which can beat a ring by itself.
  For a fair baseline, the default candidates get the fastest exact collective (``_defaults``).
- ``_uncertainty`` are not simulated: exposed time and the busy time of the bottleneck scale with
  communication, and the rest with computation.
- ``_sharding`` times FSDP's collectives, and ``_goodput`` single failures on at most 8 nodes.
"""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, final

import numpy as np
import torch

from dectool import optim, sim
from dectool._gpu_work import StepLaunches
from dectool._runtime._arguments import checked_local_size
from dectool.communicator import Communicator, Settings
from dectool.communicator.operations._rounds import SMALL
from dectool.errors import ContractError, DeadlockError, DectoolError, UnsupportedOperation
from dectool.optim._engine._fsdp import check_strategy
from dectool.optim._params._spans import USUAL, auto_bytes
from dectool.optim._traits import ASYNCHRONY, NOTHING, OTHER
from dectool.optim.flops import Work
from dectool.optim.strategies._from_algorithm import as_strategy
from dectool.planning import _costs, _goodput, _memory, _strategy_memory, _uncertainty
from dectool.planning._arithmetic import TrafficPeriod, accepted_optimizer, find_traffic_period
from dectool.planning._candidates import Candidate, steps_of
from dectool.planning._model import ModelSpec, Source
from dectool.planning._recipe import Recipe
from dectool.planning._result import Prediction
from dectool.planning._sharding import Collectives
from dectool.planning._step import Step, Update, record_update, step_without_values, time_steps
from dectool.planning._symmetry import is_uniform, one_per_group, one_rail, run_timed
from dectool.sim.compute import _ComputeTimes
from dectool.sim.gpu._gpu import OnGPUs
from dectool.topology import Schedule

_CHEAP = 1024
"""Buckets of all ranks together that take about a second to simulate."""

_RANDOM_STEPS, _UNEVEN_STEPS = 20, 8
"""Least number of measured steps with random compute times, and without a common pace."""

_LATENCIES = 2000
"""Times of a small message per step above which the rounds of small collectives are negligible.

Those collectives are symmetric only if the number of nodes is a power of two.
"""

_UNKNOWN_PERIOD = 64
"""Measured steps of a custom strategy whose traffic does not repeat."""


class _RankSteps(NamedTuple):
    """The measured steps of a rank: start and end [s], bytes sent, and the strategy's memory."""

    steps: range
    start: float
    end: float
    sent: int
    held: _strategy_memory.Held
    stepped: bool


@final
@dataclass(frozen=True)
class Scenario:
    """A model on a cluster; see :func:`dectool.plan` for the attributes.

    ``work`` is the number of samples to train on. A ``bare`` scenario times only communication.
    ``slowdown`` is the factor on all computation that a measured step implies, and ``errors`` are
    the factors by which real computation may differ from that. ``choices`` says what the planner
    has chosen or assumed in place of an argument.
    """

    model: ModelSpec
    fabric: sim.Fabric
    given_time: float | None = None
    recipe: Recipe = field(default_factory=Recipe)
    source: Source | None = None
    slowdown: float = 1.0
    errors: _uncertainty.Errors = _uncertainty.MODELED
    work: float | None = None
    stragglers: Mapping[int, float] = field(default_factory=dict)
    jitter: float | None = None
    steps: int | None = None
    all_ranks: bool = False
    bare: bool = False
    seed: int = 0
    failures: _goodput.Failures | None = None
    choices: tuple[str, ...] = ()

    @functools.cached_property
    def shards(self) -> int:
        """The number of ranks in a worker."""
        return self.recipe.count_shards(self.fabric)

    @functools.cached_property
    def simulated(self) -> sim.Fabric:
        """The ranks that run a strategy together: all, or those with the first shard."""
        if self.shards == 1:
            return self.fabric
        return one_per_group(one_rail(self.fabric), self.shards // self.fabric.node_sizes[0])

    @functools.cached_property
    def update(self) -> Update:
        """The optimizer's step."""
        return record_update(self.model, self.recipe)

    @functools.cached_property
    def alone(self) -> list[Step]:
        """The step of each simulated rank without communication between workers."""
        return time_steps(
            self.model,
            self.update,
            self.fabric,
            self.recipe,
            Collectives.of(self.fabric, self.shards),
            step_time=self.given_time,
            slowdown=self.slowdown,
        )

    def vary(self, source: Source | None = None, **changes: Any) -> Scenario:
        """Return the scenario with another model or batch, or other attributes; describes anew."""
        new, source = dataclasses.replace(self, **changes), source or self.source
        passes = new.recipe.get_passes(new.fabric)
        if source is None or (source, passes) == (self.source, self.recipe.get_passes(self.fabric)):
            return new
        model = source.describe(passes)
        if new.given_time is None:
            model = model.with_typical_batch()
        return dataclasses.replace(new, model=model, source=source)

    @property
    def sharding_time(self) -> float:
        """The part of :attr:`step_time` that the collectives within a worker add [s]."""
        return self.step_time * self.alone[0].sharding / self.alone[0].seconds

    @property
    def step_time(self) -> float:
        """The time of a step of one worker [s]; of unequal GPUs, the harmonic mean."""
        times = [step.seconds for step in self.alone]
        return times[0] if len(set(times)) == 1 else len(times) / sum(1 / one for one in times)

    @functools.cached_property
    def _factors(self) -> list[float]:
        """The factor on the time of each simulated rank; shards wait for the slowest of them."""
        factors = [self.stragglers.get(rank, 1.0) for rank in range(self.fabric.size)]
        return [max(factors[k : k + self.shards]) for k in range(0, len(factors), self.shards)]

    def compute(self, slowdown: float = 1.0, *, whole: bool = False) -> sim.ComputeModel:
        """Return the compute model of one forward and backward pass, or of a ``whole`` step."""
        base: sim.ComputeModel = sim.Constant(slowdown)
        if self.jitter:
            sigma = self.jitter if whole else self.jitter * math.sqrt(self.recipe.accumulate)
            base = sim.LogNormal(math.exp(-(sigma**2) / 2), sigma)
        times = [step.seconds if whole else step.passes for step in self.alone]
        model = sim.PerRank(np.multiply(times, self._factors), base)
        gpus = self.simulated._gpus()
        return OnGPUs(model, gpus) if gpus else model

    def predict(
        self, name: str, candidate: Candidate, tell: Callable[[str], None] = lambda note: None
    ) -> Prediction:
        """Simulate a candidate; ``tell`` receives the progress.

        Raises:
            UnsupportedOperation: The strategy cannot run with FSDP2, or on meta tensors.
        """
        fabric, kind = self.simulated, type(candidate.strategy).__name__
        if not supports(candidate, self.recipe, self.shards):
            if self.recipe.shard != "optimizer":
                check_strategy(as_strategy(candidate.strategy))
            raise UnsupportedOperation(
                f"{kind} does not support shard={self.recipe.shard!r}; use AllReduce"
            )
        steady = dataclasses.replace(candidate, strategy=_after_warmup(candidate.strategy))
        traffic = self._find_period(steady)
        costs = _costs.NONE if self.bare else _costs.estimate(self, steady, traffic)
        mirrored = self._is_symmetric(candidate)
        try:
            ranks, links = self._run(steady, traffic, costs, mirrored, tell)
        except DeadlockError, ContractError:
            if not mirrored:
                raise
            ranks, links = self._run(steady, traffic, costs, False, tell)
        except (RuntimeError, TypeError) as error:
            if isinstance(error, DectoolError) or "meta" not in str(error).lower():
                raise
            raise UnsupportedOperation(
                f"{kind} reads the values of tensors, and a plan runs on meta tensors ({error}); "
                "skip that where tensor.is_meta, or time it with dectool.run on network.scaled()"
            ) from error
        times, passes = (
            _ComputeTimes(self.compute(), fabric.size, self.seed),
            self.recipe.accumulate,
        )
        count = passes * max(r.steps.stop for r in ranks)
        drawn = np.array([times.all_ranks(k, None) for k in range(count)])
        drawn = drawn.reshape(-1, passes, fabric.size).sum(1)
        if ranks[0].stepped:  # else the strategy's arithmetic includes the update
            drawn += np.multiply([step.optimizer for step in self.alone], self._factors)
        busy = np.array([drawn[rank.steps, i].mean() for i, rank in enumerate(ranks)])
        each = np.array([(rank.end - rank.start) / len(rank.steps) for rank in ranks])
        if candidate.traits.own_pace:  # the throughputs of the ranks add up
            step_time = float(1 / np.mean(1 / each))
            exposed = step_time * float(np.mean(1 - busy / each))
        else:  # in the long run all ranks have the pace of the slowest
            step_time = float(each[busy.argmax()] if self._is_uneven else each.mean())
            exposed = step_time - float(busy.mean())
        window = min(rank.start for rank in ranks), max(rank.end for rank in ranks)
        link = links[0] if links else None
        usage = _strategy_memory.count_usage(self, candidate, ranks[0].held)
        parts = _memory.count(
            self, usage.resident, usage.temporary, usage.in_flight, stepped=ranks[0].stepped
        )
        verdict = _memory.judge(self, parts)
        exposed = max(0.0, round(exposed + self.sharding_time, 12))
        utilization = link and _utilization(link, *window)
        duration = None
        if self.work is not None and self.model.samples:
            duration = step_time * self.work / (self.model.samples * passes * self.fabric.size)
        prediction = Prediction(
            name=name,
            changes=candidate.traits.changes,
            step_time=step_time,
            efficiency=(self.step_time - self.sharding_time) / step_time,
            exposed=exposed,
            bytes=float(np.mean([rank.sent / len(rank.steps) for rank in ranks])),
            bottleneck=link and link.name,
            utilization=utilization,
            memory=sum(parts.values()),
            spectral_gap=candidate.spectral_gap(fabric),
            code=candidate.code(sharded=self.shards > 1),
            options=candidate.options,
            strategy=candidate.strategy,
            topology=candidate.topology,
            simulated_ranks=len(ranks),
            memory_parts=parts,
            fits=verdict.fits,
            tight=verdict.tight,
            arithmetic=max(costs.arithmetic, default=0.0),
            offloadable=usage.offloadable,
            duration=duration,
            gpu_hours=duration and duration * self.fabric.size / 3600,
        )
        prediction = dataclasses.replace(
            prediction, step_range=_uncertainty.find_range(self, prediction)
        )
        if self.failures is None or self.bare:
            return prediction
        tell("failures")
        cost = _goodput.simulate_failures(self, steady, traffic.period)
        efficiency = prediction.efficiency
        return dataclasses.replace(
            prediction,
            goodput=cost and efficiency * cost.goodput(self.failures, _goodput.count_units(self)),
            stall=cost and cost.stall,
            checkpoint_goodput=efficiency * _goodput.best_checkpointing(self, self.failures)[1],
        )

    @property
    def bucket_bytes(self) -> int:
        """The automatic size of a rank's buckets [byte]."""
        return auto_bytes(self.model.nbytes // self.shards)

    @property
    def _is_uneven(self) -> bool:
        return bool(self.stragglers) or len({step.seconds for step in self.alone}) > 1

    def _time_host(self, rank: int, launches: StepLaunches) -> float:
        """Return the time in which the host issues a step [s]; the GPU cannot finish sooner."""
        if not (launches.total and self._gpus) or self.bare:
            return 0.0
        per_kernel = self._gpus[rank]._host
        step = self.alone[rank]
        # A measured step shows that the host is at least as fast.
        passes = step.accumulate * min(self._kernels_per_pass * per_kernel, step.passes)
        return passes + launches.total * per_kernel

    @functools.cached_property
    def _gpus(self) -> Sequence[sim.GPU]:
        return self.simulated._gpus()

    @functools.cached_property
    def _kernels_per_pass(self) -> float:
        profile = self.model.profile
        return sum(operator.kernels for operator in profile.operators) if profile else 0.0

    def _find_period(self, candidate: Candidate) -> TrafficPeriod:
        """Return the steps before the strategy's work repeats, and its period."""
        strategy = candidate.between
        if candidate.is_custom:
            warmup, period = find_traffic_period(candidate, self.simulated, self.recipe.optimizer)
            return TrafficPeriod(max(1, warmup), period or _UNKNOWN_PERIOD)
        every = int(np.max(getattr(strategy, "every", getattr(strategy, "period", 1)) or 1))
        return TrafficPeriod(1 if candidate.traits.settles else every, every)

    def _lengths(
        self, candidate: Candidate, traffic: TrafficPeriod, mirrored: bool
    ) -> tuple[int, int, int]:
        """Return the warm-up, the period, and the whole periods to measure, all in steps."""
        traits, graph = candidate.traits, candidate.graph(self.simulated)
        period = traffic.period * (len(list(steps_of(graph))) if graph is not None else 1)
        least = 1
        if self.jitter:
            least = _RANDOM_STEPS
        elif traits.changes in (ASYNCHRONY, OTHER):
            least = _UNEVEN_STEPS
        elif not mirrored and not self.bare:  # ranks need some steps to fall into a common rhythm
            each = math.ceil(self.model.nbytes / self.shards / max(USUAL, self.bucket_bytes))
            buckets = self.simulated.size * each
            least = min(max(1, _CHEAP // buckets), _UNEVEN_STEPS)
        # The first step after a strategy's own warm-up may not overlap yet.
        warmup = max(traffic.warmup + bool(traits.warmup), least // 4)
        plain, ready = traits.starts_steady, self.alone[0].ready
        # The first step would only learn the order of the buckets, if that is not known.
        disorder = np.max(ready - np.minimum.accumulate(ready))
        if plain and least == 1 and not self._is_uneven and disorder <= (0.0 if mirrored else 0.03):
            warmup = 0
        return warmup, period, period * math.ceil((self.steps or least) / period)

    def _is_symmetric(self, candidate: Candidate) -> bool:
        """Return whether all nodes do the same at the same time."""
        fabric, traits = self.simulated, candidate.traits
        nodes = len(fabric.node_sizes)
        latency, per_byte, _ = fabric.message_cost()
        small = latency + SMALL * per_byte * nodes.bit_length() / fabric.node_sizes[0]
        if (
            self.all_ranks
            or self._is_uneven
            or self.jitter
            or not is_uniform(fabric)
            or (nodes & (nodes - 1) and max(latency * _LATENCIES, small * 200) > self.step_time)
            or traits.changes in (ASYNCHRONY, OTHER)
            or candidate.is_custom
            or not traits.symmetric
        ):
            return False
        graph = candidate.graph(fabric)
        if isinstance(graph, Schedule) and graph.period is None:
            return False
        return graph is None or all(_is_equitable(one.W, nodes) for one in steps_of(graph))

    def _run(
        self,
        candidate: Candidate,
        traffic: TrafficPeriod,
        costs: _costs.StepCosts,
        mirrored: bool,
        tell: Callable[[str], None],
    ) -> tuple[list[_RankSteps], list[sim.LinkUsage]]:
        strategy, fabric, model = (
            candidate.strategy,
            self.simulated,
            self.model.sharded(self.shards),
        )
        traits, flops = candidate.traits, Work(1)
        if traits.tile is not None:
            model = model.merged(None if traits.tile == 1 else traits.tile)
        else:
            flops.ready = {str(k): share for k, share in enumerate(self.alone[0].ready)}

        warmup, period, steps = self._lengths(candidate, traffic, mirrored)
        taken = [0] * fabric.size
        # Fast ranks must go on while slow ones are measured, or the network would be too idle.
        open_ended = traits.own_pace and not traits.equal_steps

        def is_done(comm: Communicator) -> bool:
            if not open_ended:
                return bool(taken[comm.rank] >= steps)
            comm._operations.ready(())  # lets the other ranks catch up with this one's clock
            return sum(taken) >= steps * comm.size and min(taken) >= period

        def program(comm: Communicator) -> _RankSteps:
            module = torch.nn.ParameterList(
                torch.empty(one.shape, dtype=one.dtype, device="meta") for one in model.tensors
            )
            local = accepted_optimizer(list(module), strategy, self.recipe.optimizer)
            if candidate.is_custom:  # it may read the optimizer's state
                for parameter in module:
                    parameter.grad = parameter.detach()
                step_without_values(local)
            update = self.alone[comm.rank].optimizer * self._factors[comm.rank]
            arithmetic = costs.arithmetic[comm.rank] if costs.arithmetic else 0.0
            stepped: set[bool] = set()

            def step() -> None:
                stepped.add(True)
                if update:
                    comm.elapse(update)

            local.step = step
            optimizer = optim.DistributedOptimizer(
                local, comm, strategy, module, broadcast=False, flops=flops, sync="backward"
            )

            held = _strategy_memory.Held()

            def train(count: int) -> None:
                nonlocal held
                for _ in range(count):
                    if comm.rank == 0:
                        tell(f"step {optimizer._replica.k + 1}")
                    began = comm.now()
                    for _ in range(self.recipe.accumulate):
                        optimizer.rehearse()
                    is_local = optimizer._strategy._is_local_step(optimizer._replica.k)
                    optimizer.step()
                    if comm.rank == 0 and not (is_local and held.total):
                        held = max(held, _strategy_memory.count_held(optimizer))
                    if arithmetic:
                        comm.elapse(arithmetic)
                    issued = began + self._time_host(comm.rank, optimizer._stepper.count_launches())
                    if issued > comm.now():
                        comm.elapse(issued - comm.now())

            train(warmup)
            start, sent = comm.now(), comm.bytes_sent
            while not is_done(comm):
                train(period)
                taken[comm.rank] += period
            end, sent = comm.now(), comm.bytes_sent - sent
            optimizer._lifecycle.finish_average()
            measured = range(warmup, warmup + taken[comm.rank])
            return _RankSteps(measured, start, end, sent, held, bool(stepped))

        graph, sizes = candidate.topology, fabric.node_sizes
        settings = Settings(
            size=fabric.size,
            topology=graph.at(0) if isinstance(graph, Schedule) else graph,
            schedule=graph if isinstance(graph, Schedule) else None,
            network=fabric,
            compute=self.compute(costs.waiting),
            seed=self.seed,
            local_size=checked_local_size(None, sizes),
            node_sizes=sizes,
        )
        on_cpus = any(one.library == "dectool" for one in fabric.collectives) and not fabric.gpu
        with torch.no_grad():  # ranks switch faster if they keep the caller's mode
            return run_timed(program, settings, mirrored=mirrored, halves=not on_cpus)


def supports(candidate: Candidate, recipe: Recipe, shards: int) -> bool:
    """Return whether a candidate can run between workers of some ranks."""
    if shards == 1:
        return True
    if recipe.shard == "optimizer":
        return candidate.traits.changes == NOTHING
    try:
        check_strategy(as_strategy(candidate.strategy))
    except UnsupportedOperation:
        return False
    return True


def _after_warmup(strategy: Any) -> Any:
    """Return the strategy with a warm-up of at most one step, which is not measured."""
    if Candidate(strategy).traits.warmup <= 1:
        return strategy
    if isinstance(strategy, optim.PerNode):
        return dataclasses.replace(strategy, between=_after_warmup(strategy.between))
    return dataclasses.replace(strategy, warmup=1)


def _is_equitable(W: Any, nodes: int) -> bool:
    """Return whether the edges of every node join the same local ranks, in both directions."""
    local, edges = W.shape[0] // nodes, W.tocoo()
    (a, i), (b, j) = np.divmod(edges.row, local), np.divmod(edges.col, local)
    kinds = ((i * local + j) * 2 + (a == b)).astype(np.int64)
    for node in (a, b):
        counts = np.bincount(node, minlength=nodes)
        if counts.min() != counts.max():
            return False
        rows = kinds[np.lexsort((kinds, node))].reshape(nodes, -1)
        if (rows != rows[0]).any():
            return False
    return True


def _utilization(link: sim.LinkUsage, start: float, end: float) -> float:
    """Return the mean rate of a link between two times, as a fraction of its bandwidth."""
    durations = np.diff(np.clip([*link.times, math.inf], start, end))
    return min(1.0, float(durations @ np.array(link.rates)) / link.bandwidth / (end - start))
