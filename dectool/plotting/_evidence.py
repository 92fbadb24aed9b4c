"""Plots of the measured and predicted curves of a claim from the literature."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from dectool.plotting._axes import new_axes
from dectool.plotting._data import EvidenceData
from dectool.plotting._legends import LegendSection, collect_labels, draw_legend
from dectool.plotting._line_styles import INK, CurveStyles

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_POINTS = 40


def draw_evidence(evidence: EvidenceData, ax: Axes | None) -> Axes:
    """Draw measurements as points and predictions dashed; see ``theory.Evidence.plot``."""
    axes = new_axes() if ax is None else ax
    looks = CurveStyles(colored=len(evidence.curves))
    for number, curve in enumerate(evidence.curves):
        look = looks.of(number)
        points = {"marker": look["marker"] or ".", "linestyle": "none", "markersize": 4.0}
        every = max(1, -(-len(curve.x) // _POINTS))
        if curve.measured is not None:
            values = _mask_nonpositive(curve.measured, evidence.scale)
            measured = {**look, **points, "markevery": every, "label": curve.label}
            axes.plot(curve.x, values, **measured)
        if curve.predicted is not None:
            values = _mask_nonpositive(curve.predicted, evidence.scale)
            label = curve.label if curve.measured is None else f"{curve.label}, predicted"
            dashes = {"linestyle": "--", "linewidth": 1.0, "markevery": every * 5, "label": label}
            axes.plot(curve.x, values, **{**look, **dashes, "markersize": 3.0})
    axes.set_xscale("log" if evidence.scale == "loglog" else "linear")
    axes.set_yscale("linear" if evidence.scale == "linear" else "log")
    axes.set(xlabel=evidence.x, ylabel=evidence.y)
    axes.set_title(evidence.claim, fontsize="small", wrap=True)
    draw_legend(axes, _build_legend(axes, evidence))
    return axes


def _build_legend(axes: Axes, evidence: EvidenceData) -> list[LegendSection]:
    """Return the legend, which explains "measured" and "predicted" once for all curves."""
    from matplotlib.lines import Line2D

    alone = collect_labels(axes)
    if sum(c.measured is not None and c.predicted is not None for c in evidence.curves) < 2:
        return [alone]
    names = {curve.label for curve in evidence.curves}
    curves = [(handle, text) for handle, text in alone.entries if text in names]
    dots = Line2D([], [], color=INK, linestyle="none", marker=".", markersize=4.0)
    dashes = Line2D([], [], color=INK, linestyle="--", linewidth=1.0)
    return [
        LegendSection("", curves),
        LegendSection("", [(dots, "measured"), (dashes, "predicted")]),
    ]


def _mask_nonpositive(values: Any, scale: str) -> Any:
    """Replace non-positive values by NaN if the axis is logarithmic."""
    return values if scale == "linear" else np.where(np.asarray(values) > 0.0, values, np.nan)
