"""What makes the times or the model of a finished run misleading.

These warnings are derived from what the ranks return, so finding them adds no message to a run.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from statistics import mean
from typing import Any, NamedTuple, cast

from dectool.communicator._step_counts import FIX, describe_counts
from dectool.integrations.script._lines import THROUGH
from dectool.integrations.script._report import RankReport

_MOST_LINES = 3


class Replicas(NamedTuple):
    """One rank's model over time.

    Attributes:
        checksums: By step, a checksum of the weights after it.
        saves: By step, the line that saved the model, and its checksum then.
    """

    checksums: dict[int, str]
    saves: dict[int, tuple[str, str]]


class Observed(NamedTuple):
    """What a rank returns.

    Attributes:
        report: Its report.
        replicas: Its model over time.
        waits: Whether its strategy makes all ranks wait in every step; true without one.
        log: Its training loss and costs by step, if they are wanted.
        output: In a study, what it printed, by the number of steps taken.
        read: In a study, the user's files that it read.
        written: In a study, the files that it wrote outside of its working directory.
        sync_batch_norm: Whether its model has a ``SyncBatchNorm`` layer.
        has_left: Whether it has left an elastic run before the others.
        lacks_rank_0: Whether that run has finished without rank 0.
        shard: The number of its shard, if FSDP divides the model.
        has_widened: Whether it has computed half-precision products in float32.
        doubts: Its warnings that the strategy may not be what ran.
        step_count: Its steps, with those of a loaded checkpoint, if ranks must have equal counts.
    """

    report: RankReport
    replicas: Replicas
    waits: bool = True
    log: Any = None
    output: Mapping[int, str] = {}
    read: Collection[str] = ()
    written: Collection[str] = ()
    sync_batch_norm: bool = False
    has_left: bool = False
    lacks_rank_0: bool = False
    shard: int | None = None
    has_widened: bool = False
    doubts: Sequence[str] = ()
    step_count: int | None = None


def findings(ranks: Sequence[Observed | None]) -> Iterator[str]:
    """Yield the warnings about a run; ``None`` stands for a rank that has crashed."""
    alive = [observed for observed in ranks if observed is not None]
    if len(alive) > 1:
        yield from dict.fromkeys(doubt for observed in alive for doubt in observed.doubts)
        yield from _find_frequent_collectives(alive)
        yield from _find_saved_replicas(ranks)
        yield from _find_unequal_steps(ranks)


def _find_unequal_steps(ranks: Sequence[Observed | None]) -> Iterator[str]:
    """Yield a warning if step counts differ, though by too little to make a rank wait."""
    alive = {rank: observed for rank, observed in enumerate(ranks) if observed}
    difference = describe_counts({rank: observed.step_count for rank, observed in alive.items()})
    # Counts may also differ because only some ranks have loaded a checkpoint.
    if difference and len({observed.report.steps for observed in alive.values()}) > 1:
        yield (
            f"{difference}; after a skipped step, the strategy combines models from different "
            f"iterations, and a longer run can deadlock. {FIX}"
        )


def _find_frequent_collectives(ranks: Sequence[Observed]) -> Iterator[str]:
    """Yield a warning if the script's own collectives make the ranks wait in most steps."""
    first = ranks[0].report
    steps = first.steps or 0
    if ranks[0].waits or steps < 2:
        return
    costs = []
    for site in first.call_sites:
        if 2 * site.steps > steps and site.steps > 2 and site.operation not in ("send", "recv"):
            seconds = mean(
                sum(other.seconds for other in observed.report.call_sites if other[:2] == site[:2])
                for observed in ranks
            )
            share = seconds / first.seconds if first.seconds else 0.0
            costs.append(
                f"{site.operation} at {site.line} ({site.calls} calls, {seconds / steps:.3g} s per "
                f"step, {share:.0%} of the run)"
            )
    if costs:
        fix = "call them rarely"
        if ranks[0].sync_batch_norm:
            fix += ", and turn SyncBatchNorm off"
        if any(THROUGH in cost for cost in costs[:_MOST_LINES]):
            fix += ", by the framework's options or by overriding the function that is named"
        yield (
            "the script's own collectives make all ranks wait in most steps, which "
            f"the strategy is meant to avoid: {'; '.join(costs[:_MOST_LINES])}; {fix}"
        )


def _find_saved_replicas(ranks: Sequence[Observed | None]) -> Iterator[str]:
    """Yield a warning if a rank saved its own model while those of its peers differed."""
    saves = {
        k: observed.replicas.saves
        for k, observed in enumerate(ranks)
        if observed and observed.replicas.saves
    }
    for rank, own_saves in saves.items():
        for step, (line, checksum) in sorted(own_saves.items(), reverse=True):
            shard = cast(Observed, ranks[rank]).shard
            peers = (
                observed
                for k, observed in enumerate(ranks)
                if observed and k != rank and observed.shard == shard
            )
            others = [peer.replicas for peer in peers]
            if all(step in replica.saves for replica in others):  # a checkpoint of every rank
                continue
            if any(replica.checksums.get(step, checksum) != checksum for replica in others):
                whose = "worker"
                fix = ""
                if shard is None:
                    whose = "rank"
                    fix = ", or on all ranks enter `with model.averaged():` first"
                else:
                    fix = " to export it (a sharded checkpoint resumes exactly after any step)"
                owner = "its own" if shard is None else "its worker's"
                yield (
                    f"rank {rank} saved {owner} model after step {step} ({line}), not the mean of "
                    f"the {whose}s' models, which differed; save at the end of a round{fix}. Steps "
                    "count from the start of this run"
                )
                return
