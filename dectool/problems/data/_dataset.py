"""The dataset class: features, labels, and their names."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray
from scipy import sparse

from dectool.errors import ArgumentError
from dectool.problems._arrays import IndexArray
from dectool.problems.data._labels import label_array
from dectool.problems.data._matrix import MatrixLike, real_matrix, scale_columns


@dataclass(frozen=True, eq=False, repr=False)
class Dataset:
    """Features and labels of m samples.

    Args:
        X: Features, (m, d); a read-only float64 copy is kept. A sparse SciPy matrix stays sparse,
            as a ``csr_array`` with sorted indices; one that is read-only is not copied.
        y: Labels or targets, (m,).
        name: Name of the dataset.
        classes: Names of the classes in the order of the sorted labels; empty for regression.
        features: Names of the d features, or empty.
        reading: Detected format of the source file.

    Raises:
        ArgumentError: The shapes do not match, or an entry is not finite.

    Example:
        >>> Dataset([[1.0, 2.0], [3.0, 4.0]], [0, 1], "tiny", ("no", "yes"))
        Dataset(tiny, 2 samples, 2 features, classes: no, yes)
    """

    X: Any
    y: NDArray[Any]
    name: str = "data"
    classes: tuple[str, ...] = ()
    features: tuple[str, ...] = ()
    reading: Any = None

    def __init__(
        self,
        X: MatrixLike,
        y: ArrayLike,
        name: str = "data",
        classes: tuple[str, ...] = (),
        features: tuple[str, ...] = (),
        reading: Any = None,
    ) -> None:
        rows = real_matrix(X, "X")
        if len(features) not in (0, rows.shape[1]):
            raise ArgumentError(
                f"features contains {len(features)} names, but X has {rows.shape[1]} columns"
            )
        labels = np.array(label_array(y, rows.shape[0], rows_of="X"))
        labels.flags.writeable = False
        vars(self).update(X=rows, y=labels, name=name, reading=reading)
        vars(self).update(classes=tuple(classes), features=tuple(features))

    def __repr__(self) -> str:
        m, d = self.X.shape
        kinds = f"classes: {', '.join(self.classes)}" if self.classes else "no class names"
        return f"Dataset({self.name}, {m} samples, {d} features, {kinds})"

    def __len__(self) -> int:
        return int(self.X.shape[0])

    def take(self, rows: int | slice | IndexArray | list[int]) -> Dataset:
        """Return a subset of the samples.

        Args:
            rows: A number of leading samples, a slice, indices, or a boolean mask (m,).

        Raises:
            ArgumentError: ``rows`` is out of range, or no sample is selected.

        Example:
            >>> len(Dataset([[1.0], [2.0], [3.0]], [0, 1, 0]).take(2))
            2
        """
        if isinstance(rows, int | np.integer):
            if not 1 <= rows <= len(self):
                raise ArgumentError(f"rows={rows} is out of range: {self.name} has {len(self)}")
            rows = slice(int(rows))
        try:
            X, y = self.X[rows], self.y[rows]
        except IndexError as error:
            raise ArgumentError(f"rows is not a valid index for {self.name}: {error}") from error
        if X.shape[0] == 0:
            raise ArgumentError(f"rows={rows!r} selects no sample of {self.name}")
        return replace(self, X=X, y=y)

    def standardized(self) -> Dataset:
        """Return the data with every feature standardized to zero mean and unit variance.

        Mean and standard deviation (ddof 0) are computed from the samples in this dataset, so
        select samples first. A constant feature becomes 0.

        Sparse features are scaled but not centered, to preserve sparsity; a constant sparse feature
        is left unchanged.

        Example:
            >>> Dataset([[1.0, 7.0], [3.0, 7.0]], [0, 1]).standardized().X.tolist()
            [[-1.0, 0.0], [1.0, 0.0]]
        """
        if sparse.issparse(self.X):
            return replace(self, X=scale_columns(self.X))
        constant = np.ptp(self.X, axis=0) == 0
        scale = np.where(constant, 1.0, self.X.std(axis=0))
        centered = np.where(constant, 0.0, self.X - self.X.mean(axis=0))
        return replace(self, X=centered / scale)
