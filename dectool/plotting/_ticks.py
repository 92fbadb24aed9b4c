"""Byte labels for logarithmic axes; importing this module imports matplotlib."""

from __future__ import annotations

from typing import final

from matplotlib.ticker import EngFormatter, LogFormatter


@final
class LogBytes(LogFormatter):
    """Formats in kB, MB and so on the ticks that ``LogFormatter`` would label."""

    def __call__(self, x: float, pos: int | None = None) -> str:
        """Return the label of a tick, which may be empty."""
        return EngFormatter(unit="B")(x, pos) if super().__call__(x, pos) else ""
