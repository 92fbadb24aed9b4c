"""How a rank passes its state to the recorder at a recorded step.

On "stacked" the recorder is at hand, so most records are only x and the costs. A report follows a
block of them, and wherever the whole state is needed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, cast, final

import numpy as np

from dectool._batched._graph_breaks import NotVectorized
from dectool._batched._rules import share
from dectool._batched._values import Batched, stacked
from dectool._device_arrays._placement import is_device_array, map_arrays, to_host
from dectool._solve._inputs import (
    InputFiles,
    describe_changed_samples,
    list_files,
    list_probes,
    merge_files,
)
from dectool._solve._rng_positions import Draws, list_streams
from dectool._solve.arguments._among import create_judge
from dectool._solve.arguments._checkpoint import describe_unsaved
from dectool._solve.arguments._memory import check_fits
from dectool._solve.execution._handles import WindowTracker, name_handles
from dectool._solve.execution._round_trip import Proof, Verdict
from dectool._solve.records._lazy_state import LazyFields
from dectool._solve.records._report import Report
from dectool._user_code._files import ReadFiles
from dectool._utils._origin import is_builtin
from dectool._vectorizer._split import split_state
from dectool._vectorizer._vectorize import (
    draws_outside,
    gather_state,
    is_common_array,
)
from dectool.algorithms import State
from dectool.algorithms._rank_states import RankStates, find_layout
from dectool.algorithms._states import is_plain, snapshot
from dectool.communicator._round_counts import ExchangeLog
from dectool.errors import ArgumentError

if TYPE_CHECKING:
    from dectool._solve.execution._program import Program
    from dectool._solve.records._recorder import HistoryRecorder
    from dectool.communicator import Communicator
    from dectool.problems import Oracle

_BLOCK = 256
"""Most records between two reports on "stacked"."""
FIRST_REPORTS = 12
"""Records that are all reported, since most code shows in its first steps what it does."""

_SMALL = 16
"""Size in iterates up to which an array of the state is passed on at every record."""


@final
@dataclass(eq=False, repr=False)
class Reporter:
    """Passes the states of a rank, or of all ranks on "stacked", to the recorder.

    Args:
        program: The program that the rank runs.
        comm: The rank's communicator.
        grad: The rank's oracle.
        batched: Whether the states consist of :class:`Batched` values.
        save_streams: Returns the states of the random generators, from which a run can resume.
        rank_logs: The point-to-point messages of ranks in lockstep, which bypass ``comm``.
        draws: The generators that the code must not use, because it runs once for all ranks.
        windows: The windows that the rank has opened.
        runner: Has the fields of a ``TorchAlgorithm``, if its states lack them.
        rank_clocks: The clocks of ranks in lockstep, which have their random streams.
        save_inboxes: Returns the messages in transit on an imperfect network, before a step.
        confirm_steps: Raises if a spot check on a device has failed since the last record.
    """

    program: Program
    comm: Communicator
    grad: Oracle
    batched: bool
    save_streams: Callable[[], list[dict[str, Any]]]
    rank_logs: Sequence[ExchangeLog] = ()
    draws: Draws | None = None
    windows: WindowTracker | None = None
    runner: Any = None
    rank_clocks: Sequence[Any] = ()
    save_inboxes: Callable[[int], dict[str, Any]] | None = None
    confirm_steps: Callable[[], None] | None = None

    def __post_init__(self) -> None:
        self._stacked = bool(np.ndim(self.comm.rank))
        self._shape = (*np.shape(self.comm.rank), self.program.problem.dim)
        self.held: dict[str, Any] = {}  # fields of a report, as they were at the time of its record
        self._is_remote = self.comm.backend not in ("stacked", "sim")
        self.judge = create_judge(self.program.algorithm, self.program.problem)
        self._records = 0
        self._proof = Proof(saves=self.program.saves)
        self.files = ReadFiles(only_users=True)  # what the steps of a real process read
        self._reported_files = 0
        self.notes: list[str] = []  # warnings for the caller
        self._clock = cast(Any, self.comm._clock)
        self.defers_measuring = False  # whether its reports are measured later, in blocks
        self.lends_state = False  # whether no step follows while a report's state is in use
        self.omits_waits = not self._clock.virtual  # whether ranks wait in a record, uncharged
        is_timed = self.program.duration or self.program.common_duration
        self._may_resume = not is_timed  # each step of a timed run is reported whole
        self._saves_timing = self._may_resume and not self._is_remote
        self._recorder: HistoryRecorder | None = None
        needs_reports = self.program.reports_state and self.program.device is not None
        if self.comm.backend == "stacked" and not (is_timed or needs_reports):
            self._recorder = self._clock._observer

    def hold_counts(self, step: int) -> None:
        """Keep the counts from before a step, for the records whose times fall within it."""
        self.held = {"steps": step, "rounds": self.comm._exchanges.rounds}

    def report(
        self, step: int, state: State, *, is_saved: bool = False, is_extra: bool = False
    ) -> None:
        """Report the state after a number of steps; see :class:`Report` for the flags.

        The whole state is copied only if the run may be resumed from it, or if a metric may read
        it after the next step.
        """
        program = self.program
        if self.confirm_steps is not None:
            self.confirm_steps()
        x = self.copy_iterate(state)
        keep = step % program.keep_every == 0 or step == program.steps or is_saved
        may_be_saved = keep or (program.saves and program.may_stop)
        if program.device is not None and self._may_resume and may_be_saved:
            program.device.confirm_graphs()
        recorder = self._recorder
        self._records += 1
        if self.batched and self._records <= FIRST_REPORTS:
            self._check_common(state)
        if recorder and not keep and self._records > FIRST_REPORTS and self._records % _BLOCK:
            if recorder.calls_user:  # who must not see iterates that are then discarded
                self._check_draws()
            clocks = self._clock.clocks
            counts = clocks.bytes, clocks.messages, self.grad.evaluations, self._count_rounds()
            fields = None
            if program.reports_state:
                fields = LazyFields(state, partial(self._gather_field, state, x))
            if not recorder.note(step, x, fields, clocks._latest, *counts):
                return
        keep |= program.may_stop
        self._check_draws()
        values = {"x": x}
        marks = {"is_saved": is_saved, "is_extra": is_extra, "extras": self.copy_extras(state)}
        if keep or program.reports_state:
            self.send(step, state, x, values, keep, **marks)
        elif recorder and is_device_array(x):  # its record tells, without a further wait
            try:
                self.send(step, state, x, values, keep, **marks)
            finally:
                if recorder.records.status == "diverged":
                    values |= self._copy_small_fields(state, x)
        else:
            if not (self._stacked and np.isfinite(x).all()):
                values = self._copy_small_fields(state, x)
            self.send(step, state, x, values, keep, **marks)

    def _copy_small_fields(self, state: State, x: Any) -> dict[str, Any]:
        """Return the fields that the history has if the run ends here as diverged."""
        values = self._gathered(state)
        if self._stacked and self.program.device is not None:
            values = map_arrays(to_host, values)
        values = _select_small(values | {"x": x}, _SMALL * x.size)
        if not is_builtin(type(self.program.algorithm)):  # its next step may change them in place
            values = self._copy_fields(values)
        return values | {"x": x}

    def copy_iterate(self, state: State) -> Any:
        """Return x as an array that no step changes."""
        if self.runner is None:
            return self._share(self.read_iterate(state).copy())
        device = self.program.device
        # The reports of a rank that runs far ahead would fill the device.
        if device is not None and self._records - device.records < device.most_pending:
            return self.runner.read_iterate(device.open())
        return self._share(self.runner.read_iterate())

    def copy_extras(self, state: State) -> dict[str, Any] | None:
        """Return the buffers and attributes of a model that may be evaluated, on the host."""
        judge = self.judge
        if judge is None or judge.algorithm.measured_rank not in (None, self.comm.rank):
            return None
        extras = judge.select(state if self.runner is None else self.runner.read_extras())
        return self._share(snapshot(map_arrays(to_host, extras)))  # type: ignore[no-any-return]

    def _copy_fields(self, values: dict[str, Any]) -> dict[str, Any]:
        """Return fields that no step changes; x is such a one already."""
        return {
            name: value if name == "x" else self._share(snapshot(value))
            for name, value in values.items()
        }

    def _share(self, copied: Any) -> Any:
        # A simulated rank that is idle runs ahead of the others, and its reports wait for theirs.
        return self.program.copies.share(copied) if self.comm.backend == "sim" else copied

    def _check_draws(self) -> None:
        if self.draws is not None and (kind := self.draws.name_used()):
            raise draws_outside(kind)

    @contextmanager
    def confirm_records(self) -> Iterator[None]:
        """Discard the last block of records if the steps end early, and have drawn in it."""
        try:
            yield
        except NotVectorized, KeyboardInterrupt:
            recorder = self._recorder
            if recorder and not recorder.calls_user and self.draws and self.draws.name_used():
                recorder.discard_block()
            raise

    def _count_rounds(self) -> Any:
        shared = self.comm._exchanges.rounds
        if self.rank_logs:
            return shared + np.array([log.rounds for log in self.rank_logs])
        return shared

    def send(
        self, step: int, state: State, x: Any, values: dict[str, Any], keep: bool, **fields: Any
    ) -> None:
        """Report the whole state if it is to be kept or a metric reads it, or else some values."""
        program = self.program
        windows: list[str] = []
        requests: list[str] = []
        groups: list[str] = []
        is_on_device = program.device is not None and program.device.stacks_ranks
        is_user_defined = not is_builtin(type(program.algorithm))
        if program.saves and is_user_defined and self.runner is None and program.device is None:
            keep |= step == program.first + program.record_every  # to prove what a step adds
        is_borrowed = keep and is_on_device and self._recorder is not None
        needs_state = keep or program.reports_state
        if needs_state and self.runner is not None:
            state = State(x=x, **self.runner.read_state())
        common = self._view_common(state) if needs_state and self.batched else {}
        if needs_state:
            gathered = self._gathered({**state, **dict.fromkeys(common, 0)} if common else state)
            values, windows, requests, groups = name_handles(gathered | {"x": x})
        if needs_state and not is_borrowed:
            # A timed run reports every step, and the recorder reads only the last.
            if program.device is not None and not (self._stacked and program.common_duration):
                values = map_arrays(to_host, values)
            # On "stacked" the recorder has read the state before the next step changes it.
            is_lent = not keep if self._stacked else self.lends_state
            values = values if is_lent else self._copy_fields(values)
        values = values | common if common else values
        if step == program.steps and self._is_remote:
            self.notes += describe_changed_samples([*program.probes, *list_probes(program.problem)])
        streams = self.save_streams() if keep else []
        aliases = _find_aliases(state) if keep and is_user_defined else {}
        states: list[Any] = []
        if keep and self._may_resume and is_user_defined and self.runner is None:
            states, described = self._describe_ranks(state)
            fields |= described
        unsaved = self._list_unsaved(requests) if keep else []
        if keep and self._may_resume and (is_user_defined or program.saves):
            is_live = program.device is None and not (windows or requests or groups)
            fields["loss"], is_in_copy = self._prove(states if is_live else [], values, fields)
            unsaved += [f"a part of the state ({fields['loss']})"] if is_in_copy else []
        fallbacks = [] if program.device is None else program.device.fallbacks
        logs = [self.comm._exchanges, *self.rank_logs] if keep else []
        report = Report(
            values,
            self.grad.number,
            self.grad.evaluations,
            streams,
            aliases,
            windows,
            keep,
            [*self.notes, *self._clock.warnings, *fallbacks, *self._list_warnings()],
            rounds=self._count_rounds(),
            wall_time=self._clock.now() if self.omits_waits else None,
            graphs=[log.graphs for log in logs if log.graphs is not None],
            work=(*self._clock.work,),
            uses_topology=self.comm._exchanges.has_read_topology,
            unsaved=unsaved,
            groups=groups,
            unreceived=sum(log.unreceived for log in logs),
            inputs=self._find_new_inputs() if program.reports_inputs else None,
            is_borrowed=is_borrowed,
            number=step,
            inboxes=self.save_inboxes(step) if keep and self.save_inboxes else None,
            timing=self._clock.save_timing() if keep and self._saves_timing else None,
            **dict[str, Any](ends_run=step == program.steps) | fields,
        )
        if self.held:
            report = report._replace(**self.held)
        if program.kept is not None and not self.defers_measuring:
            (report,) = program.kept.withhold(program, self.comm.rank, [report])
        self._clock.observe(step, report)

    def _check_common(self, state: State) -> None:
        """Refuse an array that is stored once, if the history cannot have it for each rank."""
        for name in _list_common(state):
            what = f"The field {name!r} of the state, for each rank in the history,"
            check_fits(self.comm.size * state[name].nbytes, what)

    def _view_common(self, state: State) -> dict[str, Any]:
        """Return one copy of each array that all ranks have, viewed with a rank axis."""
        return {name: share(state[name].copy(), self.comm.size) for name in _list_common(state)}

    def _describe_ranks(self, state: Any) -> tuple[list[Any], dict[str, Any]]:
        """Return the ranks' states, and the fields of a report that give them back in a resume."""
        if self._stacked and not self.program.has_rank_axis:
            ranks, states = split_state(state, self.comm.size, self._list_streams)
            return states, {"ranks": ranks}
        layout = find_layout(state, self._list_streams(0))
        return [state], {"ranks": RankStates([layout], {}, {})} if self._stacked else {
            "layout": layout
        }

    def _list_streams(self, row: int) -> list[Any]:
        if self.rank_clocks:
            return list_streams(self.rank_clocks[row], 0)
        return list_streams(self._clock, row)

    def _prove(self, states: list[Any], values: dict[str, Any], fields: dict[str, Any]) -> Verdict:
        """Return the first loss of the ranks' live states, or without them, that of the values."""
        if not states:
            return self._proof.judge(values, None)
        for rank, state in enumerate(states):
            layout = fields["ranks"].get_layout(rank) if self._stacked else fields["layout"]
            if (verdict := self._proof.judge(state, layout, rank)).loss:
                break
        return verdict

    def _find_new_inputs(self) -> InputFiles | None:
        blocks = [*list_files(self.program.problem), self.files]
        count = sum(len(files.digests) + files.is_partial for files in blocks)
        if count == self._reported_files:
            return None
        self._reported_files = count
        return merge_files(blocks)

    def _list_warnings(self) -> list[str]:
        """Warn of a window that is opened anew, since checkpoints up to 0.7 do not list theirs."""
        past = self.program.resume
        if past is None or self.windows is None or "unsaved" in past.about or not past.step:
            return []
        if not self.windows.keeps_window_of_first_step:
            return []
        return [describe_unsaved("resume", self.program.algorithm.name, ["windows"])]

    def _list_unsaved(self, requests: Sequence[str]) -> list[str]:
        if not self.program.algorithm.resumable:
            return []
        windows = [] if self.windows is None else self.windows.list_open()
        parts = [f"the window {window.name!r}" for window in windows]
        return parts + [f"the request in the state's {field!r}" for field in requests]

    def publish(self, step: int, state: State) -> None:
        """Show a sampler the state after a number of steps; it must not change afterwards."""
        assert self.windows is not None
        x = self.read_iterate(state)
        models = self.windows.find_models(x)
        counts = self.grad._counts
        rounds = self.comm._exchanges.rounds
        create = partial(
            self._create_report, state, x, counts.number, counts.evaluations, rounds, models
        )
        if self._is_remote:
            create = partial(Report, *create())
        self._clock.observe(step, (rounds, create))

    def _create_report(
        self, state: State, x: Any, draws: int, gradients: int, rounds: int, models: list[Any]
    ) -> Report:
        """Return the report of a published step, once a record shows it."""
        values, windows, _, groups = name_handles(state._values if type(state) is State else state)
        values["x"] = x
        device = self.program.device
        log = self.comm._exchanges
        return Report(
            values,
            draws,
            gradients,
            streams=[],
            aliases={},
            windows=windows,
            groups=groups,
            is_whole=True,
            is_at_time=True,
            warnings=[*self._clock.warnings, *(() if device is None else device.fallbacks)],
            rounds=rounds,
            graphs=() if log.graphs is None else (log.graphs,),
            work=self._clock.work,
            model_windows=[window._channel for window in models],
            extras=self.copy_extras(state),
        )

    def _gather_field(self, state: State, x: Any, name: str) -> Any:
        if name == "x":
            return x
        field = gather_state(state[name], self.comm.size) if self.batched else state[name]
        return field if is_plain(field) else name_handles({name: field})[0][name]

    def _gathered(self, state: Mapping[str, Any]) -> dict[str, Any]:
        return dict(gather_state(dict(state), self.comm.size) if self.batched else state)

    def read_iterate(self, state: Any) -> np.ndarray[Any, Any]:
        """Return x as an array.

        Raises:
            ArgumentError: The state has no x of the right shape.
        """
        if type(state) is State:
            state = state._values
        if not isinstance(state, (dict, Mapping)) or "x" not in state:
            description = (
                f"the fields {list(state)}" if isinstance(state, Mapping) else repr(type(state))
            )
            name = self.program.algorithm.name
            raise ArgumentError(
                f"{name} returned {description}; init and step must return State(x=...)"
            )
        iterate = state["x"]
        if self.batched:
            iterate = (
                stacked(iterate)
                if type(iterate) is Batched
                else gather_state(iterate, self.comm.size)
            )
        x = (
            iterate
            if type(iterate) is np.ndarray or is_device_array(iterate)
            else np.array(iterate)
        )
        if x.shape != self._shape:
            shape, right = x.shape[1:] if self.batched else x.shape, self._shape[-1:]
            wrong = f"returned x of shape {shape}, but each rank's x must have shape {right}"
            if self.batched:
                raise NotVectorized(wrong, "")
            if shape == (self.comm.size, *right):
                wrong += "; if it is written for one row per rank, set vectorized = True"
            raise ArgumentError(f"{self.program.algorithm.name} {wrong}")
        return x


def _list_common(state: State) -> list[str]:
    return [name for name in state if name != "x" and is_common_array(state[name])]


def _select_small(values: dict[str, Any], most: int) -> dict[str, Any]:
    """Return the numbers, and the arrays of at most ``most`` elements."""
    return {
        name: value
        for name, value in values.items()
        if (value.size <= most if type(value) is np.ndarray else np.isscalar(value))
    }


def _find_aliases(state: State) -> dict[str, str]:
    """Return the fields that a change in place to an earlier field changes too."""
    first: dict[int, str] = {}
    arrays = {name: one for name, one in state.items() if isinstance(one, np.ndarray)}
    first_names = {name: first.setdefault(id(one), name) for name, one in arrays.items()}
    return {name: earlier for name, earlier in first_names.items() if name != earlier}
