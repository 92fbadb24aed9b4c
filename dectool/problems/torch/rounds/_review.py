"""The warnings at the end of a run of a ``TorchAlgorithm``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch

from dectool._utils._warnings import Advice
from dectool.algorithms._states import select
from dectool.communicator._generators import seed_globals
from dectool.problems.torch._model import copy_trained
from dectool.problems.torch._network import Network
from dectool.problems.torch.rounds._runner import load_model

_STATISTICS = ("running_mean", "running_var", "num_batches_tracked")


def review_rounds(
    name: str, network: Network, state: Mapping[str, Any], *, has_objective: bool
) -> Iterator[str]:
    """Yield the warnings for a history's last state; the objective may be the user's own."""
    if state.get("has_idle_scheduler") is True:  # Lightning would have stepped it
        yield Advice(
            f"the scheduler of {name} has had no effect; call local.scheduler.step() in train_round"
        )
    if has_objective and "buffers" in state and (changed := _find_unmeasured(network, state)):
        yield (
            f"the rounds of {name} change {changed}, which affects the loss, but 'objective' and "
            "'accuracy' use the given model with the averaged parameters. Record the metric "
            "problem.local_accuracy, and your own 'objective' from problem.local_model"
        )


def _find_unmeasured(network: Network, state: Mapping[str, Any]) -> str:
    """Return the buffers and attributes of rank 0, if a loss differs without their changes."""
    buffers, layers = (select(state[field], 0) or {} for field in ("buffers", "layers"))
    names = [name for name in buffers if not name.endswith(_STATISTICS)]
    names += [f"{layer}.{key}" for layer in layers for key in layers[layer] if key != "training"]
    if not names or not np.isfinite(state["x"][0]).all():
        return ""
    copies = network._copies
    own, measured = (
        copy_trained(copies.template, copies.forward.device, shares_buffers=False) for _ in range(2)
    )
    load_model(own, state, 0)
    load_model(measured, {"x": state["x"]}, 0)
    statistics = {name: one for name, one in own.named_buffers() if name.endswith(_STATISTICS)}
    measured.load_state_dict(statistics, strict=False)
    batch = network._data.read_batch(None, np.zeros(1, np.intp), 0, np.zeros(2, np.intp), 0)
    losses = []
    for model in (own, measured):
        for layer in model.modules():
            layer.training = False
        with torch.no_grad(), seed_globals(0, "review"):
            losses.append(copies.forward.evaluate(batch, model)[0])
    return "" if torch.allclose(losses[0], losses[1], equal_nan=True) else " or ".join(names[:3])
