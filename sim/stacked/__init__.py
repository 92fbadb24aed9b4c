"""The stacked backend: all ranks as rows of one array."""

from dectool.sim.stacked._by_rows import ByRows as ByRows
from dectool.sim.stacked._clock import RowsClock as RowsClock
from dectool.sim.stacked._clocks import Clocks
from dectool.sim.stacked._trees import unstack_tree as unstack_tree

__all__ = ["Clocks"]
