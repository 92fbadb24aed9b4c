"""Collectives that find one side of a dynamic topology from the other."""

from __future__ import annotations

from typing import Any

import numpy as np

from dectool.compat.bluefog.torch._session import current as _current


def _infer_ranks(ranks: list[int], with_matrix: bool, *, are_sources: bool) -> Any:
    comm = _current().comm
    others = set(range(comm.size)) - {comm.rank}
    assert len(others.intersection(ranks)) == len(ranks), f"{ranks} must be distinct other ranks"
    named = comm.allgather(np.isin(range(comm.size), ranks))
    found = np.flatnonzero(named[:, comm.rank]).tolist()
    A = np.eye(comm.size) + (named.T if are_sources else named)
    return (found, A / A.sum(axis=0)) if with_matrix else found


def InferSourceFromDestinationRanks(
    dst_ranks: list[int], construct_adjacency_matrix: bool = False
) -> Any:
    """Return the ranks that send to this one, and optionally the matrix of uniform weights."""
    return _infer_ranks(dst_ranks, construct_adjacency_matrix, are_sources=False)


def InferDestinationFromSourceRanks(
    src_ranks: list[int], construct_adjacency_matrix: bool = False
) -> Any:
    """Return the ranks that receive from this one, and optionally the matrix of uniform weights."""
    return _infer_ranks(src_ranks, construct_adjacency_matrix, are_sources=True)
