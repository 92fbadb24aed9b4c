"""Command-line options for the format of a data file."""

from __future__ import annotations

from typing import Annotated, Any, NamedTuple

import typer

from dectool.errors import ArgumentError
from dectool.tables import DELIMITERS

_DELIMITERS = {name: mark for mark, name in DELIMITERS.items()}
_DELIMITERS |= {"space": " ", "whitespace": " ", "pipe": "|", "\\t": "\t"}
_ANSWERS = {"yes": True, "true": True, "no": False, "false": False}

Label = Annotated[
    str | None,
    typer.Option(
        metavar="NAME|first|last|N",
        help="Label column; default: a column named label, target or similar, otherwise the last.",
        show_default=False,
    ),
]
Features = Annotated[
    str | None,
    typer.Option(
        metavar="COLUMNS|N",
        help="Feature columns, such as age,3,5-8; for sparse data, the number of features.",
        show_default=False,
    ),
]
Delimiter = Annotated[
    str | None,
    typer.Option(
        metavar="MARK",
        help="comma, semicolon, tab, bar, spaces, or another character; default: auto-detected.",
        show_default=False,
    ),
]
Decimal = Annotated[
    str | None,
    typer.Option(metavar="MARK", help="Decimal mark ('.' or ','); default: auto-detected."),
]
Header = Annotated[
    str | None,
    typer.Option(
        metavar="yes|no",
        help="Whether the first line contains column names; default: auto-detected.",
        show_default=False,
    ),
]
Gaps = Annotated[
    str,
    typer.Option(
        "--gaps",
        metavar="error|drop|mean|NUMBER",
        help="How to handle missing values: fail, drop the row, or impute the mean or a number.",
    ),
]
Categories = Annotated[
    str, typer.Option(metavar="error|one-hot", help="How to handle categorical (string) features.")
]


class FileOptions(NamedTuple):
    """Format options of a data file; ``None`` means auto-detect."""

    label: str | None = None
    features: str | None = None
    delimiter: str | None = None
    decimal: str | None = None
    header: str | None = None
    gaps: str = "error"
    categories: str = "error"

    def arguments(self) -> dict[str, Any]:
        r"""Return the options as arguments of :func:`dectool.problems.load_data`.

        Raises:
            ArgumentError: An option has an unknown value.

        Example:
            >>> given = FileOptions(label="first", delimiter="tab").arguments()
            >>> given["label_column"], given["delimiter"]
            ('first', '\t')
        """
        delimiter = self.delimiter
        if delimiter is not None and len(delimiter) != 1:
            delimiter = _DELIMITERS.get(delimiter.lower())
            if delimiter is None:
                raise ArgumentError(
                    f"--delimiter {self.delimiter!r} must be one character, or one of "
                    f"{', '.join(DELIMITERS.values())}"
                )
        if self.header is not None and self.header.lower() not in _ANSWERS:
            raise ArgumentError(f"--header {self.header} must be yes or no")
        gaps: str | float = self.gaps
        if gaps not in ("error", "drop", "mean"):
            try:
                gaps = float(gaps)
            except ValueError:
                raise ArgumentError(
                    f"--gaps {gaps} must be error, drop, mean or a number"
                ) from None
        return {
            "label_column": self.label,
            "features": None if self.features is None else _split_list(self.features),
            "delimiter": delimiter,
            "decimal": self.decimal,
            "header": None if self.header is None else _ANSWERS[self.header.lower()],
            "missing": gaps,
            "categories": self.categories,
        }


def _split_list(text: str) -> list[str]:
    return [part.strip() for part in text.split(",") if part.strip()]
