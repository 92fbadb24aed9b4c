"""Swept values in figures: their names, and the scales that suit them."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from dectool.plotting._labels import name_value, shorten_labels

_DECADE = 10.0
"""Values whose magnitudes differ by more than this factor get a logarithmic axis."""
_TICKS = 9
"""Largest number of labeled values on the axis of a hyperparameter."""


def format_values(values: Iterable[Any]) -> list[str]:
    """Return swept values as text, floats with as few digits as tell them apart; at least 3.

    Example:
        >>> format_values([10**-2.5, 0.1 + 0.2, 1000, "adam"]), format_values([0.9999, 0.99999])
        (['0.00316', '0.3', '1000', 'adam'], ['0.9999', '0.99999'])
    """
    values = list(values)
    for digits in range(3, 18):
        texts = [_format_value(value, digits) for value in values]
        if len(set(texts)) >= len(set(map(str, values))):
            break
    return texts


def _format_value(value: Any, digits: int) -> str:
    if not isinstance(value, float):
        return str(value)
    typed = float(f"{value:.6g}") == value  # a value that was typed is never rounded
    return f"{value:.{max(digits, 6 * typed)}g}"


def name_settings(settings: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return each setting as text, such as "lr=0.1, momentum=0.9"; empty if nothing was swept."""
    texts = {
        name: iter(shorten_labels(format_values(one[name] for one in settings if name in one)))
        for name in {name for one in settings for name in one}
    }
    return [", ".join(name_value(name, next(texts[name])) for name in one) for one in settings]


def scale_results(axes: Any, values: Sequence[float]) -> None:
    """Make the y axis logarithmic if the finite values span more than a decade."""
    sizes = [abs(value) for value in values if value and math.isfinite(value)]
    positive = all(value > 0 for value in values if math.isfinite(value))
    # Values on both sides of 0 differ tenfold by chance.
    if sizes and max(sizes) > (_DECADE if positive else _DECADE**2) * min(sizes):
        _set_log_scale(axes.set_yscale, sizes, positive=positive)


def scale_swept(axes: Any, values: Sequence[float]) -> None:
    """Make the x axis logarithmic if the swept numbers grow by factors rather than by steps."""
    sizes, gaps = [abs(value) for value in values if value], np.diff(sorted(values))
    positive = min(values) > 0
    even = len(gaps) > 1 and np.allclose(gaps, gaps[0], rtol=1e-3, atol=0.0)
    if sizes and not even and max(sizes) > (2.0 if positive else 0.99 * _DECADE) * min(sizes):
        _set_log_scale(axes.set_xscale, sizes, positive=positive)


def _set_log_scale(set_scale: Any, sizes: Sequence[float], *, positive: bool) -> None:
    """Set a logarithmic scale, which is linear below the smallest size if it has to show 0."""
    if positive:
        set_scale("log")
    else:
        least = max(min(sizes), 1e-100 * max(sizes))  # matplotlib overflows on a wider range
        decades = math.log10(max(sizes) / least)
        smallest = 10.0 ** math.floor(math.log10(least))
        set_scale("symlog", linthresh=smallest, linscale=max(0.5, decades / 8))


def thin_labels(texts: Sequence[str]) -> list[str]:
    """Return the labels of ticks, with some left empty if there are too many to read."""
    every = math.ceil(len(texts) / _TICKS)
    return ["" if number % every else text for number, text in enumerate(texts)]
