"""Top-1 accuracy of a model's outputs. Where their shape leaves a doubt, the loss decides."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from typing import Any

import torch
from torch.nn.functional import binary_cross_entropy, cross_entropy

from dectool.problems.torch._batches import IGNORED, is_pair, list_labels
from dectool.problems.torch._forward import Forward, find_loss, list_logits

Losses = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]
"""Returns the loss of each sample, from outputs and targets."""

BEYOND_OUTPUTS = -math.inf
"""The count if a label has no output; unlike the NaN of a regression, it calls for a warning."""


def _mark_beyond(count: torch.Tensor, labels: torch.Tensor, classes: int) -> torch.Tensor:
    """Return the count, or `BEYOND_OUTPUTS`; a GPU does not wait for that."""
    if classes == 1:  # larger integers are those of a regression
        return count.masked_fill((labels.min() == 1) & (labels.max() == 2), BEYOND_OUTPUTS)
    return count.masked_fill(labels.max() >= classes, BEYOND_OUTPUTS)


def mask_ignored(labels: torch.Tensor, padding: Collection[int]) -> torch.Tensor:
    """Return labels with -100 in place of the others that the loss ignores."""
    for label in () if labels.is_floating_point() else padding:
        labels = labels.long().masked_fill(labels.long() == label, IGNORED)
    return labels


def count_labeled(targets: torch.Tensor) -> Any:
    """Count the samples that have a label other than -100."""
    return (targets != IGNORED).reshape(len(targets), math.prod(targets.shape[1:])).any(1).sum()


def find_threshold(forward: Forward, model: torch.nn.Module, batch: Any) -> float | None:
    """Return 0 for a logit and 0.5 for a probability, if targets of two classes have one output.

    That is needed for a column of targets, or floats, which may also be those of a regression.
    """
    targets = batch[1] if forward.loss is not None and is_pair(batch) else None
    if not isinstance(targets, torch.Tensor) or targets.shape[1:] not in ((), (1,)):
        return None
    values = {*targets.flatten().tolist()}
    is_binary = values <= {0, 1} or values <= {-1, 1}
    if not (is_binary and (targets.is_floating_point() or targets.dim() == 2)):
        return None
    outputs = forward.predict(batch, model)
    if not isinstance(outputs, torch.Tensor) or outputs.shape[1:] not in ((), (1,)):
        return None
    small = torch.full_like(outputs, 1e-6)
    zero, one = (forward.compare(small, torch.full_like(targets, label)) for label in (0, 1))
    # Only a logit of 0 is a poor fit of the label 0, and only a probability of 0 costs far more
    # than one of 0.5 for the label 1: 20 times, where a squared error has 4.
    if zero > 1e-3:
        return 0.0
    return 0.5 if one > 10 * forward.compare(small + 0.5, torch.ones_like(targets)) else None


def _count_binary(outputs: torch.Tensor, targets: torch.Tensor, threshold: float) -> Any:
    labels = targets.flatten().to(outputs.device)
    is_right = (outputs.flatten() > threshold) == (labels > 0.5)
    return (is_right & (labels != IGNORED)).double().sum()


def _flatten_column(labels: torch.Tensor, logits: torch.Tensor) -> torch.Tensor:
    """Return labels (m, 1) as (m,), if each sample has the scores of several classes."""
    is_column = labels.shape[1:] == (1,) and logits.dim() == 2 and logits.shape[1] > 1
    return labels[:, 0] if is_column else labels


def score_outputs(
    forward: Forward, loss: torch.Tensor, outputs: Any, batch: Any
) -> tuple[float, float]:
    """Return `count_correct` and `count_labeled` for outputs of any structure, given their loss."""
    if (threshold := forward.findings.threshold) is not None:
        labels = mask_ignored(batch[1], forward.findings.padding)
        return float(_count_binary(outputs, labels, threshold)), float(count_labeled(labels))
    own = find_loss(outputs)
    loss = loss if own is None else own.detach()
    if (reading := _choose_reading(forward, loss, outputs, batch)) is None:
        return math.nan, 0.0
    logits, labels = reading
    if logits.shape == (len(labels), 1) and labels.dim() == 1:
        is_positive = _predict_positive(forward, loss, outputs, logits[:, 0], labels)
        is_right = (is_positive == (labels > 0)) & (labels != IGNORED)
        return float(_mark_beyond(is_right.double().sum(), labels, 1)), float(count_labeled(labels))
    if labels.dim() > 1 and logits.shape[:-1] == labels.shape:
        logits, labels = _align_sequences(logits, labels, loss)
    if logits.dim() < 2 or logits.select(1, 0).shape != labels.shape:
        return math.nan, 0.0
    right = (logits.argmax(dim=1) == labels).reshape(len(labels), -1).double().sum(1)
    counts = (labels >= 0).reshape(len(labels), -1).sum(1)
    correct = _mark_beyond((right / counts.clamp(min=1)).sum(), labels, logits.shape[1])
    return float(correct), float(count_labeled(labels))


def _choose_reading(
    forward: Forward, loss: torch.Tensor, outputs: Any, batch: Any
) -> tuple[Any, Any] | None:
    """Return the logits and the labels, beside which there may be features and sample indices."""
    padding = forward.findings.padding
    readings = [
        (logits, mask_ignored(_flatten_column(labels, logits).to(logits.device), padding))
        for labels in list_labels(batch)
        for logits in list_logits(outputs)
        if len(logits) == len(labels)
    ]
    fitting = [pair for pair in readings if _are_classes(*pair)] if len(readings) > 1 else []
    if not fitting:
        return next(iter(readings), None)
    for logits, labels in fitting:
        entropy = cross_entropy(logits, labels.masked_fill(labels < 0, IGNORED))
        if torch.isclose(entropy, loss.to(entropy), rtol=1e-4):
            return logits, labels
    if not all(torch.equal(labels, fitting[0][1]) for _, labels in fitting):
        return None
    return min(fitting, key=lambda pair: pair[0].shape[1])  # features are usually wider


def _are_classes(logits: torch.Tensor, labels: torch.Tensor) -> bool:
    is_table = logits.is_floating_point() and logits.dim() == 2 and labels.dim() == 1
    return is_table and int(labels.max()) < logits.shape[1]


def _predict_positive(
    forward: Forward, loss: Any, outputs: Any, scores: torch.Tensor, labels: torch.Tensor
) -> Any:
    """Return where a single output, which is a logit or a probability, stands for class 1."""
    if not ((scores >= 0) & (scores <= 1)).all():
        return scores > 0
    if forward.loss is not None and isinstance(outputs, torch.Tensor):
        quarter = torch.full_like(outputs, 0.25)
        ones = torch.ones_like(labels)
        is_probability = forward.compare(quarter, ones - 1) < forward.compare(quarter, ones)
    else:
        targets = (labels > 0).to(scores.dtype)
        as_logit = binary_cross_entropy(scores.sigmoid(), targets)
        is_probability = not torch.isclose(as_logit, loss.to(as_logit), rtol=1e-4)
    return scores > (0.5 if is_probability else 0.0)


def _align_sequences(logits: torch.Tensor, labels: torch.Tensor, loss: Any) -> tuple[Any, Any]:
    """Return the logits with the classes on axis 1, and the label of each position.

    The classes are last, unless the loss is the cross-entropy of another reading: that each
    position predicts the next label, as in a causal language model, or that they are on axis 1.
    """
    last = logits.movedim(-1, 1)
    readings = [(last, labels)]
    if labels.shape[-1] > 1:
        readings.append((last[..., :-1], labels[..., 1:]))
    if last.shape == logits.shape:
        readings.append((logits, labels))
    errors = []
    for scores, aims in readings:
        valid = aims.masked_fill((aims < 0) | (aims >= scores.shape[1]), IGNORED)
        errors.append(float((cross_entropy(scores, valid) - loss).abs().nan_to_num(math.inf)))
    is_found = min(errors) <= 1e-4 * abs(float(loss))
    return readings[errors.index(min(errors)) if is_found else 0]


def count_correct(
    outputs: torch.Tensor, targets: torch.Tensor, losses: Losses, threshold: float | None
) -> Any:
    """Count the correctly classified samples; NaN if the targets are not class labels.

    A sample with several labels contributes the fraction that is correct, without its padding.
    """
    if threshold is not None:
        return _count_binary(outputs, targets, threshold)
    targets = _flatten_column(targets, outputs)
    if targets.is_floating_point() or outputs.dim() != targets.dim() + 1:
        return math.nan
    if outputs.shape == (len(targets), 1):  # a logit, a probability or a margin
        is_right = losses(outputs, targets) < losses(outputs, (targets <= 0).to(targets.dtype))
        return _mark_beyond((is_right & (targets != IGNORED)).double().sum(), targets, 1)
    axis = _find_class_axis(outputs, targets, losses)
    if axis is None:
        return math.nan
    right = (outputs.argmax(dim=axis) == targets).double()
    if targets.dim() > 1:
        right, labeled = right.flatten(1), (targets >= 0).flatten(1).sum(1, keepdim=True)
        right = right * (right.new_full((), right.shape[1]) / labeled.clamp(min=1))
    return _mark_beyond(right.mean() * len(targets), targets, outputs.shape[axis])


def _find_class_axis(outputs: torch.Tensor, targets: torch.Tensor, losses: Losses) -> int | None:
    """Return axis 1, as in ``cross_entropy``, or the last, as in a language model."""
    axes = [
        axis
        for axis in sorted({1, targets.dim()})
        if outputs.select(axis, 0).shape == targets.shape
    ]
    if len(axes) < 2:
        return next(iter(axes), None)
    # As many classes as positions. Only along the right axis does the loss prefer the model's own
    # predictions to all other labels.
    predictions = (outputs.argmax(dim=axis).to(targets.dtype) for axis in axes)
    first, last = (losses(outputs, labels).sum() for labels in predictions)
    return axes[1] if last < first else axes[0]
