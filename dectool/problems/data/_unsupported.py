"""Recognition of JSON datasets, which would otherwise be misread as tables."""

from __future__ import annotations

import json
import re
from contextlib import suppress

from dectool._io._source import Source
from dectool.errors import DataError

_HEAD = 1 << 16
"""Number of characters from which JSON is recognized."""
_JSON = re.compile(r'(\[\s*)?\{\s*"[^"]*"\s*:|\[\s*\[\s*[-\d"\[]')
_LEAF = re.compile(r'"(users|num_samples|hierarchies)"\s*:\s*\[|"user_data"\s*:\s*\{')


def check_not_json(source: Source) -> None:
    """Raise a ``DataError`` that names the format if a file is JSON or JSON Lines."""
    with source.text() as stream:
        head = stream.read(_HEAD).lstrip()
    if not _JSON.match(head):
        return
    line = head.partition("\n")[0].rstrip()
    with suppress(ValueError, RecursionError):
        _, end = json.JSONDecoder().raw_decode(line)
        if end < len(line):
            return  # a table whose first cell is JSON
    if _LEAF.search(head):
        raise DataError(
            f"{source.name} is in LEAF's JSON format, not a table or a LIBSVM file; read it with "
            "json.load, concatenate the 'x' and the 'y' of the users in 'user_data', and pass "
            "them to a problem with one array of row indices per user, as in "
            "problems.SoftmaxRegression(X, y, partition=indices)"
        )
    raise DataError(
        f"{source.name} is JSON, not a table or a LIBSVM file; convert it with "
        "pandas.read_json(path).to_csv('data.csv', index=False), where JSON Lines needs "
        "lines=True, or pass its arrays to problems.Dataset"
    )
