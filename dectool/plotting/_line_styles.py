"""Colors, line styles and markers that distinguish any number of curves."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, final

COLORS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
"""The palette of Okabe and Ito without its yellow, which is hard to see on white."""

INK = "0.25"
"""Neutral gray for annotations, and for legend handles that show only a line style or marker."""

_DASHES: tuple[Any, ...] = (
    "-",
    (0, (4.0, 1.5)),
    (0, (1.0, 1.3)),
    (0, (5.0, 1.3, 1.0, 1.3)),
    (0, (2.5, 3.5)),
    (0, (5.0, 1.3, 1.0, 1.3, 1.0, 1.3)),
)
_SHAPES = ("o", "s", "^", "D", "v", "X", "P", "<", ">", "p", "*", "h")
_FILLS = ("full", "none", "left", "top", "right", "bottom")


def dash(number: int) -> Any:
    """Return a matplotlib line style; after the first six, each has one more dot.

    Example:
        >>> dash(0), dash(7) == dash(8)
        ('-', False)
    """
    if number < len(_DASHES):
        return _DASHES[number]
    dots = number - len(_DASHES) + 3
    return (0, (8.0, 1.4, *((1.0, 1.4) * dots)))


def shape(number: int) -> Any:
    """Return a matplotlib marker; after the first twelve, each is a star with one more point.

    Example:
        >>> shape(0), shape(12)
        ('o', (6, 1, 0))
    """
    return _SHAPES[number] if number < len(_SHAPES) else (number - len(_SHAPES) + 6, 1, 0)


@final
@dataclass(frozen=True)
class CurveStyles:
    """Styles for curves that vary in up to three factors: color, line style and marker.

    Every triple of indices gets a distinct style. When the colors or line styles run out, they
    repeat with other markers (or other marker fills, if markers encode a factor). If only the color
    varies, the line style varies with it.

    Args:
        colored: Number of values encoded by color.
        dashed: Number of values encoded by line style.
        marked: Number of values encoded by marker.
        first: Number of colors already used on the axes.

    Example:
        >>> looks = CurveStyles(colored=8, dashed=1, marked=1)
        >>> looks.of(0)["color"] == looks.of(7)["color"]
        True
        >>> looks.of(0)["marker"], looks.of(7)["marker"]
        ('', 'o')
    """

    colored: int = 1
    dashed: int = 1
    marked: int = 1
    first: int = 0

    def of(self, color: int = 0, dashes: int = 0, mark: int = 0) -> dict[str, Any]:
        """Return the style of a curve, as keyword arguments of matplotlib's ``plot``."""
        again, place = divmod(self.first + color, len(COLORS))
        repeats = self.first + self.colored > len(COLORS)
        if self.dashed == self.marked == 1:
            # Line styles keep overlapping curves visible, also in grayscale print.
            dashes = (self.first + color) % len(_DASHES)
        look: dict[str, Any] = {"color": COLORS[place], "fillstyle": "full", "markersize": 4.0}
        if self.marked > 1:
            more, filling = divmod(again, len(_FILLS))
            # The first value has no marker, unless the fill is needed to tell colors apart.
            number = mark + self.marked * more if repeats else mark - 1
            look.update(marker=_marker(number), fillstyle=_FILLS[filling], linestyle=dash(dashes))
        else:
            if not repeats:
                again, dashes = divmod(dashes, len(_DASHES))
            look.update(marker=_marker(again - 1), linestyle=dash(dashes))
        return look

    def color(self, number: int) -> dict[str, Any]:
        """Return the style of the legend handle for a color."""
        look = self.of(color=number)
        bare = self.marked > 1 and self.first + self.colored <= len(COLORS)
        return {**look, "marker": ""} if bare else look

    def dash(self, number: int) -> dict[str, Any]:
        """Return the style of the legend handle for a line style."""
        look = self.of(dashes=number)
        bare = self.marked > 1 or self.first + self.colored > len(COLORS)
        return {**look, "color": INK, **({"marker": ""} if bare else {})}

    def mark(self, number: int) -> dict[str, Any]:
        """Return the style of the legend handle for a marker."""
        return {**self.of(mark=number), "color": INK, "fillstyle": "full"}


def _marker(number: int) -> Any:
    return "" if number < 0 else shape(number)
