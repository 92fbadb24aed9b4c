"""The matrices of a step on many graphs, from one extraction.

Most steps use their graph only in ``neighbor_allreduce``. Cut open there, a step is one linear map
from its input u and the received values r_j to its result and the sent values v_j:

    v_j = C_j (u, r_1, ..., r_{j-1}),    result = C (u, r_1, ..., r_m)

Substituting r_j = W v_j in order gives its matrix for any W. This is only a candidate, since a step
can use its graph in other ways; the caller tests it against the real step.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, final

import numpy as np
from scipy import sparse

from dectool._utils._types import Floats
from dectool.algorithms._states import map_leaves
from dectool.communicator import Communicator
from dectool.topology import Topology

Sparse = Any
"""A SciPy array in CSR format."""

_OPERATIONS = ("neighbor_allreduce", "ineighbor_allreduce")


def read_affine(function: Callable[[Floats], Floats], width: int, one: int) -> Sparse:
    """Return the matrix of an affine function; input ``one`` is unused, and stands for 1."""
    constant = function(np.zeros(width))
    # Large probes keep the rounding error of the constant out of the other columns.
    size = 2.0 ** (10 + math.frexp(np.abs(constant).max(initial=1.0))[1])
    columns = np.empty((width, len(constant)))
    for j in range(width):
        columns[j] = (function(size * np.eye(1, width, j)[0]) - constant) / size
    columns[one] = constant
    return sparse.csr_array(columns.T)


@final
class OpenStep:
    """A step whose exchanges are cut open.

    Args:
        comm: The communicator of "stacked" that the step uses.
        step: The step on one graph, as a function of u.
        width: Length of u.
        one: The entry of u that stands for 1.
    """

    def __init__(
        self, comm: Communicator, step: Callable[[Floats], Floats], width: int, one: int
    ) -> None:
        self._comm = comm
        self._width = width
        self._identity = Topology(np.eye(comm.size), name="no edges", require_connected=False)
        self._sent: list[Floats] = []
        self._received: Floats | None = None

        def evaluate(inputs: Floats) -> Floats:
            self._sent = []
            self._received = inputs[width:]
            result = step(inputs[:width])
            return np.concatenate([*self._sent, result])

        with self._intercept():
            step(np.zeros(width))
            self._sizes = [len(value) for value in self._sent]
            self._matrix = read_affine(evaluate, width + sum(self._sizes), one)

    def close(self, graphs: Sequence[Topology]) -> Sparse:
        """Return the matrices of the step on these graphs, one below the other."""
        mixing = sparse.block_diag([graph.W for graph in graphs], format="csr")
        each = sparse.eye_array(len(graphs))
        received: list[Sparse] = []

        def substitute(rows: Sparse) -> Sparse:
            start = self._width
            total = sparse.vstack([rows[:, :start]] * len(graphs), format="csr")
            for size, value in zip(self._sizes, received, strict=False):
                total += sparse.kron(each, rows[:, start : start + size], format="csr") @ value
                start += size
            return total

        row = 0
        for size in self._sizes:
            W = sparse.kron(mixing, sparse.eye_array(size // self._comm.size), format="csr")
            received.append(W @ substitute(self._matrix[row : row + size]))
            row += size
        return substitute(self._matrix[row:])

    def factorize(self) -> tuple[Sparse, Sparse] | None:
        """Return B and C, with which the step is affine in W; see ``_law_moments``.

        Returns:
            ``None`` if an exchange depends on another.
        """
        total = sum(self._sizes)
        if self._matrix[:total, self._width :].nnz:
            return None
        # A value is stored by rank; each block gets one of its numbers from every rank.
        order = np.arange(total)
        for part in np.split(order, np.cumsum(self._sizes[:-1], dtype=np.int64)):
            part[:] = part.reshape(self._comm.size, -1).T.flatten()
        return self._matrix[total:, self._width :][:, order], self._matrix[order][:, : self._width]

    @contextmanager
    def _intercept(self) -> Iterator[None]:
        for name in _OPERATIONS:
            setattr(self._comm, name, partial(self._exchange, getattr(self._comm, name)))
        try:
            yield
        finally:
            for name in _OPERATIONS:
                delattr(self._comm, name)

    def _exchange(self, operation: Any, x: Any, topology: Any = None, **options: Any) -> Any:
        is_other = topology is not None and topology is not self._comm.topology
        if is_other or any(value is not None for value in options.values()):
            return operation(x, topology, **options)
        return operation(map_leaves(self._replace, x), self._identity)

    def _replace(self, sent: Any) -> Any:
        if not isinstance(sent, np.ndarray):
            return sent
        start = sum(map(len, self._sent))
        self._sent.append(sent.flatten())
        if self._received is None:
            return sent
        return self._received[start : start + sent.size].reshape(sent.shape)
