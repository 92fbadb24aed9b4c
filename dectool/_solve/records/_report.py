"""What the ranks pass to the recorder at a recorded step."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import cached_property
from numbers import Number
from typing import TYPE_CHECKING, Any, NamedTuple, final

import numpy as np

from dectool._solve._rng_positions import UNUSED
from dectool._solve._timing import Timing
from dectool.algorithms._rank_states import Layout, RankStates
from dectool.algorithms._states import ByRank, gather, list_common
from dectool.communicator import Channel, Observation
from dectool.communicator._used_graphs import UsedGraphs

if TYPE_CHECKING:
    from pathlib import Path

    from dectool._solve._inputs import InputFiles
    from dectool._solve.records._shard_meter import Summary


class Report(NamedTuple):
    """What a rank, or all ranks on "stacked", pass to the recorder.

    Attributes:
        state: The algorithm's state.
        draws: Number of minibatches drawn; a list if the ranks of one report have their own.
        gradients: Number of per-sample gradients evaluated, also before a resume.
        streams: For each rank, the states of its random generators; empty if it has used none.
        aliases: For a field of the state that is the same array as an earlier one, that one's name.
        windows: The fields that hold windows, which ``state`` has only by name.
        is_whole: Whether ``state`` is a copy of the whole state, with its streams and aliases.
        warnings: The rank's warnings so far for the caller, such as those of CPU fallbacks.
        summary: The default metrics, if the ranks compute them; ``state`` may then lack x.
        rounds: Number of communication rounds in this run; an array if the ranks have their own.
        steps: Number of steps, if the rank runs at its own pace for a duration.
        graphs: The graphs that its steps have used, if the state is whole.
        uses_topology: Whether the rank may have used the run's topology.
        wall_time: The rank's real time [s], if that leaves out its waits for slower ranks.
        work: The kinds of work that the rank has put on its clock; see :class:`Clock`.
        is_saved: Whether a signal has asked for a checkpoint at this step.
        is_extra: Whether the step is recorded only for that checkpoint.
        unsaved: The open windows and the requests in the state, as an error names them.
        loss: The field that a file would not give back, and the fix, if the state is whole.
        groups: The fields that hold communicators, which ``state`` has only as a text.
        unreceived: Its point-to-point sends minus its receives.
        model_windows: The windows in which other ranks may change x until the next report.
        is_blank: Whether the rank is still in ``init``.
        is_at_time: Whether it shows a rank at a time, and not after a step that all ranks take.
        stall: At the end of a duration, what a real process has long been waiting for, if anything.
        inputs: The files that its process has read, if there are new ones.
        is_borrowed: Whether the recorder must copy ``state`` from the device before the next step.
        number: The step, or the index of a timed record.
        layout: That of the rank's state, if the algorithm is the user's and the state is whole.
        ranks: On "stacked", what ``state`` then does not tell of each rank's own.
        ends_run: Whether the run is known to end here.
        part: The file to which the rank has written its state, instead of sending it.
        timing: Where the simulated times stand, if the state is whole.
        local_state: That state on rank 0, if the caller is no rank and the run may end here.
        extras: What the model of a ``TorchAlgorithm`` has besides x, if it may be judged.
        inboxes: The messages in transit to it on an imperfect network, if the state is whole.
    """

    state: dict[str, Any]
    draws: int | list[int]
    gradients: Any
    streams: list[dict[str, Any]]
    aliases: dict[str, str]
    windows: list[str]
    is_whole: bool
    warnings: Sequence[str] = ()
    summary: Summary | None = None
    rounds: Any = 0
    steps: int = 0
    graphs: Sequence[UsedGraphs] = ()
    wall_time: float | None = None
    work: Collection[str] = ()
    is_saved: bool = False
    is_extra: bool = False
    unsaved: Sequence[str] = ()
    loss: str = ""
    groups: Sequence[str] = ()
    unreceived: int = 0
    model_windows: Sequence[Channel] = ()
    is_blank: bool = False
    is_at_time: bool = False
    stall: str = ""
    inputs: InputFiles | None = None
    is_borrowed: bool = False
    number: int = 0
    uses_topology: bool = True
    layout: Layout | None = None
    ranks: RankStates | None = None
    ends_run: bool = False
    part: Path | None = None
    timing: Timing | None = None
    local_state: dict[str, Any] | None = None
    extras: dict[str, Any] | None = None
    inboxes: dict[str, Any] | None = None

    @staticmethod
    def create_blank(x: Any) -> Report:
        """Return the report of a rank that has only a starting point."""
        return Report({"x": x}, 0, 0, [], {}, [], is_whole=True, is_blank=True, is_at_time=True)


@final
class Reports:
    """The reports of an observation, read alike whether there is one per rank or one for all.

    With ``are_lost``, no rank is alive, and the reports are blank.

    Attributes:
        observation: The observation.
        each: The reports of the live ranks.
        first: The first of them.
        alive: The mask of these ranks, or ``None`` if none is lost.
    """

    def __init__(self, observation: Observation, *, are_lost: bool = False) -> None:
        given = [observation.values] if observation.stacked else observation.values
        self.observation = observation
        self.each: list[Report] = [report for report in given if report is not None]
        self.first = self.each[0]
        self._moved: dict[str, Any] = {}
        is_whole = len(self.each) == len(given)
        self.alive = None if is_whole else np.array([report is not None for report in given])
        if are_lost:
            self.alive = np.zeros(len(given), bool)

    def count(self, field: str) -> Any:
        """Return a counter: that of "stacked" as it is, or else a list of the live ranks' ones."""
        counts = [getattr(report, field) for report in self.each]
        return counts[0] if self.observation.stacked else counts

    def gather(self, name: str) -> Any:
        """Return a field of the state, as a history has it."""
        if self.observation.stacked:
            field = self.first.state[name]
            is_view = type(field) is np.ndarray and field.strides[:1] == (0,)
            return field.copy() if is_view else field  # an array that all ranks have is held once
        if name in self._moved:
            return self._moved[name]
        given = self.observation.values
        values = [report.state[name] for report in self.each if name in report.state]
        if name == "x" and len(dtypes := {x.dtype for x in values}) > 1:
            values = [x.astype(np.result_type(*dtypes)) for x in values]  # a step has widened some
        if len(values) == len(given):
            return gather(values)
        if any(name not in report.state and not report.is_blank for report in self.each):
            return ByRank(None if report is None else report.state.get(name) for report in given)
        if len(values) < len(self.each) and all(isinstance(value, Number) for value in values):
            values = [*map(np.asarray, values)]  # one number would stand for ranks in init too
        has_field = [report is not None and name in report.state for report in given]
        return gather(values, np.array(has_field))

    def move(self, name: str) -> None:
        """Gather a field in place of the ranks' values, which no other record may need."""
        if self.observation.stacked or self.alive is not None or name in self._moved:
            return
        first = self.first.state.get(name)
        if type(first) is np.ndarray and first.ndim and self._are_alike(name):
            # The pages of a new array take no memory until they are written.
            stack = np.empty((len(self.each), *first.shape), first.dtype)
            del first
            for row, report in zip(stack, self.each, strict=True):
                row[...] = report.state[name]
                report.state[name] = row
            self._moved[name] = stack
            return
        gathered = self._moved[name] = self.gather(name)
        for rank, report in enumerate(self.each):
            if name in report.state:
                report.state[name] = gathered[rank] if name == "x" else None

    def _are_alike(self, name: str) -> bool:
        """Return whether a field is a contiguous array of one shape and dtype on all ranks."""
        values: list[Any] = [report.state.get(name) for report in self.each]
        if not all(type(value) is np.ndarray and value.flags.c_contiguous for value in values):
            return False
        return len({(value.shape, value.dtype) for value in values}) == 1

    def list_iterates(self) -> Any:
        """Return the rows of ``gather("x")``, without a copy of them."""
        if self.observation.stacked:
            return self.gather("x")
        dtype = np.result_type(*{report.state["x"].dtype for report in self.each})
        lost = np.broadcast_to(dtype.type("nan"), self.first.state["x"].shape)
        given = self.observation.values
        return [lost if own is None else own.state["x"].astype(dtype, copy=False) for own in given]

    def keep_only(self, names: Collection[str]) -> None:
        """Free the other fields of the states."""
        for state in (self._moved, *(report.state for report in self.each)):
            for name in state.keys() - names:
                del state[name]

    def list_groups(self) -> list[str]:
        """Return the fields in which any rank holds a communicator."""
        return [*dict.fromkeys(name for report in self.each for name in report.groups)]

    def list_fields(self) -> list[str]:
        """Return the fields that all ranks have, or at a time those of any, such as a server."""
        states = [report.state for report in self.each]
        if self.first.is_at_time:
            return [*dict.fromkeys(name for state in states for name in state)]
        return list_common(states)

    @cached_property
    def rank_states(self) -> RankStates | None:
        """What gathering loses, if a run can resume from here; read it before :meth:`move`."""
        if self.observation.stacked:
            return self.first.ranks
        if self.alive is not None or self.first.is_at_time or not self.first.is_whole:
            return None
        return RankStates.find(self.count("state"), self.count("layout"))

    @property
    def loss(self) -> str:
        """The first field of any rank that a file would not give back, and the fix."""
        return next((report.loss for report in self.each if report.loss), "")

    def list_unsaved(self) -> list[str]:
        """Return the parts of the run that a history lacks, as an error names them."""
        parts = [*dict.fromkeys(part for report in self.each for part in report.unsaved)]
        unreceived = sum(report.unreceived for report in self.each)
        if unreceived and self.alive is None and not parts:
            return ["messages that have not been received yet"]
        return parts

    def gather_evaluations(self, size: int) -> np.ndarray[Any, Any] | None:
        """Return each rank's number of per-sample gradients, unless a rank is lost."""
        if self.alive is not None:
            return None
        return np.full(size, np.ravel(self.count("gradients")), np.int64)

    def gather_streams(self) -> tuple[int, list[dict[str, Any]]]:
        """Return the number of minibatches drawn, and the random streams of each rank."""
        draws = np.ravel(self.count("draws")).tolist()
        streams = self.first.streams
        if not self.observation.stacked and any(one.streams for one in self.each):
            streams = [one.streams[0] if one.streams else UNUSED for one in self.each]
        if self.alive is None and len(set(draws)) > 1:  # each rank resumes from its own number
            pairs = zip(streams or [UNUSED] * len(draws), draws, strict=True)
            streams = [{**saved, "draws": number} for saved, number in pairs]
        return draws[0] if self.alive is None else max(draws), streams
