"""The end of a script on the elastic backend.

A rank joins a collective for the report only once all members have ended their scripts. Any earlier
one could be matched with a collective of a rank that still trains.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path

from dectool.errors import DectoolError
from dectool.integrations.script import _training
from dectool.integrations.script._state import RankContext
from dectool.integrations.script.findings import _last_save, _replicas
from dectool.integrations.script.findings._findings import ModelDigests, Observed


def conclude(rank: RankContext, observed: Observed) -> Observed:
    """Complete a rank's result after its script has ended on the elastic backend.

    It waits until the other members have finished, and then adds the consensus distance and all
    ranks' model digests. If they go on training instead, the result is marked ``has_left``.
    """
    worker = rank.elastic_worker
    # A warning about a dropped step applies only if all ranks have it, so hold these back until
    # _with_all_checks has compared them.
    dropped = observed.steps.dropped
    observed = observed._replace(steps=observed.steps._replace(dropped={}))
    # A rank that has never trained with the others has nothing to compare with them.
    if not (rank.optimizers and worker.mailbox.me.has_joined):
        return observed
    if not worker.await_members():
        return observed._replace(has_left=True)
    # Scripts save their results on rank 0, so a run that has lost it may have saved nothing.
    if worker.departure.is_complete and 0 in rank.comm.gone:
        worker.lacks_output = True
        observed = observed._replace(lacks_rank_0=True)
        _save_without_rank_0(rank)
    # A failure must not cost the result of a run that is over.
    with suppress(DectoolError), worker.departure.report_together():
        observed = observed._replace(has_saved_mean=_last_save.save_mean(rank))
        observed = observed._replace(report=_training.with_consensus(observed.report, rank))
        return _with_all_checks(rank, observed, dropped)
    # Reached only if the collectives above have failed.
    return observed._replace(models={rank.comm.rank: _replicas.collect(rank)})


def _with_all_checks(rank: RankContext, observed: Observed, dropped: dict[str, str]) -> Observed:
    """Return ``observed`` with the model digests of all surviving ranks; collective.

    ``dropped`` has this rank's warnings about backward passes without an optimizer step. Only those
    that every rank has are kept, since a single worker may skip a step.
    """
    # A launcher sees only the results of the ranks that it has started, so they exchange them.
    rows = _last_save.allgather_json(
        rank, [int(rank.comm.rank), _replicas.collect(rank), [*dropped]]
    )
    models = {member: [*map(ModelDigests.from_json, digests)] for member, digests, _ in rows}
    common = {key: text for key, text in dropped.items() if all(key in keys for *_, keys in rows)}
    return observed._replace(models=models, steps=observed.steps._replace(dropped=common))


def _save_without_rank_0(rank: RankContext) -> None:
    """Save the final model on the lowest surviving rank, as scripts save theirs on rank 0."""
    comm = rank.comm
    # A rank that is still catching up lacks the run's model, and rank 0 saves by itself.
    if comm.rejoining or not comm.rank:
        return
    # All lower ranks are lost, and this one holds the whole model rather than an FSDP shard.
    if set(range(comm.rank)) <= set(comm.gone) and rank.workers is None:
        from dectool.optim._engine import _snapshot

        path = Path(rank.elastic_worker.site.options.parent, f"rank-{comm.rank}.pt")
        _snapshot.save(rank.optimizers[-1]._stepper, path)
        logging.getLogger("dectool.elastic").warning(
            "the script has ended without rank 0, so it may have saved nothing since that was "
            "lost; the final model and optimizer of rank %d are in %s",
            comm.rank,
            path,
        )
