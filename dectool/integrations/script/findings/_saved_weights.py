"""Recognizes a model's current weights in a value that a script saves, or in a file's bytes."""

from __future__ import annotations

import mmap
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import Tensor

from dectool._training.replay._collectives import to_bytes
from dectool.integrations.script.findings._saving import group_tensors, is_transpose, select_dense

if TYPE_CHECKING:
    from dectool.optim._engine._step import StrategyStepper

_DTYPES = torch.float32, torch.float16, torch.bfloat16, torch.float64
_RUN = 16
"""Length of the run of elements by which a file's bytes reveal a tensor."""


class Contents(NamedTuple):
    """What a saved value has of the models.

    Attributes:
        pairs: Its tensors that equal a parameter or a buffer, each with the model's own.
        has_weights: Whether it has current weights in any form.
        is_recognized: Whether replacing the tensors in ``pairs`` leaves none of the old weights.
        is_part: Whether it has fewer elements than any of the models.
    """

    pairs: list[tuple[Tensor, Tensor]]
    has_weights: bool
    is_recognized: bool
    is_part: bool


def inspect_value(value: object, steppers: Sequence[StrategyStepper]) -> Contents:
    """Compare the tensors and arrays in a value with the models' current ones."""
    models = [{*select_dense(s.r.trained)} for s in steppers]
    trained = set[Tensor]().union(*models)
    current = [x for s in steppers for x in (*s.model.names, *s.r.trained, *s.model.buffers())]
    shapes = {p.shape for p in trained}
    pairs: list[tuple[Tensor, Tensor]] = []
    others: list[Tensor] = []
    skipped: list[Tensor] = []
    has_match = False
    elements = 0
    scalars = {p.real.item() for p in trained if p.numel() == 1}
    for group in group_tensors([value], scalars=scalars):
        matches = _match(group, select_dense(current))
        weights = {*matches.values()}
        has_match |= not weights.isdisjoint(trained)
        elements += sum(map(torch.numel, group))
        unmatched = [x for x in group if x not in matches and x.numel()]
        others += unmatched
        # A container counts if it has a whole model, or a part of one and no other weights. So an
        # earlier model does not count, even if some of its tensors have not changed since.
        is_pure = not any(x.is_floating_point() and x.shape in shapes for x in unmatched)
        if is_pure or any(model <= weights for model in models):
            pairs += matches.items()
        else:
            skipped += matches
    present = {weight for _, weight in pairs} & trained
    is_rearranged = _has_rearranged(others, trained)
    is_doubtful = is_rearranged or _may_have_missing(others + skipped, models, present)
    is_part = all(elements < sum(map(torch.numel, model)) for model in models)
    return Contents(pairs, has_match or is_rearranged, bool(present) and not is_doubtful, is_part)


def _match(group: Sequence[Tensor], current: Sequence[Tensor]) -> dict[Tensor, Tensor]:
    """Map each floating-point tensor that equals one of ``current``, up to a cast, to that one."""
    pool = dict.fromkeys(current)
    matches = {}
    for x in filter(torch.is_floating_point, group):
        equal = (p for p in pool if p.shape == x.shape and torch.equal(x, p.detach().to(x)))
        if (weight := next(equal, None)) is not None:
            matches[x] = weight
            # Move it to the end, so that equal tensors are matched in their order.
            pool[weight] = pool.pop(weight)
    return matches


def _read_ends(x: Tensor) -> Tensor:
    """Return the first and the last element of a tensor, on the CPU."""
    return torch.stack([x.detach()[(index,) * x.ndim] for index in (0, -1)]).cpu()


def _has_rearranged(others: Sequence[Tensor], trained: Collection[Tensor]) -> bool:
    """Return whether a tensor was transposed, reshaped, joined or cut from trained ones.

    All of these leave the first or the last element where it was.
    """
    floats = [*filter(torch.is_floating_point, others)]
    if not (floats and trained):
        return False
    shapes = {p.shape for p in trained}
    ends = torch.stack([_read_ends(p).real.double() for p in trained])
    for x in floats:
        current_ends = _read_ends(x).double()
        is_equal = (ends.to(x.dtype).double() == current_ends).any(0)
        # Zero and one are initial values, and short numbers are often equal by chance.
        count = int((is_equal & (current_ends != 0) & (current_ends != 1)).sum())
        has_ends = count >= (1 if x.element_size() > 2 else 2)
        # With a parameter's shape, it is usually that parameter's earlier value.
        if has_ends and (x.shape not in shapes or any(is_transpose(x, p) for p in trained)):
            return True
    return False


def _may_have_missing(
    others: Sequence[Tensor], models: Sequence[set[Tensor]], present: set[Tensor]
) -> bool:
    """Return whether a tensor may be a scaled, quantized or merged form of a missing parameter."""
    missing = [p for model in models for p in model - present]
    sizes = {p.numel() for p in missing}
    shapes = {p.shape for p in missing}
    known_shapes = {p.shape for p in present}
    incomplete = (p for model in models if model & present for p in model - present)
    lengths = {length for p in incomplete for length in p.shape} - {1}
    for x in others:
        # A scalar is a loss or a count, unless a scalar parameter is missing.
        has_size = x.numel() in sizes if x.ndim else x.shape in shapes
        has_length = x.ndim > 1 and x.shape not in known_shapes and not lengths.isdisjoint(x.shape)
        if (has_size or has_length) and x.dtype not in (torch.int64, torch.bool):
            return True
    return False


def has_weights_in_bytes(path: str, steppers: Sequence[StrategyStepper]) -> bool:
    """Return whether a file of any format has the end of a model's first or largest tensor."""
    models = filter(None, (select_dense(s.r.trained) for s in steppers))
    tensors = {p for model in models for p in (model[0], max(model, key=torch.numel))}
    # By rows and by columns.
    layouts = (x for p in tensors for x in (p.detach(), p.detach().transpose(0, -1)))
    runs = [run for x in layouts if len((run := x.flatten()[-_RUN:].real).unique()) > 1]  # type: ignore[no-untyped-call]
    patterns = {to_bytes(run.to(dtype)) for run in runs for dtype in _DTYPES}
    with (
        suppress(OSError, ValueError),  # an empty file cannot be mapped
        open(path, "rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content,
    ):
        return any(len(run) >= 8 and content.find(run) >= 0 for run in patterns)
    return False
