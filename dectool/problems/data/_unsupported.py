"""Recognition of datasets in unsupported formats, which would otherwise be misread as tables."""

from __future__ import annotations

import itertools
import json
import re
from contextlib import suppress

from dectool._io._input_files import Source
from dectool.errors import DataError

_HEAD = 1 << 16
"""Number of characters from which JSON is recognized."""
_JSON = re.compile(r'(\[\s*)?\{\s*"[^"]*"\s*:|\[\s*\[\s*[-\d"\[]')
_LEAF = re.compile(r'"(users|num_samples|hierarchies)"\s*:\s*\[|"user_data"\s*:\s*\{')
_SPARSE = re.compile(
    r"(?P<labels>[^\s:,;]+(?:, ?[^\s:,;]+)*)?(?P<pairs>(?:(?:^|\s+)(?:qid|\d+):[^\s:,;]+)*)"
)
"""A line of a LIBSVM file with any number of labels."""
_SIZES = re.compile(r"\d+ \d+ \d+")
"""The numbers of samples, features and labels, with which multi-label files may start."""
_LINES = 50
ONE_LABEL = (
    "multi-label data are not supported, since a sample has one label: read the file with "
    "sklearn.datasets.load_svmlight_file(path, multilabel=True), and pass one label per sample "
    "to problems.Dataset"
)


def check_one_label(source: Source) -> None:
    """Raise a ``DataError`` if a file has LIBSVM's pairs, but several labels or none in a line."""
    with source.text() as stream:
        head = [line.partition("#")[0].strip() for line in itertools.islice(stream, _LINES)]
    matches = {
        line: _SPARSE.fullmatch(text)
        for line, text in enumerate(head, start=1)
        if text and not (line == 1 and _SIZES.fullmatch(text))
    }
    parsed = {line: match for line, match in matches.items() if match}
    labels = {line: match["labels"] or "" for line, match in parsed.items()}
    pairs = max((match["pairs"].count(":") for match in parsed.values()), default=0)
    # A table may end in a time, as in "3,Mon 10:30".
    is_numeric = all(re.fullmatch(r"[-+\d, ]*", label) for label in labels.values())
    if len(parsed) < len(matches) or pairs < (1 if is_numeric else 2):
        return
    for line, label in labels.items():
        if "," in label:
            raise DataError(f"{source.name}, line {line}: the label is {label!r}; {ONE_LABEL}")
    for line, label in labels.items():
        if not label:
            raise DataError(
                f"{source.name}, line {line}: it starts with {head[line - 1].split()[0]!r}, so it "
                "lacks the label; a line must start with its label"
            )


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
