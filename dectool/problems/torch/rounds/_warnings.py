"""The warnings at the end of a run of a ``TorchAlgorithm``."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from dectool._utils._warnings import Advice
from dectool.problems.torch._network import Network
from dectool.problems.torch._replica import keep_statistics
from dectool.problems.torch.rounds._evaluated_model import JudgedModel, ModelJudge, is_statistic
from dectool.problems.torch.rounds._runner import KEPT, add_rank_axis

_OF_MEAN_MODEL = ("objective", "accuracy")


def review_rounds(
    judge: ModelJudge,
    network: Network,
    history: Any,
    ranks: Sequence[int],
    replaced: Collection[str],
) -> Iterator[Advice]:
    """Yield the advice for a history's last state, given the judged ranks and own metrics."""
    name = judge.algorithm.name
    state = history.state if history._has_state else add_rank_axis(history.local_state)
    if state.get("has_idle_scheduler") is True and history.step > 1:  # Lightning would step it
        yield Advice(
            f"the scheduler of {name} has had no effect; call local.scheduler.step() in train_round"
        )
    if ranks and _has_trained_a_copy(history, state):
        yield Advice(
            f"{name} has drawn batches, but local.model has not changed, which is the model that "
            "the history measures. Give your own objects local.model itself instead of a copy, or "
            "load their result into it in each round"
        )
    columns = [key for key in _OF_MEAN_MODEL if key in history.records and key not in replaced]
    if not (columns and history._has_state):
        return
    ranks = [rank for rank in ranks if np.isfinite(state["x"][rank]).all()]
    common = judge.choose_last(state, ranks) if ranks else None
    if common is None or all(map(is_statistic, common.differing)):
        return
    x = state["x"][ranks[0]]
    measured = _compute_loss(network, common, x)
    for rank in ranks:
        own = judge.choose_last(state, [rank])
        if own is not None and not np.isclose(_compute_loss(network, own, x), measured):
            changed = sorted(entry[1] for entry in common.differing if not is_statistic(entry))
            yield Advice(
                f"the ranks of {name} differ in {' or '.join(changed[:3])}, which affects the "
                f"loss on rank {rank}, so {' and '.join(map(repr, columns))} "
                f"{'take' if len(columns) > 1 else 'takes'} it from the given model. To judge one "
                "rank's model, set measured_rank; to judge each, replace 'accuracy' in metrics= by "
                "problem.local_accuracy, and 'objective' by your own from problem.local_model"
            )
            return


def _has_trained_a_copy(history: Any, state: Mapping[str, Any]) -> bool:
    """Return whether ranks with objects of their own have trained, and no judged model moved."""
    keeps_objects = KEPT in str(state.get("kinds"))
    has_rested = not history["change"][1:].any()
    return keeps_objects and has_rested and history.last["gradients"] > 0


def _compute_loss(network: Network, model: JudgedModel, x: Any) -> float:
    """Return the loss of one sample for the parameters x, with the original running statistics."""
    copies = network._copies
    shard = network._find_first_shard()
    batch = network._data.read_batch(None, np.array([shard]), shard, np.zeros(2, np.intp), 0)
    replica = model.create_replica(copies, with_statistics=False)
    with replica.evaluate(copies.split_point(x), keep_statistics) as module:
        try:
            return float(copies.forward.evaluate(batch, module)[0].nan_to_num())
        except RuntimeError:  # a hook may need the run's GPU
            return np.nan
