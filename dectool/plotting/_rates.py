"""Plots of proved convergence rates, beside those of the slowest problems found."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool.plotting._axes import new_axes
from dectool.plotting._legends import LegendSection, collect_labels, draw_legend
from dectool.plotting._line_styles import INK, CurveStyles

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_LABELS = {"rho": "ρ = ‖W − J‖", "lr": "step size"}


def draw_rates(name: str, x: Any, curves: Sequence[tuple[str, Any]], ax: Axes | None) -> Axes:
    """Draw each curve's rates (K, 2), proved and found; see ``theory.plot_rates``."""
    axes = new_axes() if ax is None else ax
    from matplotlib.lines import Line2D

    looks = CurveStyles(colored=len(curves))
    points: dict[str, Any] = {
        "marker": "o",
        "markersize": 4.0,
        "fillstyle": "none",
        "linestyle": "",
    }
    for number, (label, rates) in enumerate(curves):
        proved, attained = np.where(rates < 1.0, rates, np.nan).T
        look = looks.of(number)
        # The dots keep a proof visible whose neighbors have none.
        axes.plot(x, proved, **{**look, "marker": ".", "markersize": 2.0, "label": label})
        axes.plot(x, attained, color=look["color"], **points)
    ratios = np.diff(np.log(x)) if len(x) > 2 and (x > 0).all() else None
    if ratios is not None and np.allclose(ratios, ratios[0]):
        axes.set_xscale("log")
    axes.set(xlabel=_LABELS.get(name, name), ylabel="rate per step")
    kinds = [
        (Line2D([], [], color=INK), "proved"),
        (Line2D([], [], color=INK, **points), "slowest found"),
    ]
    draw_legend(axes, [collect_labels(axes), LegendSection("", kinds)])
    return axes
