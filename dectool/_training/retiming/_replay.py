"""Executes a run's log on another network or compute model."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Any, final

import numpy as np

from dectool._gpu_work import Operator
from dectool._training.retiming._log import Call, StoredLog
from dectool._training.retiming._recording import read_traits
from dectool.communicator import Channel, Message, Pending
from dectool.communicator.arrays._packing import Phantom
from dectool.errors import DectoolError
from dectool.sim._engine import Engine
from dectool.sim._operations import SimOperations
from dectool.sim._task import Task
from dectool.sim.compute import ComputeModel, _ComputeTimes
from dectool.sim.fabric._collective_calls import CollectiveCall
from dectool.sim.network import AlphaBeta, NetworkModel


class NeedsNewRun(DectoolError):  # noqa: N818 (no error)
    """A full run would differ from the logged one in more than its times; the message says why."""


def replay(
    log: StoredLog, network: NetworkModel | None, compute: ComputeModel | None, seed: int
) -> list[np.ndarray[Any, np.dtype[np.float64]]]:
    """Return the time [s] and the bytes sent at each stamp of each rank, shape (stamps, 2).

    The seed is that of the compute model's draws.

    Raises:
        NeedsNewRun: The ranks were processes, which make other calls on this network.
        ArgumentError: A model does not fit the run, as in :func:`dectool.run`.
    """
    size = len(log.programs)
    network = AlphaBeta() if network is None else network
    network.check_size(size)
    engine = Engine(size, network, _ComputeTimes(compute, size, seed), None, None)

    def program(task: Task) -> Any:
        ops = SimOperations(engine, task, local_size=1)
        if log.traits is not None and read_traits(ops.clock) != list(log.traits):
            raise NeedsNewRun(
                "the networks differ in whether they time sums, compression or whole collectives"
            )
        player = _Player(log, ops, (), deque(maxlen=log.reach))
        player.play(log.programs[task.state.rank])
        return np.array(player.stamps, np.float64).reshape(-1, 2)

    return engine.run([program] * size)


class _OperatorFlops(int):
    """FLOPs with their operators, as a compute model reads them."""

    operators: Sequence[Operator]


@lru_cache(maxsize=4096)
def _create_message(nbytes: int) -> Message:
    return Message((Phantom((nbytes,), 1),), None)


@final
class _Player:
    """Executes the entries of one frame; each method takes the items of the entry of its name.

    Args:
        log: That of the run.
        ops: The operations of the frame's task, among all ranks.
        prefix: The channel to which the frame's are relative.
        receipts: The latest receipts.
    """

    def __init__(
        self, log: StoredLog, ops: SimOperations, prefix: Channel, receipts: deque[Pending]
    ) -> None:
        self._log = log
        self._ops = ops
        self._prefix = prefix
        self._receipts = receipts
        self._channel = prefix
        self._numbers: dict[Channel, list[int]] = {}
        self._draws: deque[float] = deque(maxlen=log.reach)
        self._joined: Pending | None = None
        self.stamps: list[tuple[float, int]] = []

    def play(self, numbers: Sequence[int]) -> None:
        """Execute some entries."""
        entries = self._log.entries
        for number in numbers:
            call, *items = entries[number]
            _METHODS[call](self, *items)

    def channel(self, extends: bool, form: Sequence[str | None], steps: Sequence[int]) -> None:
        key = tuple(form)
        if steps:
            previous = self._numbers.get(key) or [0] * len(steps)
            self._numbers[key] = [old + step for old, step in zip(previous, steps, strict=True)]
            numbers = iter(self._numbers[key])
            self._channel = tuple([next(numbers) if part is None else part for part in form])
        else:
            self._channel = key
        if extends:
            self._channel = self._prefix + self._channel

    def post(self, dest: int, nbytes: int, narrow: int) -> None:
        ops = self._ops
        ops.post(_create_message(narrow if ops.engine.halves else nbytes), dest, self._channel)

    def expect(self, source: int) -> None:
        self._receipts.append(self._ops.expect(source, self._channel))

    def wait(self, *ages: int) -> None:
        self._ops.wait([self._receipts[-age] for age in ages])

    def trade(self, out: Sequence[int], into: Sequence[int], nbytes: int, narrow: int) -> None:
        ops = self._ops
        ops.trade_by_keys(
            _create_message(narrow if ops.engine.halves else nbytes),
            [(ops.me, dest, self._channel) for dest in out],
            [(source, ops.me, self._channel) for source in into],
        )

    def collective(self, *numbers: int) -> None:
        _Player(self._log, self._ops, self._channel, self._receipts.copy()).play(numbers)

    def background(self, *numbers: int) -> None:
        # The context of a task is that of its group, "background" and a number.
        self._ops.context = self._channel[:-2]
        work = partial(_play_task, self._log, self._channel, self._receipts.copy(), numbers)
        self._receipts.append(self._ops.background(work))

    def elapse(self, seconds: float) -> None:
        self._ops.clock.elapse(seconds)

    def draw(self, flops: float | None, operators: Sequence[Sequence[Any]]) -> None:
        if flops is not None and operators:
            work = flops = _OperatorFlops(flops)
            work.operators = [Operator(*fields) for fields in operators]
        self._draws.append(self._ops.clock.draw(flops))

    def elapse_drawn(self, age: int, share: float) -> None:
        self._ops.clock.elapse_share(self._draws[-age], share)

    def spend(self, what: str, nbytes: int, compressor: str) -> None:
        self._ops.clock.spend(what, nbytes, compressor)

    def add_bytes(self, nbytes: int) -> None:
        self._ops.clock.add_bytes(nbytes)

    def join(
        self, ranks: Sequence[int], operation: str, nbytes: int, narrow: int, measured: bool | None
    ) -> None:
        clock = self._ops.clock
        if clock.calibrated:
            call = CollectiveCall(ranks, self._channel, operation, nbytes, None, narrow)
            self._joined = clock.join(call)
        if measured is not None and measured != (self._joined is not None):
            raise NeedsNewRun(f"only one of the networks has measurements of {operation}")

    def leave(self) -> None:
        if self._joined is not None:
            self._ops.clock.leave(self._joined)
            self._joined = None

    def stamp(self) -> None:
        self.stamps.append(self._ops.clock.read_stamp())

    def suspend(self, method: str, *args: float) -> None:
        _SUSPENSIONS[method](self._ops.engine, self._ops.task, *args)


def _play_task(
    log: StoredLog,
    prefix: Channel,
    receipts: deque[Pending],
    numbers: Sequence[int],
    ops: SimOperations,
) -> None:
    _Player(log, ops, prefix, receipts).play(numbers)


_METHODS: dict[int, Callable[..., None]] = {
    call: getattr(_Player, call.name.lower()) for call in Call
}
_SUSPENSIONS: dict[str, Callable[..., None]] = {
    "catch_up": Engine.catch_up,
    "give_way": Engine.give_way,
    "look_ahead": Engine.look_ahead,
}
