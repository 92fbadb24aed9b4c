"""What makes the times or the model of a finished run misleading.

These warnings are derived from what the ranks return, so finding them adds no message to a run.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import islice
from statistics import mean
from typing import Any, NamedTuple, cast

from dectool._utils._warnings import Advice
from dectool.communicator._step_counts import FIX, describe_counts
from dectool.integrations.script._report import RankReport
from dectool.integrations.script._user_lines import IN_BATCH_NORM, THROUGH

_MOST_LINES = 3
_FREQUENT = "the script's own collectives make all ranks wait in most steps"
LOSS_SCALE = "the scale of Trainer's loss depends on the strategy"
SAVED_COPY = (
    "saves a copy of the model with other weights. If it is a moving average, it has followed only "
    "this worker; all-reduce it first to save the mean"
)
SUMMED_SHARDS = (
    "reduces over several workers between the backward pass and the step. If it sums the norms of "
    "gradient shards, the result is too large, since each worker has all shards; reduce over the "
    "parameters' mesh, or mark any other value with `# dectool: metric`"
)


class Replicas(NamedTuple):
    """One rank's model over time.

    Attributes:
        checksums: By step, a checksum of the weights after it.
        saves: By step, the line that saved the model, and its checksum then.
        means: The checksums of the mean models that the script has read.
        copies: For each saved copy with other weights, its note and the checksums that it may have.
    """

    checksums: dict[int, int | None]
    saves: dict[int, tuple[str, int | None]]
    means: set[int | None] = set()  # noqa: RUF012
    copies: list[tuple[str, set[int | None]]] = []  # noqa: RUF012


class StepFindings(NamedTuple):
    """Where a rank's strategy has counted other steps than its script.

    Attributes:
        shifts: The warnings.
        dropped: By engine and step, a warning that applies if no worker took that step.
    """

    shifts: list[str]
    dropped: dict[str, str]


class Digest(NamedTuple):
    """A rank's copy or shard of a parameter or buffer.

    Attributes:
        value: A hash of all its elements.
        is_frozen: Whether it is a parameter that requires no gradient.
        position: Which shard it is, if its values look random.
        dtype: Its dtype, which a rank may have changed to export the model.
    """

    value: str
    is_frozen: bool
    position: str | None
    dtype: str = ""


class ModelDigests(NamedTuple):
    """A rank's replica of one model.

    Attributes:
        line: The line that has wrapped it; empty if unknown.
        peers: The ranks that hold the same tensors, one of each worker.
        start: By name, the tensors that must be equal at the start.
        end: The tensors at the end of the run.
        fix: How to get the mean model; ``None`` if the strategy keeps the replicas equal.
    """

    line: str
    peers: tuple[int, ...]
    start: dict[str, Digest]
    end: dict[str, Digest]
    fix: str | None

    @classmethod
    def from_json(cls, fields: list[Any]) -> ModelDigests:
        """Return the digests that were encoded as JSON."""
        line, peers, *moments, fix = fields
        start, end = ({name: Digest(*x) for name, x in moment.items()} for moment in moments)
        return cls(line, tuple(peers), start, end, fix)

    def describe(self, name: str) -> str:
        """Return the words for one of its tensors."""
        return f"{name!r} of the model wrapped at {self.line}" if self.line else repr(name)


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
        steps: The result of the check of its step counts.
        models: By rank, the digests of the models: its own, and in an elastic run everyone's.
        has_saved_mean: Whether it has saved the mean model after the last step.
        step_count: Its steps, with those of a loaded checkpoint, if ranks must have equal counts.
        trial: In a run of a check, its record.
        readings: In a simulated study, what it has done with the time.
        facts: In a study, its options, trained parameters and logged scalars.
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
    steps: StepFindings = StepFindings([], {})
    models: Mapping[int, Sequence[ModelDigests]] = {}
    has_saved_mean: bool = False
    step_count: int | None = None
    trial: Any = None
    readings: Any = None
    facts: Mapping[str, Any] = {}


def findings(ranks: Sequence[Observed | None], *, in_study: bool = False) -> Iterator[str]:
    """Yield the warnings about a run.

    Args:
        ranks: What each rank has returned; ``None`` if it has crashed, or runs at another site.
        in_study: Whether the run belongs to a study. That keeps no final model, so it is not told
            of replicas that differ by the strategy's design.
    """
    alive = [observed for observed in ranks if observed is not None]
    if len(alive) > 1:
        warnings = dict.fromkeys(warning for observed in alive for warning in observed.doubts)
        common = _find_common_models(alive)
        copies = (copy for observed in alive for copy in observed.replicas.copies)
        # Whether the copy that a note is about was never the model of all ranks.
        is_rank_specific = defaultdict[str, bool](bool)
        for warning, checksums in copies:
            is_rank_specific[warning] |= common.isdisjoint(checksums)
        for warning in warnings:
            if is_rank_specific.get(warning, True) and not (
                in_study and warning.endswith(SAVED_COPY)
            ):
                yield warning
        yield from _find_frequent_collectives(alive)
        yield from _find_saved_replicas(ranks, common)
        yield from _find_unequal_steps(ranks)
    yield from _find_shifted_rounds(alive)
    models = {rank: model for observed in alive for rank, model in observed.models.items()}
    groups = _group_peers(models)
    yield from islice(_find_different_starts(groups), 1)
    yield from islice(_find_repeated_shards(models), 1)
    is_expected = in_study or any(observed.has_saved_mean for observed in alive)
    yield from _find_different_ends(groups, is_expected)


def _find_shifted_rounds(ranks: Sequence[Observed]) -> Iterator[str]:
    """Yield warnings if the strategy has counted other steps than the script, so its rounds shift.

    The ranks run the same script, so those of one rank suffice. A backward pass without an
    optimizer step is reported only if all ranks had it, since one worker may skip a step.
    """
    texts = next(([*observed.steps.shifts] for observed in ranks if observed.steps.shifts), [])
    if ranks:
        dropped = ranks[0].steps.dropped.items()
        common = (text for step, text in dropped if all(step in o.steps.dropped for o in ranks))
        texts += islice(common, 1)
    yield from map(Advice, islice(dict.fromkeys(texts), _MOST_LINES))


_Peers = dict[int, ModelDigests]
"""The replicas of one model, or of one shard of it, by rank."""


def _group_peers(models: Mapping[int, Sequence[ModelDigests]]) -> list[_Peers]:
    """Group the ranks' digests by model, so that each group has the replicas to compare.

    Peers are the ranks that hold the same tensors. They wrap their models in the same order, so the
    k-th model with the same peers is the same model on each of them.
    """
    groups = defaultdict[tuple[tuple[int, ...], int], _Peers](dict)
    for rank in sorted(models):
        counts = Counter[tuple[int, ...]]()
        for model in models[rank]:
            counts[model.peers] += 1
            groups[model.peers, counts[model.peers]][rank] = model
    return [*groups.values()]


def _find_differences(digests: Mapping[int, dict[str, Digest]]) -> Iterator[tuple[str, int, int]]:
    """Yield the name of each tensor that differs, with two ranks between which it does."""
    first_holders: dict[tuple[str, str], int] = {}
    for rank, tensors in digests.items():
        for name, digest in tensors.items():
            first = first_holders.setdefault((name, digest.dtype), rank)
            if digests[first][name].value != digest.value:
                yield name, first, rank


def _find_different_starts(groups: Sequence[_Peers]) -> Iterator[str]:
    """Yield advice for each tensor with which workers have started differently, maybe by design."""
    for peers in groups:
        starts = {rank: model.start for rank, model in peers.items()}
        for name, first, other in _find_differences(starts):
            yield Advice(
                f"the workers start with different models: {peers[first].describe(name)} differs "
                f"between ranks {first} and {other}; load it on all ranks, or initialize it with "
                "the same seed"
            )


def _find_repeated_shards(models: Mapping[int, Sequence[ModelDigests]]) -> Iterator[str]:
    """Yield a warning for each tensor of which two shards start with the same random values.

    That happens if ranks with the same seed initialize their local shards. ``position`` tells which
    shard a rank holds, and is ``None`` unless its values look random; replicas share a position.
    """
    seen: dict[tuple[int, str, str], tuple[int, str]] = {}
    for rank in sorted(models):
        for index, model in enumerate(models[rank]):
            for name, (value, _, position, _) in model.start.items():
                if position is not None:
                    first, first_position = seen.setdefault((index, name, value), (rank, position))
                    if first_position != position:
                        yield Advice(
                            f"ranks {first} and {rank} start with the same values in different "
                            f"shards of {model.describe(name)}; if they are meant to be random, "
                            "initialize the whole parameter, not each rank's local tensor"
                        )


def _find_different_ends(groups: Sequence[_Peers], is_expected: bool) -> Iterator[str]:
    """Yield at most one warning if the replicas of a model differ at the end of the run.

    Trained tensors may differ by the strategy's design, in which case ``fix`` says how to get the
    mean; ``is_expected`` says that the mean was saved, or that a study keeps no final model. Any
    other difference is unexplained, unless it was already reported for the start.
    """
    explained = []
    unexplained = []
    for peers in groups:
        reported = {name for name, _, _ in _find_differences({k: peers[k].start for k in peers})}
        for name, first, other in _find_differences({k: peers[k].end for k in peers}):
            model = peers[first]
            if model.fix is not None and not model.end[name].is_frozen:
                explained.append(model.fix)
            elif name not in reported:
                unexplained.append(
                    f"{model.describe(name)} differs between ranks {first} and {other}"
                )
    if explained and not is_expected:
        yield Advice(
            "the run has ended with different models on its workers, so each has its own, not the "
            f"mean; {explained[0]}"
        )
    # A parameter that the script has frozen within a round differs like the trained ones.
    elif unexplained:
        yield (
            f"the run has ended with different models on its workers: {unexplained[0]}, and the "
            "strategy does not average it; load or change it on all ranks alike, or if it is a "
            "moving average of the weights, all-reduce it before saving"
        )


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


def is_note(warning: str) -> bool:
    """Return whether one of :func:`findings` is about speed, or may apply to a correct script."""
    return warning.startswith((_FREQUENT, LOSS_SCALE)) or warning.endswith(
        (SAVED_COPY, SUMMED_SHARDS)
    )


def _find_frequent_collectives(ranks: Sequence[Observed]) -> Iterator[str]:
    """Yield a warning if the script's own collectives make the ranks wait in most steps."""
    first = ranks[0].report
    steps = first.steps or 0
    # If the strategy itself synchronizes the ranks in every step, these calls add no new wait.
    if ranks[0].waits or steps < 2:
        return
    costs = []
    for site in first.call_sites:
        # A collective that is called in more than half of the steps, and in at least three.
        if 2 * site.steps > steps and site.steps > 2 and site.operation not in ("send", "recv"):
            # The mean wait over the ranks. site[:2] is the operation and the line.
            seconds = mean(
                sum(other.seconds for other in observed.report.call_sites if other[:2] == site[:2])
                for observed in ranks
            )
            share = seconds / first.seconds if first.seconds else 0.0
            if round(share, 2) == 0:
                continue
            costs.append(
                f"{site.operation} at {site.line} ({site.calls} calls, {seconds / steps:.3g} s per "
                f"step, {share:.0%} of the run)"
            )
    if costs:
        fix = "call them rarely"
        script_calls = [cost for cost in costs if IN_BATCH_NORM not in cost]
        if not script_calls:
            fix = "turn SyncBatchNorm off"
        elif ranks[0].sync_batch_norm or script_calls != costs:
            fix += ", and turn SyncBatchNorm off"
        if any(THROUGH in cost for cost in costs[:_MOST_LINES] if cost in script_calls):
            fix += ", by the framework's options or by overriding the function that is named"
        yield (
            f"{_FREQUENT}, which "
            f"the strategy is meant to avoid: {'; '.join(costs[:_MOST_LINES])}; {fix}"
        )


def _find_common_models(ranks: Sequence[Observed]) -> set[int | None]:
    """Return the checksums of the models that all ranks have had after a step, and of means."""
    histories = [{*observed.replicas.checksums.items()} for observed in ranks]
    common = {checksum for _, checksum in set.intersection(*histories)}
    return common.union(*(observed.replicas.means for observed in ranks))


def _find_saved_replicas(
    ranks: Sequence[Observed | None], common: Collection[int | None]
) -> Iterator[str]:
    """Yield a warning if a rank saved its own model while those of its peers differed.

    Peers are the ranks that hold the same shard, or all ranks without FSDP. The checksum at the
    save is compared with theirs after the same step, latest save first; a missing one counts as
    equal. A model with a ``common`` checksum is one that the script has restored.
    """
    saves = {
        number: observed.replicas.saves
        for number, observed in enumerate(ranks)
        if observed and observed.replicas.saves
    }
    for rank, rank_saves in saves.items():
        for step, (line, checksum) in sorted(rank_saves.items(), reverse=True):
            shard = cast(Observed, ranks[rank]).shard
            peers = (
                observed
                for number, observed in enumerate(ranks)
                if observed and number != rank and observed.shard == shard
            )
            others = [peer.replicas for peer in peers]
            # The latter is a checkpoint of every rank.
            if checksum in common or all(step in replica.saves for replica in others):
                continue
            if any(replica.checksums.get(step, checksum) != checksum for replica in others):
                whose = "rank" if shard is None else "worker"
                if shard is None:
                    fix = ", or on all ranks enter `with model.averaged():` first"
                else:
                    fix = " to export it (a sharded checkpoint resumes exactly after any step)"
                owner = "its own" if shard is None else "its worker's"
                yield Advice(
                    f"rank {rank} saved {owner} model after step {step} ({line}), not the mean of "
                    f"the {whose}s' models, which differed; save at the end of a round{fix}. Steps "
                    "count from the start of this run"
                )
                return
