"""Keeps one rank's non-finite values out of the others' models, where ranks can be replaced.

Invariant: a non-finite value in any element makes its tensor's sum non-finite, so one sum per
tensor is enough.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch

from dectool.errors import BackendError
from dectool.optim._replica import Replica


def are_finite(tensors: Iterable[torch.Tensor | None]) -> bool:
    """Return whether no tensor has a NaN or an infinity, with one wait for the device."""
    dense = (x._values() if x.is_sparse else x for x in tensors if x is not None and not x.is_meta)
    sums = [x.sum(dtype=torch.promote_types(x.dtype, torch.float32)).abs() for x in dense]
    return not sums or bool(torch.stack([x.to(sums[0].device) for x in sums]).isfinite().all())


def check_finite(r: Replica, *, gradients: bool = False) -> None:
    """Raise a ``BackendError`` if the parameters, or also their gradients, are not finite."""
    with torch.no_grad():
        if not are_finite([*r.trained, *(p.grad for p in r.trained if gradients)]):
            raise BackendError(
                f"the parameters or gradients of rank {r.comm.rank} are not finite after {r.k} "
                "steps, so they are not shared or saved; if the other ranks' are not either, lower "
                "the learning rate"
            )
