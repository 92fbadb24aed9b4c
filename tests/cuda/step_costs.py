"""What a step of ``solve`` costs on the stub, between two records."""

import time
from contextlib import contextmanager

import numpy as np

from dectool._solve.execution import _pace, _program

COSTS = ("launches", "waits", "host bytes", "host ms")
WARMUP = 4

_steps = []


def read_costs():
    """Return the :data:`COSTS` of this process so far."""
    from tests.cuda.stub import kernels

    counters = kernels.read_counters()
    seconds = time.thread_time() - kernels.read_emulation_time()
    return np.array([counters.launches, counters.waits, counters.host_bytes, 1e3 * seconds])


def metered(step):
    """Return a function that takes a step, and keeps its costs."""

    def call(*args):
        before = read_costs()
        result = step(*args)
        _steps.append(read_costs() - before)
        return result

    return call


def _by_steps(comm, step, *args, **named):
    _pace.by_steps(comm, metered(step), *args, **named)


def _count_faults():
    from tests.cuda.stub import kernels

    counters = kernels.read_counters()
    return counters.races + counters.skipped_kernels


def _start(comm):
    _steps.clear()
    _program.by_steps = _by_steps
    return _count_faults()


def _stop(comm, warmup=WARMUP):
    _program.by_steps = _pace.by_steps
    return _count_faults(), np.mean(_steps[warmup:] or np.zeros((1, len(COSTS))), axis=0)


@contextmanager
def meter_steps(warmup=WARMUP):
    """Yield a dict that gets the costs of a step in this process at the end of the block."""
    costs = {}
    _start(None)
    try:
        yield costs
    finally:
        costs.update(zip(COSTS, _stop(None, warmup)[1].tolist(), strict=True))


def measure(cluster, run):
    """Return the result of a run without races, and each cost per step, of the dearest rank."""
    faults_before = cluster.run(_start).values
    result = run()
    faults, costs = zip(*cluster.run(_stop).values, strict=True)
    assert list(faults) == list(faults_before)
    costs = dict(zip(COSTS, np.max(costs, axis=0).tolist(), strict=True))
    assert costs["launches"] > 0
    return result, costs
