"""Prints a digest of the iterates and costs of every built-in algorithm, alone and in a study.

Two checkouts give the same output on one machine if these results are bitwise identical.
"""

import hashlib
import warnings

import numpy as np

import dectool
from dectool import algorithms, problems, sim, topology

COLUMNS = ("step", "time", "bytes", "messages", "gradients", "distance", "consensus_error")
RING = topology.ring(6)


def hash_arrays(arrays):
    return hashlib.sha256(b"".join(array.tobytes() for array in arrays)).hexdigest()[:12]


def describe(kind, problem, **options):
    graph = topology.path(6) if "Relay" in kind.__name__ else RING.lazy()
    values = kind.suggested(problem, graph)
    options |= {"network": sim.AlphaBeta(1e-3, 1e5), "compute": sim.Exponential(0.01)}
    options |= {"topology": graph, "steps": 20, "backend": "sim" if kind.asynchronous else None}
    try:
        history = dectool.solve(kind(**values), problem, seed=3, **options)
    except dectool.DectoolError as error:
        return type(error).__name__
    sweep = {"lr": [values["lr"], values["lr"] / 3]} if "lr" in values else None
    study = dectool.compare(
        [kind(**values)], problem, sweep=sweep, seeds=[0, 1], processes=1, **options
    )
    alone = hash_arrays([history.x, *(history[name] for name in COLUMNS)])
    return f"{alone}/{hash_arrays(run.records[name] for run in study for name in COLUMNS)}"


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    A = np.random.default_rng(0).normal(size=(50, 10))
    data = problems.LogisticRegression(A, A[:, 0] > A[::-1, 1], n=6, l2=0.1)
    quadratic = problems.Quadratic.random(6, 10)
    for name, kind in algorithms.ALGORITHMS.items():
        noisy = quadratic.with_noise(0.1) if kind.oracle == "gradient" else quadratic
        print(name, describe(kind, data, batch_size=3, x0=A[:6]), describe(kind, noisy, x0=A[:6]))
