"""Result of :func:`dectool.compare`: its runs, their ranking, figures and a report."""

from dectool.comparison._comparison import Comparison
from dectool.comparison._run import Run
from dectool.comparison.verdict._ranking import Ranking, Standing

__all__ = ["Comparison", "Ranking", "Run", "Standing"]
