"""Logging of training metrics by step, time and bytes sent."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Self, final

import numpy as np

from dectool._display._column_table import ColumnTable
from dectool._display._html import display, panel, picture_of
from dectool._display._progress import progress_bar
from dectool._io._archive import read_archive, write_archive
from dectool._utils._types import Bools, Floats
from dectool.communicator import Communicator
from dectool.communicator._timeline import Number
from dectool.communicator.operations._restart_interface import find_loop
from dectool.errors import ArgumentError
from dectool.optim._checkpoint._collectives import LiveRanks
from dectool.optim._params._timing import Recorded, costs_of

if TYPE_CHECKING:
    from matplotlib.axes import Axes


_Row = list[float | None]
"""Step, time, bytes, and a value for each name; it may end early."""
_FORMAT = 1
_COSTS = ("step", "time", "bytes")


class _LogSummary(NamedTuple):
    """What a rank tells the others of its log, so that all build the same table."""

    is_late: bool  # whether the rank has restarted
    length: int
    ends: tuple[bool, bool]  # whether it has metrics before the first record, and after the last
    names: list[str]


@final
class Record:
    """Logs the metrics of a training loop, and shows a progress bar on rank 0.

    Time and bytes are those of training: blocks of ``optimizer.averaged()`` and :meth:`paused` are
    left out. Pass it to :func:`save` and :func:`load` to continue its curves after a resume.

    The metrics of dry steps, in which a rank catches up after a restart, are not logged. If
    a record ends with the last of them, it has only its costs and what :meth:`add` logs.

    Args:
        comm: The rank's communicator.
        steps: Total number of steps; without it there is no progress bar.
        every: Number of steps that are averaged into one record. A metric that is logged in only
            some of them has its latest value there.
        progress: Whether to show progress; default: in an interactive terminal or a notebook.
        name: Label of the run in plots.

    Example:
        >>> import dectool
        >>> from dectool import optim
        >>> def train(comm):
        ...     record = optim.Record(comm, every=2)
        ...     for step in range(4):
        ...         with comm.computing():
        ...             loss = 1.0 / (step + 1)
        ...         record(loss=loss)
        ...     return record.curves()
        >>> curves = dectool.run(train, n=2, compute=dectool.sim.Constant(0.5)).values[0]
        >>> curves["time"], curves["loss"].round(3)
        (array([1., 2.]), array([0.75 , 0.292]))
    """

    def __init__(
        self,
        comm: Communicator,
        steps: int | None = None,
        *,
        every: int = 1,
        progress: bool | None = None,
        name: str = "training",
    ) -> None:
        if every < 1:
            raise ArgumentError(f"Record: every={every} must be at least 1")
        self._comm = comm
        self._every = every  # steps per record, which is one row of the log
        self._name = name
        self._step = 0  # calls so far
        self._rows: list[_Row] = []
        # This process's time [s] and bytes at each row, with which a study times the rows again.
        self._stamps: list[tuple[Number, Number]] = []
        self._names: dict[str, None] = {}  # all metrics so far, as an ordered set
        self._previous: list[str] = []  # the metrics of the last call
        self._initial: dict[str, float] = {}  # what add() has logged before the first record
        self._sums: dict[str, float] = {}  # of the open record, for the means
        self._latest: dict[str, float] = {}  # the last values in the open record
        self._costs = costs_of(comm)  # the rank's time and bytes, without evaluations
        self._bar = ExitStack()
        if progress is None and self._costs.timings is not None:
            progress = False  # a comparison has its own bar
        show = progress if comm.rank == 0 and steps is not None else False
        self._advance = self._bar.enter_context(progress_bar(show, name, steps or 0))
        self._steps = steps
        self._is_late = comm._operations.rejoining  # whether this rank has restarted
        self._offset = np.zeros(2)  # time [s] and bytes spent before a loaded checkpoint
        # A dry step replays the loop without effect after a restart. This is the last one seen.
        self._last_dry_step = self._costs.last_dry_step
        self._dry_calls = 0  # calls in dry steps since the last record
        self._is_loaded = False  # whether load_state_dict was called

    def __call__(self, **values: Any) -> None:
        """Count a step, and log its metrics: numbers, one-element tensors, or ``None`` for none.

        Raises:
            ArgumentError: No name is one of the previous step's.
        """
        if not values or (self._previous and values.keys().isdisjoint(self._previous)):
            raise ArgumentError(
                f"record({', '.join(values)}): each call counts as a step, and the one before had "
                f"{', '.join(self._previous) or 'no names'}; to log a further metric of the same "
                "step, call record.add(...)"
            )
        numbers = self._numbers(values)
        self._previous = list(values)
        # A dry step only replays the loop after a restart, so its metrics are not logged.
        if self._follow_dry_steps():
            self._dry_calls += 1
        elif self._step % self._every == self._dry_calls:
            # A record is one row of the log, for ``every`` steps. If all its calls so far were dry,
            # the sums start here.
            self._latest |= numbers
            self._sums = numbers
        else:
            self._latest |= numbers
            # Only metrics that every step of the record has logged are averaged.
            self._sums = {k: total + numbers[k] for k, total in self._sums.items() if k in numbers}
        self._step += 1
        if self._step % self._every == 0:
            means = self._pending()
            # A rank that still replays its loop adds no row.
            if not self._is_dry:
                # The first two costs are time [s] and bytes sent.
                self._stamps.append(spent := self._costs.spent()[:2])
                self._rows.append(self._row(self._step, self._total(spent).tolist(), means))
            self._advance(self._step, ", ".join(f"{k} {mean:.4g}" for k, mean in means.items()))
            self._sums = {}
            self._latest = {}
            self._dry_calls = 0
        if self._step == self._steps:
            self._bar.close()

    def _follow_dry_steps(self) -> bool:
        """Return whether this call belongs to a dry step, and keep the step count right if so.

        A restarted rank catches up by dry steps, which have no effect and may skip ahead. Their
        partial sums are discarded, and after the last one the count jumps to the step of the run.
        """
        last_dry_step = self._costs.last_dry_step
        # Each dry step stores a new object, so this tells whether one has ended since the last
        # call.
        has_ended = last_dry_step is not self._last_dry_step
        self._last_dry_step = last_dry_step
        if not (has_ended or self._is_dry):
            return False
        # load_state_dict has restored the step count and the sums.
        if self._is_loaded:
            return True
        # A run learns that it resumes only at the end of its first step, so it may have logged rows
        # that are not the run's. A rank that rejoins (_is_late) knows from the start.
        if not self._is_late:
            self._rows.clear()
        # A loop that has skipped ahead says where it is only if each step has had one call, after
        # or before it.
        if (
            last_dry_step is not None
            and not self._is_dry
            and last_dry_step.taken - self._step in (0, 1)
        ):
            self._step += last_dry_step.position - last_dry_step.taken
        self._sums = {}
        self._latest = {}
        self._dry_calls = self._step % self._every
        return True

    def add(self, **values: Any) -> None:
        """Log further metrics of the latest step, such as a validation loss, on any of the ranks.

        Example:
            >>> import dectool
            >>> from dectool import optim
            >>> def train(comm):
            ...     record = optim.Record(comm)
            ...     for step in range(1, 5):
            ...         record(loss=1.0 / step)
            ...         if step % 2 == 0 and comm.rank == 0:
            ...             record.add(val_loss=2.0 / step)
            ...     return record.curves()
            >>> dectool.run(train, n=2).values[0]["val_loss"]
            array([nan, 1. , nan, 0.5])
        """
        numbers = self._numbers(values)
        if self._is_dry or self._costs.last_dry_step is not self._last_dry_step:
            return  # the latest call only replayed a step after a restart, and has no record
        # A record is the row for ``every`` steps. The values go to the one that is still open, else
        # before the first one, else into the last one.
        if self._step % self._every:
            self._latest |= numbers
        elif not self._rows:
            self._initial |= numbers
        else:
            step, time, sent, *old = self._rows[-1]
            merged = {**dict(zip(self._names, old, strict=False)), **numbers}
            self._rows[-1] = self._row(step, [time, sent], merged)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Leave a block, such as an evaluation, out of time and bytes; every rank must enter it."""
        with self._costs.paused():
            yield
            # Or the other ranks would count their wait for an evaluating one as training.
            self._comm._among_survivors("Record.paused", lambda members, _: members.barrier())

    @property
    def _is_dry(self) -> bool:
        """Whether the loop is catching up after a restart, so its metrics are a later model's."""
        trains = find_loop(self._comm._operations) is not None
        return trains and self._comm.rejoining

    def _numbers(self, values: Mapping[str, Any]) -> dict[str, float]:
        """Return metrics as numbers, without those that are ``None``, and note their names."""
        # Step, time and bytes are reserved names.
        for name in values.keys() & {*_COSTS}:
            raise ArgumentError(f"Record has its own column {name!r}; give the metric another name")
        self._names |= dict.fromkeys(values)
        present = {name: value for name, value in values.items() if value is not None}
        return {
            k: value.item() if hasattr(value, "item") else float(value)
            for k, value in present.items()
        }

    def _pending(self) -> dict[str, float]:
        """Return the values of the steps since the last record."""
        count = (self._step % self._every or self._every) - self._dry_calls
        return self._latest | {name: total / count for name, total in self._sums.items()}

    def _row(self, step: Any, spent: Sequence[Any], values: Mapping[str, Any]) -> _Row:
        return [step, *spent, *map(values.get, self._names)]

    def _spent(self) -> Floats:
        """Return time [s] and bytes sent, including those before a resume."""
        return self._total(self._costs.spent()[:2])

    def _total(self, spent: tuple[Number, Number]) -> Floats:
        return self._offset + np.array(spent, np.float64)

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's records, for a checkpoint."""
        return {
            "step": self._step,
            "rows": list(self._rows),
            "names": list(self._names),
            "initial": dict(self._initial),
            "sums": dict(self._sums),
            "latest": dict(self._latest),
            "dry_calls": self._dry_calls,
            "spent": self._spent().tolist(),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the records; step, time and bytes continue from their saved values."""
        self._step = state["step"]
        self._rows = list(state["rows"])
        self._sums = dict(state["sums"])
        self._names = dict.fromkeys(state.get("names", self._sums))
        self._initial = dict(state.get("initial", {}))
        self._latest = dict(state.get("latest", {}))
        self._dry_calls = state.get("dry_calls", 0)
        self._is_loaded = True
        # Tell whoever watches the clock that the program now depends on measured times.
        if (on_read := self._comm._clock.on_read) is not None:
            on_read("the times of a saved Record")
        # Shift the time and the bytes, so that they equal the saved totals at this moment.
        self._offset += np.array(state["spent"]) - self._spent()

    def curves(self) -> Curves:
        """Gather the records of all ranks; every rank must call it.

        The curves end with the rank that took the fewest steps. With simulated faults, crashed
        ranks are left out, and the records of a restarted rank are aligned with the last ones.
        """
        self._bar.close()
        # Read time and bytes now, so that they do not include the gathering itself.
        gather = partial(self._gather, self._costs.spent()[:2])
        values, logged, stamps = self._comm._among_survivors("Record.curves", gather)
        curves = Curves(values, self._name, logged)
        # If this run is part of a comparison of strategies, leave the curves for it too.
        if (timings := self._costs.timings) is not None:
            steps = sum(timing.steps for timing in timings)
            self._costs.recorded.append(Recorded(curves, stamps, steps))
        return curves

    def _gather(
        self, spent: tuple[Number, Number], members: Communicator, ranks: Sequence[int]
    ) -> tuple[dict[str, Floats], dict[str, Bools], list[tuple[Number, Number]]]:
        """Combine the logs of the live ranks into one table; collective.

        ``spent`` is this rank's time and bytes so far. The results are each column's values, of
        shape (ranks, records); masks of the values that were logged; and this rank's time and bytes
        at each record. A rank is *late* if it has restarted, so that its log lacks the beginning.
        """
        # A record is one row of the log. ``members`` connects the live ranks, whose numbers in the
        # whole run are ``ranks``.
        # Whether there are metrics from before the first record, and from after the last. Those of
        # the open record count only if they have no running sum, like those from add().
        ends = bool(self._initial), bool(self._latest.keys() - self._sums.keys())
        summary = _LogSummary(self._is_late, len(self._rows), ends, [*self._names])
        gathered = LiveRanks(members, ranks).gather(summary)
        logs = {rank: _LogSummary(*fields) for rank, fields in gathered.items()}
        has_initial, has_final = map(any, zip(*(log.ends for log in logs.values()), strict=True))
        # The shortest log among the ranks that were there from the start.
        reference = min(logs, key=lambda rank: (logs[rank].is_late, logs[rank].length))
        length = logs[reference].length
        names = list(dict.fromkeys(name for log in logs.values() for name in log.names))
        # A late rank keeps its last rows, and is aligned with the end of the table.
        skipped = max(0, len(self._rows) - length) if self._is_late else 0
        rows = self._rows[skipped : skipped + length]
        stamps = self._stamps[:length]
        # An evaluation before the first step, or after the last whole record, gets its own.
        if has_initial:
            stamps.insert(0, (0.0, 0.0))
            length += 1
            if not self._is_late:
                rows = [self._row(0, [0.0, 0.0], self._initial), *rows]
        if has_final:
            stamps.append(spent)
            length += 1
            rows = [*rows, self._row(self._step, self._total(spent).tolist(), self._pending())]
        columns = [*_COSTS, *names]
        local_table = np.full((2, length, len(columns)), np.nan)  # values, and 1 where there is one
        column_indices = [columns.index(name) for name in (*_COSTS, *self._names)]
        # A row ends early if further metrics first appeared after it was logged.
        for k, row in enumerate(rows, length - len(rows)):
            for column_index, value in zip(column_indices, row, strict=False):
                if value is not None:
                    local_table[:, k, column_index] = value, 1.0
        table = np.full((self._comm.size, *local_table.shape), np.nan)
        table[list(ranks)] = members.allgather(local_table)
        # From (ranks, 2, records, columns) to two arrays of shape (columns, ranks, records).
        values, logged = np.moveaxis(table, (1, 3), (0, 1))
        # Column 0 is the step. All ranks take the reference's, since a late one may count
        # otherwise.
        np.copyto(values[0], values[0, reference], where=logged[0] == 1.0)
        masks = dict(zip(columns, logged == 1, strict=True))
        return dict(zip(columns, values, strict=True)), masks, stamps


@final
class Curves(ColumnTable):
    """The metrics of a training run on all ranks; returned by :meth:`Record.curves`.

    Attributes:
        ranks: For each column an array of shape (ranks, records). What a rank did not log, or lost
            in a simulated crash, is NaN.
        name: Label of the run.
        logged: For each column, where ``ranks`` has a logged value, which may itself be NaN;
            default: wherever the rank has a step.
    """

    def __init__(
        self, ranks: Mapping[str, Floats], name: str, logged: Mapping[str, Bools] | None = None
    ) -> None:
        self.ranks = dict(ranks)
        self.name = name
        self.logged = dict.fromkeys(ranks, ~np.isnan(ranks["step"])) | dict(logged or {})

    def __getitem__(self, column: str) -> Floats:
        """Return a column reduced over ranks: the maximum time, total bytes, or mean metric.

        A metric is the mean over the ranks that logged it, and NaN where none did.

        Raises:
            ArgumentError: There is no such column.
        """
        self._check_column(column, self.ranks)
        values = self.ranks[column]
        present = self.logged[column]
        if column == "time":
            return np.asarray(values.max(axis=0, where=present, initial=-np.inf))
        with np.errstate(invalid="ignore", over="ignore"):
            total = values.sum(axis=0, where=present)
            return np.asarray(total if column == "bytes" else total / present.sum(axis=0))

    @property
    def records(self) -> dict[str, Floats]:  # type: ignore[override]
        """All columns."""
        return {name: self[name] for name in self.ranks}

    def __repr__(self) -> str:
        logged = {name: self[name][mask.any(axis=0)] for name, mask in self.logged.items()}
        last = ", ".join(
            f"{name} {values[-1]:.4g}" for name, values in logged.items() if len(values)
        )
        return f"<Curves of {self.name}: {last or 'no records'}>"

    @display
    def _repr_html_(self) -> str:
        """Return what notebooks show: first and last records, and the first value over time."""
        names = list(self.ranks)
        table = self._to_html_table(names, names)
        value = names[len(_COSTS)]  # the first metric, after step, time and bytes
        picture = picture_of(lambda ax: self.plot(value, ax=ax), self.name) if len(self) > 1 else ""
        return panel(repr(self).strip("<>"), table, picture=picture)

    def plot(self, y: str = "loss", x: str = "step", ax: Axes | None = None, **line: Any) -> Axes:
        """Plot one column against another; return the axes.

        Args:
            y: Column to draw.
            x: "step", "time" (also "seconds") or "bytes".
            ax: Axes to draw on, such as those of another run; default: new ones.
            line: Passed to matplotlib's ``plot``.

        Raises:
            ArgumentError: There is no such column, or "time" is used for a run without a clock.
            MissingDependencyError: matplotlib is not installed.
        """
        from dectool.plotting import draw_training

        return draw_training(self, y, x, ax, line)

    def save(self, path: str | os.PathLike[str]) -> Path:
        """Save the curves atomically to a ``.npz`` file (no pickle); return the path.

        Example:
            >>> import tempfile
            >>> curves = Curves({"step": np.ones((2, 1)), "loss": np.array([[1.0], [2.0]])}, "AWC")
            >>> with tempfile.TemporaryDirectory() as directory:
            ...     Curves.load(curves.save(f"{directory}/curves.npz"))
            <Curves of AWC: step 1, loss 1.5>
        """
        arrays: dict[str, Any] = {
            f"ranks/{column}": values for column, values in self.ranks.items()
        }
        arrays |= {f"logged/{column}": mask for column, mask in self.logged.items()}
        return write_archive(path, _FORMAT, {"name": self.name, "columns": [*self.ranks]}, arrays)

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> Self:
        """Read a file written by :meth:`save`.

        Raises:
            DataError: The file does not hold curves, or has a newer format version.
        """
        with read_archive(path, _FORMAT, "Curves") as (head, arrays):
            ranks = {name: arrays[f"ranks/{name}"] for name in head["columns"]}
            logged = {k: arrays[f"logged/{k}"] for k in ranks if f"logged/{k}" in arrays}
            return cls(ranks, head["name"], logged)

    to_pandas = ColumnTable.to_pandas  # listed here for the API reference
