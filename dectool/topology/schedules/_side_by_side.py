"""The steps of a built-in random schedule for several seeds, as one graph of separate parts.

Rank i of the m-th seed is rank m n + i of that graph. Its weights have the bits of the seed's own
step. A schedule's function may have the method ``side_by_side(count)``, which returns a function
that builds the graph from one generator for each seed. That spares it a graph for each.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
from scipy import sparse

from dectool._seeds._seeding import POOL, create_generators, hash_seeds
from dectool._utils._types import Ints
from dectool.topology._topology import Topology

Draw = Callable[[Iterator[np.random.Generator]], Topology]
"""The result of ``side_by_side``."""


def repeat_indices(indices: Ints, stride: int, count: int) -> Ints:
    """Return some ranks or edges of the first of ``count`` parts, and then those of the others."""
    return (stride * np.arange(count)[:, None] + indices).ravel()


def join_matrices(graphs: Sequence[Topology]) -> sparse.csr_array:
    """Return the block diagonal matrix of graphs of one size, with their entries in order."""
    n = graphs[0].size
    lengths = np.diff([graph.W.indptr for graph in graphs])
    shifts = np.repeat(n * np.arange(len(graphs)), lengths.sum(axis=1))
    columns = np.concatenate([graph.W.indices for graph in graphs]) + shifts
    weights = np.concatenate([graph.W.data for graph in graphs])
    starts = np.append(0, lengths.cumsum())
    return sparse.csr_array((weights, columns, starts), shape=(lengths.size, lengths.size))


def join_steps(makers: Sequence[Any]) -> Callable[[int], Topology]:
    """Return the function of the step k, given those of schedules that differ only in the seed.

    Only the weights and the edges of its graphs have a meaning.
    """
    seeds = [make.seed for make in makers]
    if hasattr(makers[0], "side_by_side") and max(seeds) < 1 << 32:
        draw: Draw = makers[0].side_by_side(len(seeds))
        return lambda k: draw(_create_generators(seeds, k))

    def join(k: int) -> Topology:
        steps = {seed: make(k) for seed, make in dict(zip(seeds, makers, strict=True)).items()}
        W = join_matrices([steps[seed] for seed in seeds])
        return Topology._of_doubly_stochastic(W, "several graphs", "given")

    return join


def _create_generators(seeds: Sequence[int], k: int) -> Iterator[np.random.Generator]:
    """Yield ``np.random.default_rng([seed, k])`` for each seed."""
    entropy = np.zeros((len(seeds), POOL), np.uint32)
    entropy[:, 0] = seeds
    entropy[:, 1] = k
    return create_generators(hash_seeds(entropy), lambda m: np.random.SeedSequence([seeds[m], k]))
