"""Checks that the graphs that a strategy uses connect the workers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import final

from dectool._utils._warnings import Advice, warn
from dectool.communicator import Communicator, _ambient
from dectool.communicator._used_graphs import UsedGraphs, describe_split
from dectool.errors import TopologyError
from dectool.optim._replica import Replica
from dectool.optim._strategy import Strategy
from dectool.topology import Schedule, as_schedule

_EVERY = 200
"""Steps between checks, so that a long run fails early; a program's end is checked too."""


@final
class ConnectivityCheck:
    """Follows the strategy's steps on rank 0; a script's mean of its losses connects no models.

    Attributes:
        has_averaged: Whether the script has replaced the models by their mean, which connects the
            workers if they train on.
    """

    def __init__(self, comm: Communicator, strategy: Strategy, *, check: bool) -> None:
        self.has_averaged = False
        self._strategy = strategy
        self._size = comm.size
        self._schedule: Schedule | None = None
        self._graphs = UsedGraphs()
        if comm._clock._me != 0 or not check:
            self._graphs.settle()
        elif (at_end := _ambient.at_end.get()) is not None:
            at_end.push(self._finish)

    @contextmanager
    def follow(self, r: Replica) -> Iterator[None]:
        """Note the graphs of the step that the block takes."""
        graphs = self._graphs
        if self.has_averaged:
            graphs.settle()
        if graphs.is_settled:
            yield
            return
        log = r.comm._exchanges
        log.begin_step(graphs)
        was_sent_early = r.started is not None
        try:
            yield
        finally:
            log.graphs = None
        if self._schedule is None:
            own = self._strategy.traits.topology
            self._schedule = as_schedule(own or r._schedule or r.comm.topology)
            if self._strategy.replica_group(r) is r.comm:  # it averages gradients before its step
                graphs.settle()
        if was_sent_early or self._strategy.defers:
            graphs.add(r.comm.topology, "step")
        if graphs.steps % _EVERY == 0:
            self._check()

    def _finish(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is None:
            self._check()

    def _check(self) -> None:
        if self._schedule is None or self._graphs.steps < (self._strategy.round_length or 1):
            return
        message = describe_split([self._graphs], self._strategy.name, self._schedule, self._size)
        if message is None:
            return
        self._graphs.settle()
        # Without a period, a later graph may still connect the workers.
        if self._schedule.period is not None:
            raise TopologyError(
                f"{message}. If this is intended, pass check=False to DistributedOptimizer"
            )
        warn(Advice(message))
