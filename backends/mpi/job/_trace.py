"""Starts the trace of an MPI job, with the clocks of its hosts aligned."""

from __future__ import annotations

from collections.abc import Sequence
from time import perf_counter

from dectool.backends._jobs._trace import TraceRecorder
from dectool.backends.mpi.messages._engine import MPIEngine
from dectool.backends.mpi.messages._objects import post_object, receive_objects

_CLOCK = ("clock",)
_ROUND_TRIPS = 8


def start_recording(engine: MPIEngine, node: Sequence[int]) -> None:
    """Start this rank's trace, and measure its clock's offset from rank 0's; collective.

    The program and the progress thread share one recorder. ``node`` has the ranks on this node.
    """
    recorder = engine.recorder = TraceRecorder()
    if engine.progress_thread is not None:
        engine.progress_thread.engine.recorder = recorder
    recorder.offset = _clock_offset(engine, node)


def _clock_offset(engine: MPIEngine, node: Sequence[int]) -> float:
    """Return the clock of rank 0 minus this host's [s], by Cristian's algorithm.

    The error is at most half of the shortest round trip.

    The call is collective. ``node`` has the ranks on this host. The lowest of them, the leader,
    times round trips to rank 0 and passes the offset on to the others.
    """
    rank = engine.comm.rank
    leader = min(node)
    samples = []
    if rank == 0:
        # Every rank names its leader, so that rank 0 knows whose round trips to answer.
        leaders = receive_objects(engine, range(1, engine.comm.size), _CLOCK)
        for other in sorted(set(leaders) - {0}):
            for _ in range(_ROUND_TRIPS):
                receive_objects(engine, [other], _CLOCK)
                post_object(engine, perf_counter(), other, _CLOCK)
    else:
        post_object(engine, leader, 0, _CLOCK)
        if rank != leader:
            return float(receive_objects(engine, [leader], _CLOCK)[0])
        for _ in range(_ROUND_TRIPS):
            before = perf_counter()
            post_object(engine, None, 0, _CLOCK)
            (remote,) = receive_objects(engine, [0], _CLOCK)
            after = perf_counter()
            samples.append((after - before, remote - (before + after) / 2))
    # Samples are (round-trip time, offset), so this takes the fastest. Rank 0 has none.
    _, offset = min(samples, default=(0.0, 0.0))
    for other in set(node) - {rank}:
        post_object(engine, offset, other, _CLOCK)
    return float(offset)
