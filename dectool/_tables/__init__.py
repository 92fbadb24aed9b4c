"""Readers of delimited text files, as written by spreadsheets, pandas, R or by hand."""

from dectool._tables._cells import TRUTHS, is_missing, marks, number
from dectool._tables._dialect import Shape, shape
from dectool._tables._lines import DELIMITERS, Record, find_delimiter, preamble, records
from dectool._tables._read import Columns, read

__all__ = [
    "DELIMITERS",
    "TRUTHS",
    "Columns",
    "Record",
    "Shape",
    "find_delimiter",
    "is_missing",
    "marks",
    "number",
    "preamble",
    "read",
    "records",
    "shape",
]
