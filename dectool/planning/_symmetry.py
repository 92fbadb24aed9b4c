"""Runs that only measure time, in which one node can stand for all nodes of a symmetric cluster.

If all nodes have the same hardware and do the same at the same time, then whenever local rank a of
the first node sends to local rank b of another node, local rank a of some other node sends the same
to local rank b of the first. So the first node can receive its own messages, reflected, and the
cost of a simulation no longer grows with the number of nodes. The caller must know that the program
is symmetric: a rank sees only copies of its own node's data, and windows are not supported.
"""

from __future__ import annotations

import copy
import itertools
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, final

from dectool.communicator import Channel, Communicator, Message, Pending, Settings
from dectool.communicator.arrays._arrays import Phantom
from dectool.errors import ContractError
from dectool.sim._engine import Engine
from dectool.sim._global_rng import RNGState
from dectool.sim._mailbox import Key, Receipt
from dectool.sim._operations import SimOperations
from dectool.sim._task import Task
from dectool.sim.compute import _ComputeTimes
from dectool.sim.fabric import Fabric, LinkUsage
from dectool.sim.faults._engine import FaultyEngine
from dectool.sim.faults._operations import FaultyOperations
from dectool.sim.faults._plan import FaultPlan


def is_uniform(fabric: Fabric) -> bool:
    """Return whether a fabric has several equal nodes on one non-blocking switch."""
    hardware = (fabric.nic, fabric.downlink, fabric.intra_node, fabric.nics_per_node, fabric.gpu)
    return (
        len(fabric.node_sizes) > 1
        and not any(isinstance(one, tuple) and len(set(one)) > 1 for one in hardware)
        and len(set(fabric.node_sizes)) == 1
        and (fabric.graph, fabric.sites, fabric.nodes_per_switch) == (None, None, None)
        and fabric.oversubscription == 1.0
    )


def one_rail(fabric: Fabric) -> Fabric:
    """Return one rank of each node, with its share of the links while all ranks do the same.

    Each rank has its own connections, so a limit per flow stays as it is.
    """
    local = fabric.node_sizes[0]
    rail = fabric.replace(ranks_per_node=1)
    wiring = rail._wiring
    wiring.wires = [wire._replace(capacity=wire.capacity / local) for wire in wiring.wires]
    vars(rail)["_collective"] = lambda operation, nbytes, nodes, ranks: fabric._collective(
        operation, nbytes * local, nodes, local
    )
    return rail


def one_per_group(rail: Fabric, nodes: int) -> Fabric:
    """Return the first of each group of some consecutive nodes of a rail, as :func:`one_rail` does.

    Links that several nodes of a group use, such as those between sites, are shared among them.
    """
    if nodes == 1:
        return rail
    groups, wiring, path = rail.size // nodes, copy.copy(rail._wiring), rail._wiring.path
    users = Counter[int]()
    for a, b in itertools.permutations(range(0, rail.size, nodes), 2):
        users |= Counter(wire for k in range(nodes) for wire in path(a + k, b + k))
    wires = enumerate(wiring.wires)
    vars(wiring).pop("bisection_cost", None)
    vars(wiring).update(
        wires=[one._replace(capacity=one.capacity / max(1, users[k])) for k, one in wires],
        node_of=list(range(groups)),
        path=lambda source, dest: path(source * nodes, dest * nodes),
    )
    vars(view := copy.copy(rail)).update(
        nodes=groups,
        node_sizes=(1,) * groups,
        gpu=rail.gpu[::nodes] if isinstance(rail.gpu, tuple) else rail.gpu,
        _wiring=wiring,
        _within_site=lambda members: rail._within_site([k * nodes for k in members]),
    )
    return view


@final
class _Mirror(Engine):
    """An engine that runs the first node's ranks, and shows all other nodes as the second."""

    def __init__(self, fabric: Fabric, compute: _ComputeTimes) -> None:
        self._local = local = fabric.node_sizes[0]
        folded, wiring = copy.copy(fabric), copy.copy(fabric._wiring)
        vars(wiring)["path"] = lambda source, dest: fabric._wiring.path(
            source, self._fold(dest) if source < local else dest
        )
        vars(folded)["_wiring"] = wiring
        super().__init__(local, folded, compute, None, None, metered=True)
        self.size = fabric.size
        self.expected: dict[Pending, Message] = {}
        self.expect = self._reflect_receipts

    def _fold(self, rank: int) -> int:
        return rank if rank < self._local else self._local + rank % self._local

    def _reflect(self, key: Key) -> Key:
        source, dest, channel = key
        return key if dest < self._local else (self._local + source, dest % self._local, channel)

    def _reflect_receipts(self, keys: Sequence[Key]) -> list[Receipt]:
        return self._mailbox.take([(self._fold(key[0]), key[1], key[2]) for key in keys])

    def _on_posted(
        self, token: tuple[Key, Message], start: float, released: float, arrival: float
    ) -> None:
        super()._on_posted((self._reflect(token[0]), token[1]), start, released, arrival)

    def _for_mailbox(self, key: Key, message: Message) -> Callable[[float], None]:
        return super()._for_mailbox(self._reflect(key), message)


@final
class _MirrorOperations(SimOperations):
    """Accepts a reflected block of meta tensors that is an element longer than the expected one."""

    engine: _Mirror

    def exchange(
        self,
        sends: Sequence[tuple[int, Message]],
        likes: Sequence[tuple[int, Message]],
        channel: Channel,
        mine: Message,
    ) -> list[Pending]:
        pending = super().exchange(sends, likes, channel, mine)
        for receipt, (_, message) in zip(pending, likes, strict=True):
            if message is not mine and all(type(one) is Phantom for one in message.buffers):
                self.engine.expected[receipt] = message
        return pending

    def wait(self, pending: Sequence[Pending]) -> list[Any]:
        contents, expected = super().wait(pending), self.engine.expected
        return list(map(expected.pop, pending, contents, strict=True)) if expected else contents


def run_timed(
    program: Callable[[Communicator], Any], settings: Settings, *, mirrored: bool, halves: bool
) -> tuple[list[Any], list[LinkUsage]]:
    """Run a program that shares no mutable state between ranks and uses no global generator.

    Unlike a trace, this records the links without keeping every message.

    Args:
        program: Function of the communicator.
        settings: Settings of the run, whose network is a fabric.
        mirrored: Whether to run only the first node; needs :func:`is_uniform`.
        halves: See :class:`Engine`.

    Returns:
        The values of the ranks that ran, and the usage of the links, the bottleneck first.

    Raises:
        ContractError: A message was never received.
    """
    fabric = settings.network
    assert isinstance(fabric, Fabric)
    compute = _ComputeTimes(settings.compute, settings.size, settings.seed)
    engine: Engine
    kind: type[SimOperations]
    if mirrored:
        engine, kind = _Mirror(fabric, compute), _MirrorOperations
    elif settings.faults:
        plan = FaultPlan(settings.faults, settings.size, settings.seed)
        limits = settings.detection, settings.min_workers
        engine = FaultyEngine(settings.size, fabric, compute, None, None, plan, *limits)
        kind = FaultyOperations
    else:
        engine = Engine(settings.size, fabric, compute, None, None, metered=True)
        kind = SimOperations
    engine.halves = halves
    engine.seed, shared = settings.seed, RNGState(settings.seed, 0)
    for state in engine.ranks:
        state.rng_state = shared

    def start(task: Task) -> Any:
        ops = kind(engine, task, local_size=settings.local_size or 1)
        return program(Communicator(ops, settings))

    values = engine.run([start] * len(engine.ranks))
    if mirrored and engine.unreceived():
        raise ContractError("the nodes do not all send and receive the same messages")
    assert engine._traffic is not None
    return values, engine._traffic.usage(max(engine.times))
