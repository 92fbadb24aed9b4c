"""The communication within a sharded worker.

The simulator times each collective of a layer on the cluster's links. FSDP's order of them and of
the layers' computation is then replayed on two queues, as on a GPU's two streams.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from contextlib import suppress
from typing import final

import torch

from dectool.communicator import Communicator, Settings
from dectool.errors import ContractError, DeadlockError
from dectool.planning._model import Layer, ModelSpec
from dectool.planning._symmetry import is_uniform, one_rail, run_timed
from dectool.sim import Fabric

INTERFERENCE = 0.15
"""Share of a GPU that collectives within a worker take (calculon-ai/calculon 4f81f02, A100)."""


@final
class Collectives:
    """The times of the collectives of workers of ``shards`` consecutive ranks, all at once."""

    def __init__(self, fabric: Fabric, shards: int) -> None:
        self._fabric, self.shards = fabric, shards
        self._known: dict[tuple[str, int], float] = {}

    @staticmethod
    @functools.lru_cache(maxsize=64)
    def of(fabric: Fabric, shards: int) -> Collectives:
        """Return an object that may know some times already."""
        return Collectives(fabric, shards)

    def time(self, operation: str, nbytes: int) -> float:
        """Return the time of an "allgather" or a "reduce_scatter" of a whole layer [s].

        NCCL pipelines the part within nodes and that between them, so the longer one counts.
        """
        if nbytes and (operation, nbytes) not in self._known:
            self._known[operation, nbytes] = max(
                _simulate(fabric, ranks, operation, nbytes // parts)
                for fabric, ranks, parts in self._stages
            )
        return self._known.get((operation, nbytes), 0.0)

    @functools.cached_property
    def _stages(self) -> list[tuple[Fabric, int, int]]:
        """For each stage: its fabric, the ranks of a group, and the groups that share a layer."""
        fabric, local = self._fabric, self._fabric.node_sizes[0]
        nodes, links = self.shards // local, fabric.intra_node
        stages = [
            (Fabric(1, local, intra_node=link, collectives=fabric.collectives), local, 1)
            for link in (set(links) if isinstance(links, tuple) else [links])
            if local > 1
        ]
        if nodes > 1:
            few = is_uniform(fabric) and nodes < len(fabric.node_sizes)
            stages.append((one_rail(fabric.replace(nodes=nodes) if few else fabric), nodes, local))
        return stages


def _simulate(fabric: Fabric, ranks: int, operation: str, nbytes: int) -> float:
    def program(comm: Communicator) -> float:
        group = comm
        if ranks < comm.size:
            first = comm.rank - comm.rank % ranks
            group = comm.subgroup("worker", range(first, first + ranks))
        rows = () if operation == "allgather" else (ranks,)
        x = torch.empty(*rows, max(1, nbytes // ranks // 4), device="meta")
        getattr(group, operation)(x)
        return float(comm.now())

    sizes = fabric.node_sizes
    settings = Settings(size=fabric.size, network=fabric, local_size=sizes[0], node_sizes=sizes)
    if is_uniform(fabric):
        # The rounds of small collectives are not symmetric.
        with suppress(DeadlockError, ContractError):
            return float(max(run_timed(program, settings, mirrored=True, halves=True)[0]))
    return float(max(run_timed(program, settings, mirrored=False, halves=True)[0]))


def time_fsdp(
    layers: Sequence[Layer], collectives: Collectives, forward: float, backward: float
) -> float:
    """Return the time that FSDP2 adds to a forward and a backward pass of some lengths [s].

    Each pass gathers a layer while the previous one computes, and the backward pass then
    reduce-scatters its gradients. The last layer stays gathered between the passes.
    """
    gathers = [collectives.time("allgather", one.weights) for one in layers]
    reductions = [collectives.time("reduce_scatter", one.gradients) for one in layers]
    shares = [one.weights / sum(one.weights for one in layers) for one in layers]
    return _replay([forward * one for one in shares], gathers, [0.0] * len(layers)) + _replay(
        [backward * one for one in shares[::-1]], [0.0, *gathers[-2::-1]], reductions[::-1]
    )


def time_zero(model: ModelSpec, collectives: Collectives, backward: float) -> float:
    """Return the time that ZeRO-1 adds to a step whose last backward pass has some length [s].

    Gradients are reduce-scattered during that pass, and new weights gathered after the optimizer.
    """
    layers = model.list_layers()[::-1]
    reductions = [collectives.time("reduce_scatter", one.gradients) for one in layers]
    computing = [backward * one.weights / sum(one.weights for one in layers) for one in layers]
    gathering = sum(collectives.time("allgather", one.gradients) for one in layers)
    return _replay(computing, [0.0] * len(layers), reductions) + gathering


def _replay(computing: Sequence[float], before: Sequence[float], after: Sequence[float]) -> float:
    """Return what the collectives before and after each layer add to their computation [s]."""
    computed, links = 0.0, before[0]
    gathered = links
    for seconds, ahead, behind in zip(computing, [*before[1:], 0.0], after, strict=True):
        start = max(computed, gathered)
        if ahead:
            gathered = links = max(links, start) + ahead
        computed = start + seconds
        if behind:
            links = max(links, computed) + behind
    exposed = max(computed, links) - sum(computing)
    hidden = sum(before) + sum(after) - exposed
    # Collectives slow the computation, which matters unless the links are the limit anyway.
    return max(exposed, before[0] + after[-1] + INTERFERENCE * hidden)
