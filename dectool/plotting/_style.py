"""Matplotlib settings for figures that fit a column of a paper."""

from __future__ import annotations

from contextlib import AbstractContextManager

from dectool._utils._optional import require
from dectool.errors import ArgumentError
from dectool.plotting._line_styles import COLORS


def style(width: float = 3.4, height: float | None = None) -> AbstractContextManager[None]:
    """Return a context manager that gives new figures the size and fonts of a paper's column.

    The font size is 8 points, saved files embed TrueType fonts, and the color cycle is dectool's
    palette. Matplotlib's previous settings are restored on exit.

    Args:
        width: Width of new figures [inch].
        height: Height of new figures [inch]; default: three quarters of the width.

    Raises:
        ArgumentError: ``width`` or ``height`` is not positive.
        MissingDependencyError: matplotlib is not installed.

    Example:
        >>> from matplotlib.figure import Figure
        >>> with style(width=7.0, height=3.0):
        ...     figure = Figure()
        >>> figure.get_size_inches().tolist()
        [7.0, 3.0]
    """
    tall = 0.75 * width if height is None else height
    for name, length in (("width", width), ("height", tall)):
        if not length > 0.0:
            raise ArgumentError(f"{name}={length!r} must be above 0 [inch], such as 3.4")
    matplotlib = require("matplotlib", extra="plot", purpose="drawing")
    from dectool.plotting._figure import TRUETYPE

    context: AbstractContextManager[None] = matplotlib.rc_context(
        {
            **TRUETYPE,
            "figure.figsize": (width, tall),
            "figure.constrained_layout.use": True,
            "savefig.dpi": 300,
            "font.size": 8.0,
            "axes.linewidth": 0.6,
            "axes.prop_cycle": matplotlib.cycler(color=COLORS),
            "lines.linewidth": 1.1,
            "lines.markersize": 4.0,
        }
    )
    return context
