"""Traces of real processes have the messages of the simulator and a gapless timeline."""

from __future__ import annotations

from collections import Counter
from itertools import pairwise

import numpy as np
import pytest

import dectool
from dectool.backends._jobs._trace import TraceRecorder, merged_trace


def program(comm):
    for size in (5, 5, 5, 5, 70_000):
        x = np.ones(size)
        request = comm.iallreduce(x)
        comm.neighbor_allreduce(x)
        request.wait()
        comm.allreduce(x)
        comm.broadcast(x, 1)
    comm.split(comm.rank % 2).alltoall(np.ones((2, 3)))
    with comm.window(x, "w") as window:
        window.put()
        window.fence()
        window.update()


def check_trace(cluster, **options):
    real = dectool.run(program, 4, backend=cluster, trace=True, **options)
    simulated = dectool.run(program, 4, trace=True, **options)

    def messages(trace):
        # The backends set up and acknowledge windows with different small messages.
        data = (m for m in trace.messages if "window" not in m.operation or m.nbytes > 1000)
        return Counter((m.source, m.dest, m.nbytes, m.operation) for m in data)

    assert messages(real.trace) == messages(simulated.trace)
    assert len(real.trace.messages) == real.messages
    assert sum(m.nbytes for m in real.trace.messages) == real.bytes
    assert all(0 <= m.start <= m.arrival for m in real.trace.messages)
    assert {use[:2] for use in real.trace.uses} == {use[:2] for use in simulated.trace.uses}
    assert {span.kind for span in real.trace.spans} == {"compute", "wait", "background"}
    for rank, seconds in enumerate(real.trace.breakdown()):
        spans = [s for s in real.trace.spans if s.rank == rank and s.kind != "background"]
        assert all(a.start < a.end == b.start for a, b in pairwise(spans))
        assert sum(seconds.values()) == pytest.approx(real.trace.duration)


@pytest.mark.slow
def test_the_trace_has_the_messages_of_the_simulator(cluster):
    check_trace(cluster)
    assert cluster.run(lambda comm: None).trace is None


def test_clocks_of_different_hosts_are_aligned():
    first, second = TraceRecorder(), TraceRecorder()
    first.start, first.end = 10.0, 13.0
    first.sends += [(1, ("a",), None, 11.0), (1, ("a",), 8, 12.0)]
    second.start, second.end, second.offset = 510.0, 514.0, -500.0
    second.arrivals += [((0,), ("a",), 511.5), ((0,), ("a",), 512.5)]
    second.spans += [("wait", 511.5, 512.0, "nested"), ("wait", 511.0, 512.5, "wait for 0")]
    trace = merged_trace([first, second])
    assert trace.messages == [(0, 1, 8, 2.0, 2.5, "a")]
    assert trace.breakdown()[1] == {"compute": 2.5, "communication": 0.5, "waiting": 1, "idle": 0}
