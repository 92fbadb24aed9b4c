"""Command-line options for the format of a data file."""

from __future__ import annotations

from typing import Annotated, Any, NamedTuple

from dectool._tables import DELIMITERS
from dectool.cli._options import make_option
from dectool.errors import ArgumentError

_DELIMITERS = {name: mark for mark, name in DELIMITERS.items()}
_DELIMITERS |= {"space": " ", "whitespace": " ", "pipe": "|", "\\t": "\t"}
_ANSWERS = {"yes": True, "true": True, "no": False, "false": False}

Label = Annotated[
    str | None,
    make_option(
        "NAME|first|last|N",
        "Label column; default: a column named label, target or similar, otherwise the last.",
    ),
]
Features = Annotated[
    str | None,
    make_option(
        "COLUMNS|N", "Feature columns, such as age,3,5-8; for sparse data, the number of features."
    ),
]
Delimiter = Annotated[
    str | None,
    make_option(
        "MARK", "comma, semicolon, tab, bar, spaces, or another character; default: auto-detected."
    ),
]
Decimal = Annotated[
    str | None, make_option("MARK", "Decimal mark ('.' or ','); default: auto-detected.")
]
Header = Annotated[
    str | None,
    make_option("yes|no", "Whether the first line contains column names; default: auto-detected."),
]
Gaps = Annotated[
    str,
    make_option(
        "error|drop|mean|NUMBER",
        "How to handle missing values: fail, drop the row, or impute the mean or a number.",
        "--gaps",
    ),
]
NaValues = Annotated[
    str | None,
    make_option(
        "CELLS",
        "The cells that are missing among names, such as None,?; '' keeps every name.",
        "--na-values",
    ),
]
Categories = Annotated[
    str, make_option("error|one-hot", "How to handle categorical (string) features.")
]
Encoding = Annotated[
    str | None, make_option("NAME", "Text encoding, such as cp1252 or utf-16; default: UTF-8.")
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
    encoding: str | None = None
    na_values: str | None = None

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
            "na_values": None if self.na_values is None else _split_list(self.na_values),
            "categories": self.categories,
            "encoding": self.encoding,
        }


def _split_list(text: str) -> list[str]:
    return [part.strip() for part in text.split(",") if part.strip()]
