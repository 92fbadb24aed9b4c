"""The table of named columns that ``History`` and ``Curves`` share."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from dectool._display._html import table_of
from dectool._history_columns import ALIASES, select_numbers
from dectool._utils._optional import require
from dectool._utils._text import nearest
from dectool.errors import ArgumentError

if TYPE_CHECKING:
    import pandas as pd

Column = np.ndarray[Any, Any]

_UsualColumn = Literal[
    "step", "time", "bytes", "objective", "gap", "distance", "grad_norm", "consensus_error"
]
"""What an editor offers without running the code; IPython offers the actual columns."""


class ColumnTable:
    """Metrics by name in ``records``, each with one entry per recorded step."""

    records: dict[str, Column]

    def __len__(self) -> int:
        return len(self["step"])

    def __getitem__(self, column: _UsualColumn | str) -> Column:
        """Return one column; as in plots, "steps", "seconds" and "rounds" name those costs.

        Raises:
            ArgumentError: The column is unknown. The message suggests similar names.
        """
        if column not in self.records and ALIASES.get(column) in self.records:
            column = ALIASES[column]
        self._check_column(column, self.records)
        return self.records[column]

    def _ipython_key_completions_(self) -> list[str]:
        return list(self.records)

    def to_pandas(self) -> pd.DataFrame:
        """Return the records as a DataFrame with one row per recorded step, without arrays.

        Raises:
            MissingDependencyError: pandas is not installed.
        """
        pandas = require("pandas", extra="plot", purpose=f"{type(self).__name__}.to_pandas")
        table: pd.DataFrame = pandas.DataFrame(select_numbers(self.records))
        return table

    @staticmethod
    def _check_column(column: str, known: Collection[str]) -> None:
        if column not in known:
            raise ArgumentError(f"no column {column!r}; {nearest(column, known)}")

    def _to_html_table(self, names: Sequence[str], titles: Sequence[str]) -> str:
        columns = [self[name] for name in names]
        return table_of(titles, len(self), lambda i: [column[i].item() for column in columns])
