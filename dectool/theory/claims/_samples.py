"""Means of random runs, compared with predictions."""

from __future__ import annotations

import math

import numpy as np
from scipy import sparse

from dectool._utils._types import Floats
from dectool.theory._evidence import Check, Curve
from dectool.topology import Schedule, Topology, from_matrix

DEVIATIONS = 5.0
"""Tolerance for a sample mean, in standard errors.

The false alarm rate is about one in two million for large samples, and one in ten thousand for
twenty samples, whose standard error is only a rough estimate.
"""


def check_mean(quantity: str, samples: Floats, predicted: Floats | float) -> Check:
    """Check the mean of samples, shape (runs, ...), against a prediction.

    The entry that deviates by the most standard errors is reported.
    """
    mean = samples.mean(axis=0)
    error = samples.std(axis=0, ddof=1) / math.sqrt(len(samples))
    error = np.maximum(error, 1e-12)
    away = np.abs(mean - predicted) / error
    return Check.at_most(
        f"{quantity}: mean of {len(samples)} runs, standard errors from the prediction",
        float(np.max(away)),
        DEVIATIONS,
    )


def running_mean(label: str, samples: Floats, predicted: float) -> Curve:
    """Return the curve of the running mean against the number of samples."""
    number = np.arange(1.0, len(samples) + 1.0)
    return Curve(label, number, samples.cumsum() / number, np.full(len(samples), predicted))


def rank_curve(label: str, samples: Floats, predicted: Floats) -> Curve:
    """Return the curve of the mean of samples, shape (runs, ...), by rank (and coordinate)."""
    mean = samples.mean(axis=0).ravel()
    return Curve(label, np.arange(float(len(mean))), mean, np.ravel(predicted))


def run_gossip(schedule: Schedule, x0: Floats, steps: int, runs: int) -> Floats:
    """Run gossip on consecutive segments of a schedule; return shape (runs, steps + 1, n)."""
    iterates = np.empty((runs, steps + 1, len(x0)))
    for run in range(runs):
        iterates[run, 0] = x0
        for k in range(steps):
            iterates[run, k + 1] = schedule.at(run * steps + k).W @ iterates[run, k]
    return iterates


def squares(x: Floats) -> Floats:
    """Return squared distances to the mean over ranks, which are the last axis."""
    return np.asarray(np.square(x - x.mean(axis=-1, keepdims=True)).sum(axis=-1))


def copies(topology: Topology, number: int) -> Topology:
    """Return many disjoint copies of a graph as one topology."""
    W = sparse.block_diag([topology.W] * number, format="csr")
    return from_matrix(W, name=f"{number} times {topology.name}", require_connected=False)
