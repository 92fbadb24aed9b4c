"""Finds the values that show that training has diverged since a checkpoint.

These are a NaN in a model or in an optimizer's state, and an infinity in a trained parameter. Other
infinities, as in a mask or a best loss, are ordinary values. Nothing here communicates.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from dectool.optim._checkpoint._storage import Flat, address
from dectool.optim._engine._fsdp import local
from dectool.optim._optimizer import DistributedOptimizer
from dectool.optim._params._parameters import parameters_of

_TRAINING_STATE = re.compile(r"(optimizers\.[^.]+\.)?(model|parameters|optimizer\.state)\.")


def find_non_finite(flat: Flat, optimizers: Sequence[DistributedOptimizer]) -> dict[str, str]:
    """Return "NaN" or "inf" for each tensor of a rank's state that has such a value, by name."""
    trained = {
        address(local(parameter))
        for optimizer in optimizers
        for parameter in parameters_of(optimizer)
        if parameter.requires_grad
    }
    kinds = {}
    for name, tensor in flat.tensors.items():
        if _TRAINING_STATE.match(name) and tensor.is_floating_point() and tensor.itemsize > 1:
            values = tensor.cpu()  # a GPU may have no memory for the masks
            if values.isnan().any():
                kinds[name] = "NaN"
            elif address(tensor) in trained and values.isinf().any():
                kinds[name] = "inf"
    return kinds


def describe_first_new(kinds: Mapping[str, str], saved: Flat) -> str | None:
    """Describe the first result of :func:`find_non_finite` that the saved state does not share.

    A model may have such values by design, as for the forbidden transitions of a tagger.
    """
    for name, kind in kinds.items():
        before = saved.tensors.get(name)
        if kind == "NaN":
            is_new = before is None or not before.isnan().any()
        else:
            is_new = before is not None and bool(before.isfinite().all())
        if is_new:
            return f"{kind} in {name}"
    return None
