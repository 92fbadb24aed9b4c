"""The program of a solve, with its ranks in :class:`Lockstep`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any, final

import numpy as np

from dectool._batched._graph_breaks import NotVectorized
from dectool._solve._rng_positions import UNUSED, Draws, save_streams
from dectool._solve._timing import restore_timing
from dectool._solve.arguments._start import select_start
from dectool._solve.execution._program import Program, bind_hyperparameters
from dectool._solve.execution._reporter import Reporter
from dectool._vectorizer._lockstep import Lockstep
from dectool._vectorizer._lockstep_rank import RankCommunicator, RankOracle
from dectool.algorithms import State
from dectool.algorithms._states import gather, list_common
from dectool.communicator import Communicator, _ambient
from dectool.communicator._round_counts import ExchangeLog
from dectool.communicator._used_graphs import UsedGraphs


def run_in_lockstep(program: Program, comm: Communicator) -> None:
    """Run all ranks of a program with a number of steps, given the communicator of "stacked".

    Raises:
        NotVectorized: It needs the event simulator, or it raises an error.
    """
    grad = program.create_subset_oracle(comm)
    graphs = UsedGraphs()
    if program.resume is not None:
        restore_timing(comm, program.resume)
    with Lockstep(comm, grad, program.generators) as lockstep:
        ranks = [_Rank(program, lockstep, rank) for rank in range(comm.size)]

        def step(k: int, states: list[Any]) -> list[Any]:
            comm.topology, grad.step = program.schedule.at(k), k
            comm._exchanges.begin_step(graphs)
            jobs = zip(ranks, states, strict=True)
            return lockstep.run([partial(rank.step, k, state) for rank, state in jobs])

        def save() -> list[dict[str, Any]]:
            saved = lockstep.run([rank.save_streams for rank in ranks])
            return [one[0] if one else UNUSED for one in saved] if any(saved) else []

        logs = [rank.exchanges for rank in ranks]
        reporter = Reporter(program, comm, grad.counts, False, save, logs)
        reporter.rank_clocks = [rank.clock for rank in ranks]

        def observe(k: int, states: list[Any], **marks: bool) -> None:
            gathered: Any = _Gathered(states, program.problem.dim)
            reporter.report(k, gathered, **marks)

        comm.topology = program.schedule.at(program.first)
        program.take_steps(
            comm, step, observe, lambda: lockstep.run([rank.begin for rank in ranks])
        )
        lockstep.check_delivered()


@final
class _Rank:
    """What runs in the greenlet of a rank."""

    def __init__(self, program: Program, lockstep: Lockstep, rank: int) -> None:
        self._program, self._rng_state = program, lockstep.rng_states[rank]
        self._algorithm_at = bind_hyperparameters(program.instances.of(rank))
        comm: Any = RankCommunicator(lockstep, rank)
        self._comm = comm
        self._graphs = UsedGraphs()
        self.clock = comm._clock
        self.exchanges: ExchangeLog = comm._exchanges
        self.grad: Any = RankOracle(lockstep, partial(program.create_oracle, comm), rank)

    def begin(self) -> Any:
        program, comm = self._program, self._comm
        _ambient.program.set(comm)  # each greenlet has a context of its own
        self._draws = Draws(program.generators, watches_globals=True, simulated=self._rng_state)
        start = select_start(program.start, program.resume, comm.rank)
        if program.resume is not None:
            return program.restore(comm, start)
        return self._algorithm_at(0).init(comm, start.x, self.grad)

    def step(self, k: int, state: Any) -> Any:
        algorithm = self._algorithm_at(k)
        self.exchanges.begin_step(self._graphs)
        return algorithm.step(self._comm, state, self.grad)

    def save_streams(self) -> list[dict[str, Any]]:
        self._comm._clock.open_all()
        return save_streams(self._comm._clock, 1, self._draws)


@final
class _Gathered(Mapping[str, Any]):
    """The states of all ranks as one, whose fields are gathered when they are read."""

    def __init__(self, states: list[Any], dim: int) -> None:
        self._states = states
        self._fields: dict[tuple[int, ...], Any] = {}
        for state in states:
            fields = state._values if type(state) is State else state
            x: Any = fields.get("x") if isinstance(fields, (dict, Mapping)) else None
            if (x.shape if type(x) is np.ndarray else np.shape(x)) != (dim,):
                raise NotVectorized("returns no x of the right shape", "")

    def list_states(self) -> list[Any]:
        """Return the state of each rank."""
        return self._states

    def __iter__(self) -> Iterator[str]:
        return iter(list_common(self._states))

    def __contains__(self, name: object) -> bool:
        return all(name in state for state in self._states) if name != "x" else True

    def __len__(self) -> int:
        return len([*iter(self)])

    def __getitem__(self, name: str) -> Any:
        # Fields that are one array on every rank are one array here, which a checkpoint notes.
        values = [state[name] for state in self._states]
        key = tuple(map(id, values))
        if key not in self._fields:
            self._fields[key] = gather(values)
        return self._fields[key]
