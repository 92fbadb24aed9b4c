"""Time and memory of a solve on 20,000 x 47,000 sparse features, dense 7.5 GB.

The shape is that of rcv1, a data set of word counts of news, with random entries. Each case runs in
a process of its own; its peak memory counts, including Python and the libraries.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable

from benchmarks._harness.tables import Row, compare, main

SAMPLES, FEATURES, STORED, RANKS, STEPS = 20_000, 47_000, 74, 16, 100

_CASE = """
import json, resource, sys, time
import numpy as np
from scipy import sparse
import dectool
from dectool import algorithms, problems, topology

m, d, stored, ranks, steps, backend = json.loads(sys.argv[1])
rng = np.random.default_rng(0)
columns = np.sort((d * rng.random((m, stored)) ** 3).astype(np.int32), axis=1)
A = sparse.csr_array(
    (rng.random(m * stored), columns.ravel(), np.arange(0, m * stored + 1, stored)), shape=(m, d)
)
y = A @ rng.standard_normal(d) > 0
begin = time.perf_counter()
p = problems.LogisticRegression(A, y, n=ranks, l2=0.01, bias=True)
lr = 1 / p.L_max
p.optimum
ready = time.perf_counter()
dectool.solve(
    algorithms.EXTRA(lr=lr), p, topology=topology.ring(ranks), steps=steps, record_every=steps,
    backend=backend,
)
end = time.perf_counter()
most = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
print(json.dumps([ready - begin, 1e3 * (end - ready) / steps, most]))
"""


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Solve on both simulated backends."""
    shape = f"{SAMPLES:,} x {FEATURES:,}, {STORED} stored a row"
    rows = []
    for backend in ("stacked", "sim"):
        tell(f"{shape}, {backend}")
        case = json.dumps([SAMPLES, FEATURES, STORED, RANKS, STEPS, backend])
        done = subprocess.run(
            [sys.executable, "-c", _CASE, case], check=True, capture_output=True, text=True
        )
        ready, step, most = json.loads(done.stdout)
        rows += [
            compare(f"{backend}: problem, L and optimum (s)", ready),
            compare(f"{backend}: a step of {RANKS} ranks (ms)", step),
            compare(f"{backend}: largest memory (MiB)", most, at_most=500),
        ]
    return rows, [f"Features: {shape}."]


if __name__ == "__main__":
    main("Sparse features", measure, unit="the unit of each case")
