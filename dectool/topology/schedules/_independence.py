"""Tests of whether the steps of a schedule are independent and identically distributed (IID).

Each test that rejects has a tail bound for every distribution, however rare some graphs are.
Together they reject IID steps with a probability below 2e-6.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from dectool.topology._edges import Floats, Ints
from dectool.topology._topology import Topology

_LOG_LEVEL = math.log(1e-11)
"""Bound on a false rejection by one comparison; there are fewer than 100,000 of them."""
_TESTED = 4000
"""Largest number of steps that are tested."""
_FEATURES = 128
_COMMON = 12
"""Number of graphs whose occurrences are tested individually."""


def find_dependence(graphs: Sequence[Topology], draws: Ints) -> str | None:
    """Describe evidence that the steps ``graphs[draws[k]]`` are not IID; None if there is none."""
    draws = draws[:_TESTED]
    graphs = graphs[: int(draws.max()) + 1]
    # Differences of IID steps have random signs. No period divides both offsets.
    differences = [
        features[:offset] - features[offset : 2 * offset]
        for features in _list_features(graphs, draws)
        for offset in (len(draws) // 2, len(draws) // 2 - 1)
    ]
    if any(map(_has_drift, differences)):
        return "early and late steps have different distributions"
    common = np.argsort(-np.bincount(draws), kind="stable")[:_COMMON]
    lags = [
        *map(_find_correlation, differences),
        *(_find_recurrence((draws == index).astype(np.float64)) for index in common),
        _find_period(draws),
    ]
    lag = min(filter(None, lags), default=None)
    return None if lag is None else f"step k + {lag} is correlated with step k"


def score_persistence(graphs: Sequence[Topology], draws: Ints) -> float:
    """Return the correlation of consecutive steps, in standard deviations of that of IID steps.

    This approximate test finds a weak Markov dependence that the tail bounds miss.
    """
    scores = [0.0]
    for features in _list_features(graphs, draws):
        centered = features - features.mean(axis=0)
        if np.abs(centered).max() > 1e-9:
            terms = (centered[1:] * centered[:-1]).sum(axis=1)
            # For rare graphs, either estimate of the sum's variance can be far too small.
            variance = max(terms @ terms, np.square(centered.T @ centered).sum() / len(draws))
            scores.append(abs(terms.sum()) / math.sqrt(variance))
    return max(scores)


def _list_features(graphs: Sequence[Topology], draws: Ints) -> list[Floats]:
    """Return the sketches of the drawn graphs' weights, (steps, b), and the traces, (steps, 1)."""
    # What all links have in common is too weak to show among the single weights.
    traces = np.array([[graph.W.trace()] for graph in graphs])
    return [np.array([*map(_sketch, graphs)])[draws], traces[draws]]


def _sketch(graph: Topology) -> Floats:
    """Return a count sketch of W, which roughly preserves inner products."""
    W = graph.W
    flat_indices = np.repeat(np.arange(graph.size), np.diff(W.indptr)) * graph.size + W.indices
    hashes = flat_indices.astype(np.uint64) + np.uint64(1)
    for _ in range(2):
        hashes *= np.uint64(0x9E3779B97F4A7C15)
        hashes ^= hashes >> np.uint64(32)
    bins = (hashes % np.uint64(2 * _FEATURES)).astype(np.int64)
    sums = np.bincount(bins, W.data, 2 * _FEATURES)
    differences = sums[:_FEATURES] - sums[_FEATURES:]
    return np.asarray(differences, np.float64)


def _is_one_sided(terms: Floats) -> bool:
    """Return whether a sum is too large for terms with random signs, by Hoeffding's inequality."""
    return bool(terms.sum() ** 2 > 2.0 * (math.log(2.0) - _LOG_LEVEL) * (terms @ terms))


def _has_drift(differences: Floats) -> bool:
    """Return whether some of the differences share a direction that is chosen from the others."""
    chooses = np.random.default_rng(0).random(len(differences)) < 0.25
    return _is_one_sided(differences[~chooses] @ differences[chooses].sum(axis=0))


def _find_correlation(differences: Floats) -> int | None:
    """Return the first lag at which the differences are correlated."""
    products = differences @ differences.T
    lags = range(1, len(products))
    return next((lag for lag in lags if _is_one_sided(products.diagonal(lag).copy())), None)


def _find_period(draws: Ints) -> int | None:
    """Return the period of a graph that occurs at equal distances throughout, however rarely.

    Of the C(K, m) ways to place m events among K steps, fewer than (K / m)² do that for m > 3.
    """
    steps = len(draws)
    counts = np.bincount(draws)
    for index in np.flatnonzero((counts > 3) & (2 * counts <= steps)):
        events = int(counts[index])
        occurrences = np.flatnonzero(draws == index)
        period = int(occurrences[1] - occurrences[0])
        if not np.array_equal(occurrences, np.arange(occurrences[0] % period, steps, period)):
            continue
        candidates = int(np.count_nonzero(counts == events))
        if 10**6 * candidates * (steps // events) ** 2 < math.comb(steps, events):
            return period
    return None


def _find_recurrence(occurs: Floats) -> int | None:
    """Return the first lag after which a rare event, marked by ones, recurs too often.

    Among K steps in random order, c of m events have a successor at a given lag with a
    probability of at most C(m, c) (m / (K - m))^c.
    """
    from scipy.special import gammaln

    if occurs.mean() > 0.5:
        occurs = 1.0 - occurs
    events = occurs.sum()
    if not events:
        return None
    pairs = np.correlate(occurs, occurs, "full")[len(occurs) :]
    choices = gammaln(events + 1) - gammaln(pairs + 1) - gammaln(events - pairs + 1)
    lags = np.flatnonzero(choices + pairs * math.log(events / (len(occurs) - events)) < _LOG_LEVEL)
    return int(lags[0]) + 1 if len(lags) else None
