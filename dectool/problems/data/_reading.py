"""What the readers of data files share: the record of a read, and errors that name the line."""

from __future__ import annotations

import copy
import math
import os
import unicodedata
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dectool._io._input_files import FilePath
from dectool.errors import DataError


class Column(NamedTuple):
    """A column of a file.

    Attributes:
        name: Name from the header, or "".
        role: "feature", "label", or the reason why it is neither: "index", "empty", "left out".
        kind: "number", "truth" or "text".
    """

    name: str
    role: str
    kind: str


@dataclass(frozen=True)
class Reading:
    """Format of a data file, as given or detected; reader arguments override the detection.

    Attributes:
        file: Name of the file.
        format: "table" or "libsvm".
        compression: "gzip", "bzip2", "xz", "zip" or ``None``.
        encoding: Text encoding.
        delimiter: Name of the character between the cells of a table.
        decimal: The decimal mark.
        header: Line number of the header (1-based); ``None`` if there is none.
        columns: Columns of a table.
        dropped: Number of lines dropped because of missing values.
        notes: Descriptions of what was guessed.
        first_index: The index of a LIBSVM file's first feature; ``None`` if 1 was only assumed.
        last_index: The highest index in such a file.
    """

    file: str
    format: str
    compression: str | None = None
    encoding: str = "utf-8"
    delimiter: str | None = None
    decimal: str = "."
    header: int | None = None
    columns: tuple[Column, ...] = ()
    dropped: int = 0
    notes: tuple[str, ...] = ()
    # The keys of stored runs have only the fields of the constructor.
    first_index: int | None = field(default=None, init=False)
    last_index: int | None = field(default=None, init=False)
    # What other files are read and compared with; see _tables.Shape.
    _decimal_basis: str = field(default="unused", init=False, repr=False)
    _units: tuple[str | None, ...] = field(default=(), init=False, repr=False)
    _na_values: tuple[str, ...] | None = field(default=None, init=False, repr=False)
    _means: tuple[float, ...] = field(default=(), init=False, repr=False, compare=False)

    @property
    def _label(self) -> str:
        """The label column's name in the header, or ""."""
        return next((column.name for column in self.columns if column.role == "label"), "")

    def with_indices(self, first: int | None, last: int) -> Reading:
        """Return the record of a LIBSVM file with the range of its indices."""
        return self._replace(first_index=first, last_index=last)

    def _replace(self, **fields: Any) -> Reading:
        """Return a copy with other values, also for fields that the constructor does not take."""
        reading = copy.copy(self)
        vars(reading).update(fields)
        return reading

    def _list_used(self) -> list[int]:
        """Return the indices of the label column and of the feature columns, in that order."""
        roles = [column.role for column in self.columns]
        return [j for used in ("label", "feature") for j, role in enumerate(roles) if role == used]

    def as_dict(self) -> dict[str, Any]:
        """Return the record as a dictionary for JSON."""
        columns = [column._asdict() for column in self.columns]
        public = {name: value for name, value in vars(self).items() if not name.startswith("_")}
        return {**public, "columns": columns, "notes": list(self.notes)}


def simplify_name(name: str) -> str:
    """Return a name without its case, Unicode form and trailing periods; a letter stays."""
    plain = unicodedata.normalize("NFKC", name).casefold().rstrip(" .")
    return plain if len(plain) > 1 else name


def at_line(path: FilePath, line: int, what: str, fix: str) -> DataError:
    """Return the error for one line, with file, line number, problem and fix.

    Example:
        >>> print(at_line("a.csv", 3, "column 2 is empty", "fill it or remove the line"))
        a.csv, line 3: column 2 is empty; fill it or remove the line
    """
    return DataError(f"{os.fspath(path)}, line {line}: {what}; {fix}")


def number_fault(text: str) -> str | None:
    """Describe why a string is not a finite number; return None if it is one.

    Example:
        >>> number_fault("1e3"), number_fault("NaN"), number_fault("x1")
        (None, "'NaN', which is not finite", "'x1', which is not a number")
    """
    try:
        value = float(text)
    except ValueError:
        return f"{text.strip()!r}, which is not a number"
    return None if math.isfinite(value) else f"{text.strip()!r}, which is not finite"


def tidy_labels(labels: NDArray[np.float64]) -> NDArray[Any]:
    """Return the labels, as integers if all are integer-valued.

    Example:
        >>> tidy_labels(np.array([1.0, -1.0]))
        array([ 1, -1])
    """
    whole = (labels == np.floor(labels)).all() and np.abs(labels).max(initial=0.0) < 2.0**53
    return labels.astype(np.int64) if whole else labels
