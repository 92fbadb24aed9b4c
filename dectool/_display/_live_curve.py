"""The curve that a notebook shows under the bar of a long run."""

from __future__ import annotations

import base64
import io
import time
import uuid
from collections.abc import Mapping
from importlib.util import find_spec
from typing import Any, final

import numpy as np

_DELAY = 3.0
"""Time before the first picture [s]."""
_PERIOD = 1.0
"""Least time between two pictures [s]."""
_BUDGET = 0.02
"""Fraction of the time that drawing takes."""
_POINTS = 1000
"""Most points of the curve."""
_HUGE = 1e100
"""Larger values are left out, since the margins of an axis would overflow."""


@final
class LiveCurve:
    """Draws a metric against the column ``x`` now and then; nothing without Matplotlib."""

    def __init__(self, x: str) -> None:
        self._x = x
        self._points: list[tuple[float, float]] = []
        self._stride = 1
        self._count = 0
        self._due = time.monotonic() + _DELAY
        self._axes: Any = None
        self._handle: Any = None

    def add(self, record: Mapping[str, Any], y: str) -> None:
        """Add a record, and draw if that is due."""
        if self._count % self._stride == 0 and abs(record[y]) < _HUGE:
            self._points.append((record[self._x], record[y]))
        self._count += 1
        if len(self._points) > _POINTS:
            del self._points[1::2]
            self._stride *= 2
        if time.monotonic() < self._due or len(self._points) < 2:
            return
        if find_spec("matplotlib") is None:
            self._due = np.inf
            return
        self._axes = self._axes or self._create_axes(y)
        began = time.monotonic()
        self._draw()
        self._due = began + max(_PERIOD, (time.monotonic() - began) / _BUDGET)

    def close(self) -> None:
        """Remove the picture, as the bar is removed."""
        if self._handle is not None:
            self._handle.update({"text/plain": "", "text/html": ""}, raw=True)

    def _create_axes(self, y: str) -> Any:
        from matplotlib.figure import Figure

        # A layout engine, formulas and minor ticks would take most of the time.
        figure = Figure(figsize=(5.0, 2.6))
        figure.set_layout_engine("none")
        axes = figure.add_axes((0.24, 0.2, 0.66, 0.7))
        axes.set(xlabel="time [s]" if self._x == "time" else self._x, ylabel=y.replace("_", " "))
        # Few ticks leave room for numbers that are written in full.
        axes.locator_params(axis="x", nbins=3, steps=[1, 2, 5, 10], integer=self._x == "step")
        axes.xaxis.set_major_formatter("{x:,.10g}")
        axes.plot([], [])
        return axes

    def _draw(self) -> None:
        import IPython.display

        axes = self._axes
        along, values = np.array(self._points).T
        axes.lines[0].set_data(along, values)
        axes.relim()
        is_wide = 0.0 < 100.0 * values.min() < values.max()
        axes.set_yscale("log" if is_wide else "linear")
        if is_wide:
            axes.yaxis.set_major_formatter("{x:.4g}")
        else:  # a factor and an offset above the axis keep the labels short and distinct
            axes.ticklabel_format(axis="y", scilimits=(-2, 4))
        axes.minorticks_off()
        axes.autoscale_view()
        content = io.BytesIO()
        axes.figure.savefig(content, format="png", dpi=100)
        picture = {"image/png": base64.b64encode(content.getvalue()).decode(), "text/plain": ""}
        if self._handle is None:
            screen: Any = IPython.display  # its functions have no types
            name = f"dectool-{uuid.uuid4().hex}"
            self._handle = screen.display(picture, raw=True, display_id=name)
        else:
            self._handle.update(picture, raw=True)
