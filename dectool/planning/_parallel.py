"""Simulates the candidates of a plan, on all cores if they take long."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING

from cloudpickle import dumps

from dectool._utils._cores import simulation_cores
from dectool.backends._jobs._forkserver import preload_libraries
from dectool.backends._jobs._workers import Results, WorkerPool, can_send

if TYPE_CHECKING:
    from dectool.planning._candidates import Candidate
    from dectool.planning._simulation import Scenario

_WORTH = 12.0
"""Remaining work above which processes save more than their imports take [s]."""


def predict_all(
    scenario: Scenario, candidates: Mapping[str, Candidate], advance: Callable[[int, str], None]
) -> Results:
    """Yield the number of each candidate, and a function that returns its prediction.

    The first ones run in this process, and show how long the others will take. A prediction does
    not depend on where it is made.
    """
    jobs = [partial(scenario.predict, *item) for item in candidates.items()]
    # A user's strategy may depend on the state of this process.
    is_portable = not any(one.is_custom for one in candidates.values())
    start = time.process_time()
    for done, name in enumerate(candidates):
        count = min(simulation_cores(), left := len(jobs) - done)
        is_slow = done > 0 and (time.process_time() - start) / done * left > _WORTH
        if is_portable and is_slow and count > 1 and (is_portable := can_send(jobs, dumps)):
            break

        def tell(note: str, done: int = done, name: str = name) -> None:
            advance(done, f"{name.partition('(')[0]}, {note}")

        yield done, partial(jobs[done], tell)
    else:
        return
    with (
        closing(WorkerPool("plan", preload_libraries(type(scenario).__module__))) as workers,
        closing(workers.run(jobs[done:], count)) as results,
    ):
        for finished, (number, result) in enumerate(results, done + 1):
            advance(finished, f"on {count} cores")
            yield done + number, result
