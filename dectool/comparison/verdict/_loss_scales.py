"""Settings whose losses have different scales, so that their results cannot be compared.

The optional entry "loss_scales" of a comparison's metadata has the factor on the loss of each
strategy, with its swept values, where that is not 1.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from dectool._history_columns import KEYS
from dectool.comparison._run import Run

REMEDY = (
    "give all strategies the same scale; for a Trainer, set average_tokens_across_devices=False "
    "in TrainingArguments"
)


def name_setting(run: Run) -> str:
    """Return the key of a run in "loss_scales"."""
    return ", ".join([run.algorithm, *run.key[len(KEYS) :]])


def get_scale(run: Run, about: Mapping[str, Any]) -> float:
    """Return the factor on a run's loss."""
    return float(about.get("loss_scales", {}).get(name_setting(run), 1))


def have_same_scale(first: Run, second: Run, about: Mapping[str, Any]) -> bool:
    """Return whether the results of two runs can be compared."""
    return get_scale(first, about) == get_scale(second, about)


def describe_mismatch(runs: Iterable[Run], about: Mapping[str, Any]) -> str:
    """Return in words how the scales of some runs differ; nothing if they agree."""
    names: dict[float, str] = {}
    for run in runs:
        names.setdefault(get_scale(run, about), run.algorithm)
    if len(names) < 2:
        return ""
    largest = max(names)
    smallest = min(names)
    return (
        f"the losses have different scales. For the same weights, the loss and the gradients of "
        f"{names[largest]} exceed those of {names[smallest]} by a factor of {largest / smallest:g}"
    )
