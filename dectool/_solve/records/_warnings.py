"""The warnings for records that may mislead, given at the end of a run."""

from __future__ import annotations

import numpy as np

from dectool._history_columns import COSTS, has_negative_gap
from dectool._solve.records._records import Records
from dectool.history import History


def list_doubts(records: Records, history: History) -> list[str]:
    """Return the warnings for a negative gap, and for a stop rule that has ended a run at once."""
    about = history.about
    messages = []
    if records.optimum and "gap" not in records.metrics and has_negative_gap(history.records):
        messages.append(
            f"the gap falls to {np.nanmin(history['gap']):.3g}, so the optimum of "
            f"{about['problem']} is no minimizer of f, but perhaps a saddle point or a "
            "local minimum. Judge the run by 'distance', which your own metric may replace"
        )
    elif records.has_stopped_falsely():
        messages.append(
            f"{about['algorithm']} has stopped at step 0 with a gap of "
            f"{history.last['gap']:.3g}, but at distance {history.last['distance']:.3g} from "
            "the optimum. The gap of a game can be 0 far from its saddle point; stop by "
            "'distance' or 'grad_norm' instead"
        )
    costs = [name for name in records.limits if name in COSTS]
    if costs and records.status == "stopped" and len(records.rows) == 1:
        name = costs[0]
        messages.append(
            f"stop={dict(records.limits)} has ended the run at its first record, because it "
            "asks for values at or below these, and a cost only grows. For a budget, pass "
            f"stop=lambda record: record[{name!r}] >= {records.limits[name]}"
        )
    return messages
