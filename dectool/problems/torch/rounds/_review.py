"""The warnings at the end of a run of a ``TorchAlgorithm``."""

from __future__ import annotations

import hashlib
import pickle
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from dectool._utils._warnings import Advice
from dectool.algorithms._states import select
from dectool.communicator._generators import seed_globals
from dectool.problems.torch._model import copy_trained
from dectool.problems.torch._network import Network
from dectool.problems.torch.rounds._runner import load_model

if TYPE_CHECKING:
    from dectool.history import History

_OF_MEAN_MODEL = ("objective", "accuracy")
_STATISTICS = ("running_mean", "running_var", "num_batches_tracked")


def review_rounds(
    name: str, network: Network, history: History, ranks: Sequence[int], replaced: Collection[str]
) -> Iterator[str]:
    """Yield the warnings for a history's last state, given the judged ranks and own metrics."""
    state = history.state
    if state.get("has_idle_scheduler") is True and history.step > 1:  # Lightning would step it
        yield Advice(
            f"the scheduler of {name} has had no effect; call local.scheduler.step() in train_round"
        )
    columns = [key for key in _OF_MEAN_MODEL if key in history.records and key not in replaced]
    if not columns or "buffers" not in state:
        return
    for rank, changed in _find_unmeasured(network, state, ranks):
        message = (
            f"the rounds of {name} change {changed} on rank {rank}, which affects the loss, but "
            f"{' and '.join(map(repr, columns))} {'use' if len(columns) > 1 else 'uses'} the given "
            "model with the averaged parameters. Replace them in metrics=: 'accuracy' by "
            "problem.local_accuracy, and 'objective' by your own from problem.local_model"
        )
        # Rank 0 may be a server with the model of interest, and another column may judge the run.
        is_sure = rank == 0 and history.step > 1 and not {"objective", "distance"} & {*replaced}
        yield message if is_sure else Advice(message)
        break


def _find_unmeasured(
    network: Network, state: Mapping[str, Any], ranks: Sequence[int]
) -> Iterator[tuple[int, str]]:
    """Yield the ranks whose loss differs without the changes to some buffers and attributes."""
    seen = set()
    for rank in ranks:
        buffers, layers = (select(state[field], rank) or {} for field in ("buffers", "layers"))
        values = {name: buffers[name] for name in buffers if not name.endswith(_STATISTICS)}
        for layer, attributes in layers.items():
            values |= {f"{layer}.{key}": attributes[key] for key in attributes if key != "training"}
        key = hashlib.sha256(pickle.dumps(values)).digest()
        if values and key not in seen and np.isfinite(state["x"][rank]).all():
            seen.add(key)
            if _has_other_loss(network, state, rank):
                yield rank, " or ".join([*values][:3])


def _has_other_loss(network: Network, state: Mapping[str, Any], rank: int) -> bool:
    copies = network._copies
    own, measured = (
        copy_trained(copies.template, copies.forward.device, shares_buffers=False) for _ in range(2)
    )
    load_model(own, state, rank)
    load_model(measured, {"x": state["x"]}, rank)
    statistics = {name: one for name, one in own.named_buffers() if name.endswith(_STATISTICS)}
    measured.load_state_dict(statistics, strict=False)
    # On MPI, this process may have only the shard of rank 0.
    batch = network._data.read_batch(None, np.zeros(1, np.intp), 0, np.zeros(2, np.intp), 0)
    losses = []
    for model in (own, measured):
        for layer in model.modules():
            layer.training = False
        with torch.no_grad(), seed_globals(0, "review"):
            losses.append(copies.forward.evaluate(batch, model)[0])
    return not torch.allclose(losses[0], losses[1], equal_nan=True)
