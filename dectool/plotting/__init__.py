"""Figures of histories, comparisons, evidence, topologies and traces.

Plots are usually made with a method, as in ``comparison.plot("gap", "bytes")`` or
``topology.plot()``. Figures created by dectool embed TrueType fonts in PDF and PostScript files, as
journals require. :func:`style` does the same for your own figures, and sizes them to a column:

.. code-block:: python

    with dectool.plotting.style():
        comparison.plot().figure.savefig("methods.pdf")

Matplotlib is imported on first use.
"""

from dectool.plotting._axes import literal, new_axes
from dectool.plotting._curves import draw_comparison, draw_history, draw_training
from dectool.plotting._evidence import draw_evidence
from dectool.plotting._graphs import draw_topology
from dectool.plotting._style import style
from dectool.plotting._trace import draw_trace

__all__ = [
    "draw_comparison",
    "draw_evidence",
    "draw_history",
    "draw_topology",
    "draw_trace",
    "draw_training",
    "literal",
    "new_axes",
    "style",
]
