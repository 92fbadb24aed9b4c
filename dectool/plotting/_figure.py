"""The figure class of dectool's plots; importing this module imports matplotlib."""

from __future__ import annotations

from typing import Any, final

from matplotlib import rc_context
from matplotlib.figure import Figure

TRUETYPE: dict[Any, Any] = {"pdf.fonttype": 42, "ps.fonttype": 42}
"""Settings that embed TrueType fonts; matplotlib reads them when a file is written."""


@final
class TrueTypeFigure(Figure):
    """A figure whose PDF and PostScript files embed TrueType fonts."""

    def savefig(self, fname: Any, *, transparent: bool | None = None, **kwargs: Any) -> None:
        """Write the figure to a file, as matplotlib's ``savefig`` does."""
        with rc_context(TRUETYPE):
            super().savefig(fname, transparent=transparent, **kwargs)
