"""The diagonal blocks of the map of an algorithm.

Eigenvalue computation is cubic in the size, so blocks are much cheaper than the full matrix. If the
Hessians commute, variables decouple in their common eigenbasis; if they are all equal, ranks also
decouple, in the eigenbasis of a symmetric W. An orthonormal change of basis preserves eigenvalues,
and blocks are detected from the matrix entries, so an algorithm that couples these variables merely
gets larger blocks.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, final

import numpy as np
from scipy import sparse

from dectool._utils._types import Floats, Ints
from dectool._utils._warnings import warn
from dectool.problems import Problem, Quadratic
from dectool.topology import Schedule

WHOLE = 256
"""Matrices up to this size are fast enough without splitting."""

_NOISE = 1e-13
"""Entries up to this fraction of the largest one are treated as rounding error."""

EIGENVALUE_SECONDS = 4e-9
"""Eigenvalue computation time in seconds per size cubed; measured at size 1,000 on one core."""

LONG = 60.0
"""Nominal time [s] above which a dense matrix is avoided, or announced."""


def split_fields(
    fields: Mapping[str, tuple[int, ...]], s: Floats, *batch: int
) -> dict[str, Floats]:
    """Split the rows of s into the named arrays of a state, with ``batch`` as trailing axes."""
    arrays, start = {}, 0
    for name, shape in fields.items():
        stop = start + math.prod(shape)
        arrays[name] = s[start:stop].reshape((*shape, *batch))
        start = stop
    return arrays


def common_eigenvectors(quadratic: Quadratic) -> tuple[Floats, Floats] | None:
    """Return V and the diagonals of VᵀH_iV, (n, d), or None if the Hessians do not commute."""
    ranks = np.arange(quadratic.size)
    H = np.asarray(quadratic.hessian(np.zeros((quadratic.size, quadratic.dim)), ranks))
    weights = np.random.default_rng(0).uniform(1.0, 2.0, quadratic.size)
    diagonals = np.ascontiguousarray(np.diagonal(H, axis1=1, axis2=2))
    V = np.eye(quadratic.dim)
    if np.count_nonzero(H) > np.count_nonzero(diagonals):
        # The eigenvectors of a generic linear combination diagonalize all commuting Hessians.
        V = np.linalg.eigh(np.tensordot(weights, H, 1))[1]
        turned = V.T @ H @ V
        diagonals = np.ascontiguousarray(np.diagonal(turned, axis1=1, axis2=2))
        off = np.abs(turned - diagonals[:, :, None] * np.eye(quadratic.dim)).max()
        if off > 100 * _NOISE * np.abs(H).max():
            return None
    return V, diagonals


@final
@dataclass(frozen=True, eq=False)
class BasisChange:
    """An orthonormal change of basis for a state: U acts on ranks and V on variables.

    Attributes:
        fields: Names and shapes of the arrays that make up the state.
        U: Shape (n, n).
        V: Shape (d, d).
    """

    fields: Mapping[str, tuple[int, ...]]
    U: Floats | None = None
    V: Floats | None = None

    def into(self, columns: Floats) -> Floats:
        """Transform states, given as columns (N, ...), into this basis."""
        return self._transform(columns, back=False)

    def back(self, columns: Floats) -> Floats:
        """Undo :meth:`into`."""
        return self._transform(columns, back=True)

    def _transform(self, columns: Floats, *, back: bool) -> Floats:
        if self.U is None and self.V is None:
            return columns
        blocks = []
        for block in split_fields(self.fields, columns, -1).values():
            shape = block.shape[:-1]
            for axis, basis in ((0, self.U), (len(shape) - 1, self.V)):
                if basis is not None and len(shape) == 2 and shape[axis] == len(basis):
                    turn = basis if back else basis.T
                    block = np.moveaxis(np.tensordot(turn, block, (1, axis)), 0, axis)
            blocks.append(block.reshape(-1, *columns.shape[1:]))
        return np.concatenate(blocks)


def choose_basis(
    fields: Mapping[str, tuple[int, ...]], quadratic: Problem, schedule: Schedule
) -> BasisChange:
    """Return a basis in which the map of an algorithm should have small blocks."""
    size = sum(math.prod(shape) for shape in fields.values())
    if size <= WHOLE or not isinstance(quadratic, Quadratic):
        return BasisChange(fields)
    found = common_eigenvectors(quadratic)
    if found is None:
        return BasisChange(fields)
    V, curvatures = found
    U = None
    graph = schedule.at(0)
    alike = np.abs(curvatures - curvatures[0]).max() <= _NOISE * np.abs(curvatures).max()
    if alike and schedule.period == 1 and graph.is_symmetric:
        U = np.linalg.eigh(graph.to_dense())[1]
    return BasisChange(fields, U, V if np.count_nonzero(V) > len(V) else None)


def probe_by_variable(apply: Callable[[Floats], Floats], size: int, dim: int) -> Any:
    """Return the sparse matrix of a linear map, or ``None`` if the map couples variables.

    If it does not, one column of unit states probes all ``dim`` variables at once.

    Args:
        apply: Returns the product with columns of shape (size, B).
        size: The length of a state, in which entry k belongs to variable k mod ``dim``.
        dim: The number of variables.
    """
    # Any two variables differ in a bit, so one of these states has the first and lacks the second.
    bits = ((np.arange(size)[:, None] % dim) >> np.arange(dim.bit_length())) & 1
    is_zero = np.hstack([bits == 0, bits == 1])
    # Large states make the rounding error of an affine map's constant negligible.
    response = abs(apply(np.random.default_rng(0).normal(0.0, 1e6, is_zero.shape) * ~is_zero))
    if not response[is_zero].max() <= _NOISE * response.max():
        return None
    found = sparse.coo_array(apply(np.eye(size // dim).repeat(dim, axis=0)))
    columns = found.col * dim + found.row % dim
    return sparse.csr_array((found.data, (found.row, columns)), shape=(size, size))


def find_blocks(matrix: Any) -> list[Ints]:
    """Return the indices, not always contiguous, of each block of a dense or sparse matrix."""
    if matrix.shape[0] <= WHOLE:
        return [np.arange(len(matrix))]
    from scipy.sparse.csgraph import connected_components

    sizes = abs(matrix)
    linked = sparse.csr_array(sizes > _NOISE * sizes.max())
    count, member = connected_components(linked, directed=False)
    order = np.argsort(member, kind="stable")
    return np.split(order, np.cumsum(np.bincount(member, minlength=count))[:-1])


def diagonal_blocks(matrix: Any, turn: BasisChange | None) -> list[tuple[Ints, Floats]]:
    """Return the indices and entries of each block of a matrix, in the basis ``turn``.

    The matrix may be sparse if ``turn`` changes nothing; the blocks are dense.
    """
    if turn is not None:
        matrix = turn.into(turn.into(matrix).T).T
    parts = find_blocks(matrix)
    if not isinstance(matrix, np.ndarray):
        rows = sparse.csr_array(matrix)
        return [(part, rows[part][:, part].toarray()) for part in parts]
    if len(parts) == 1:
        return [(parts[0], matrix)]
    return [(part, matrix[np.ix_(part, part)]) for part in parts]


def visit(matrix: Floats, constant: Floats, s: Floats, turn: BasisChange) -> Iterator[Floats]:
    """Yield the states of s⁺ = M s + c after 0, 1, 3, 7, ... periods, until rest or overflow."""
    yield s
    blocks = diagonal_blocks(matrix, turn)
    s, push = turn.into(s).copy(), turn.into(constant).copy()
    # After more periods, rounding error can grow in the conserved quantities.
    for _ in range(24):
        before = s.copy()
        for part, power in blocks:
            s[part] = power @ s[part] + push[part]
            push[part] += power @ push[part]
        size = float(np.abs(s).max())
        if not (size < 1e100 and np.abs(s - before).max() > 1e-9 * size):
            return
        yield turn.back(s).copy()
        blocks = [(part, power @ power) for part, power in blocks]


def warn_if_slow(size: int, times: int = 1) -> None:
    """Warn if the eigenvalues of a map of this size will take more than a minute."""
    seconds = EIGENVALUE_SECONDS * times * float(size) ** 3
    if seconds > LONG:
        warn(
            f"the iteration matrix has a {size} x {size} block, whose eigenvalues take about "
            f"{max(2, round(seconds / 60))} minutes; it is faster with fewer ranks or variables, "
            "or with Hessians that commute (such as diagonal ones)"
        )
