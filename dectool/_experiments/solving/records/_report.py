"""What a rank passes to the recorder at a recorded step."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from dectool.communicator._used_graphs import UsedGraphs

if TYPE_CHECKING:
    from dectool._experiments.solving.records._shard_meter import Summary


class Report(NamedTuple):
    """What a rank, or all ranks on "stacked", pass to the recorder.

    Attributes:
        state: The algorithm's state.
        draws: Number of minibatches drawn; a list if the ranks of one report have their own.
        gradients: Number of per-sample gradients evaluated in this run.
        streams: For each rank, the states of its random generators; empty if it has used none.
        aliases: For a field of the state that is the same array as an earlier one, that one's name.
        windows: The fields that hold windows, which ``state`` has only by name.
        is_whole: Whether ``state`` is a copy of the whole state, with its streams and aliases.
        warnings: The rank's warnings so far for the caller, such as those of CPU fallbacks.
        summary: The default metrics, if the ranks compute them; ``state`` may then lack x.
        rounds: Number of communication rounds in this run; an array if the ranks have their own.
        steps: Number of steps, if the rank runs at its own pace for a duration.
        graphs: The graphs that its steps have used, if the state is whole.
        wall_time: The rank's real time [s], if that leaves out its waits for slower ranks.
        work: The kinds of work that the rank has put on its clock; see :class:`Clock`.
        is_saved: Whether a signal has asked for a checkpoint at this step.
        is_extra: Whether the step is recorded only for that checkpoint.
    """

    state: Mapping[str, Any]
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
