"""Axes, their labels and units."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import TYPE_CHECKING, Any

from dectool._utils._optional import require
from dectool._utils._text import FILE_TITLES

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_DOLLAR = re.compile(r"(?<!\\)\$")
_PAIR = re.compile(r"(?<!\\)\$(.*?)(?<!\\)\$", re.DOTALL)
_MANY_DIGITS = 5
"""The power of ten from which the ticks of a horizontal axis would touch."""
_LABELS = {
    "step": "step",
    "time": "time [s]",
    "bytes": "bytes sent",
    "messages": "messages sent",
    "communication_rounds": "communication rounds",
    "gradients": "gradient evaluations (samples)",
    "gap": r"$f(\bar x) - f(x^*)$",
    "objective": r"$f(\bar x)$",
    "accuracy": "accuracy",
    "grad_norm": r"$\|\nabla f(\bar x)\|$",
    "consensus_error": r"$\|X - 1\bar x^T\|_F$",
    "distance": r"distance to $x^*$",
    "change": r"$\|X^k - X^{k-1}\|_F$",
    "worst_distance": r"$\max_i \|x_i - x^*\|$",
}


def literal(text: str) -> str:
    r"""Escape a string so that matplotlib draws it literally.

    Dollar signs then do not start math text, and a leading underscore does not hide a legend entry.

    Example:
        >>> literal("lr$x$"), literal("_mine")
        ('lr\\$x\\$', ' _mine')
    """
    return f"{' ' * text.startswith('_')}{text}".replace("$", r"\$")


def as_label(text: str) -> str:
    """Return a name with its formulas, in which a leading underscore hides no legend entry."""
    return escape_text(f" {text}" if text.startswith("_") else text)


def escape_text(text: str) -> str:
    r"""Escape the dollar signs of a name, unless they enclose formulas that the user has written.

    Example:
        >>> escape_text("$x^2$"), escape_text("$5"), escape_text("$^$")
        ('$x^2$', '\\$5', '\\$^\\$')
        >>> escape_text("$3 or $12"), escape_text("$k=$10")
        ('\\$3 or \\$12', '$k=$10')
    """
    for title in FILE_TITLES:
        text = text.replace(title, _DOLLAR.sub(r"\\$", title))
    count = len(_DOLLAR.findall(text))
    is_valid = count % 2 == 0 and (count == 0 or _can_typeset(text))
    if not is_valid:
        return _DOLLAR.sub(r"\\$", text)
    return _PAIR.sub(lambda pair: rf"\${pair[1]}\$" if _is_currency(pair) else pair[0], text)


def _is_currency(pair: re.Match[str]) -> bool:
    """Return whether two dollar signs stand for money.

    By Pandoc's rule, a formula has no space inside either sign, and no digit after the second.
    Labels such as "$ x $" and "$k=$10" break that rule, so the text must look like prose too.
    """
    inside = pair[1]
    after = pair.string[pair.end() :]
    is_spaced = inside != inside.strip() or inside.endswith(("(", "[", "/"))
    if re.search(r"[\\^{]", inside) or not (is_spaced or after[:1].isdigit()):
        return False
    are_prices = all(re.match(r" ?\.?\d", text) for text in (inside, after))
    return are_prices or ("=" not in inside and bool(re.search(r"[^\W\d_]{2}", inside)))


def _can_typeset(text: str) -> bool:
    if require("matplotlib", extra="plot", purpose="drawing").rcParams["text.usetex"]:
        return True
    from matplotlib.mathtext import MathTextParser

    try:
        for line in filter(_DOLLAR.search, text.splitlines()):
            MathTextParser("path").parse(line)
    except ValueError:
        return False
    return True


def new_axes() -> Axes:
    """Create axes in a new figure whose PDF files embed TrueType fonts.

    Raises:
        MissingDependencyError: matplotlib is not installed.
    """
    return new_figure().add_subplot()


def new_figure(**options: Any) -> Figure:
    """Create an empty figure whose PDF files embed TrueType fonts; options go to matplotlib."""
    pyplot = require("matplotlib.pyplot", extra="plot", purpose="drawing")
    from dectool.plotting._figure import TrueTypeFigure

    figure: Figure = pyplot.figure(layout="constrained", FigureClass=TrueTypeFigure, **options)
    return figure


def label_axes(axes: Axes, x: str, y: str, replaced: Collection[str] = ()) -> None:
    """Label both axes with their columns; those that the user has replaced keep their names."""
    labels = {name: label for name, label in _LABELS.items() if name not in replaced}
    axes.set_xlabel(labels.get(x, as_label(x)))
    axes.set_ylabel(labels.get(y, as_label(y)))
    if x == "bytes":
        show_bytes(axes.xaxis)
    else:
        _shorten_counts(axes)
    if y == "bytes":
        show_bytes(axes.yaxis)


def _shorten_counts(axes: Axes) -> None:
    """Factor a power of ten out of large ticks, which are wider than matplotlib expects."""
    from matplotlib.ticker import ScalarFormatter

    if type(formatter := axes.xaxis.get_major_formatter()) is ScalarFormatter:
        formatter.set_powerlimits((-_MANY_DIGITS, _MANY_DIGITS))


def show_bytes(axis: Any) -> None:
    """Label the ticks of an axis in kB, MB and so on; call this after setting its scale."""
    from matplotlib.ticker import EngFormatter

    from dectool.plotting._ticks import LogBytes

    if axis.get_scale() == "log":
        axis.set_major_formatter(LogBytes())
        axis.set_minor_formatter(LogBytes(minor_thresholds=(1.5, 0.6)))
    else:
        # Labels with units are wider than matplotlib expects, so use fewer ticks.
        axis.get_major_locator().set_params(nbins=5)
        axis.set_major_formatter(EngFormatter(unit="B"))
