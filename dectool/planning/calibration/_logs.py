"""Recognizes the kind of a log by its content, and reads it."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from typing import Any

from dectool._io._input_files import FilePath, Source
from dectool._utils._warnings import warn
from dectool.errors import DataError
from dectool.planning.calibration import _iperf, _nccl
from dectool.planning.calibration._records import Record

_EXPECTED = "expected the output of nccl-tests (such as all_reduce_perf) or of iperf3"
MAX_CHARACTERS = 256 << 20
_OPENING = re.compile(r'^[ \t]*\{\s*"(start|event|version|start_time|args|results)"', re.MULTILINE)


def read_all(
    paths: Sequence[FilePath], ranks_per_node: int | None, encoding: str | None
) -> list[Record]:
    """Return the records in all logs; one of another operation is skipped, if others remain."""
    records, skipped = list[Record](), []
    for path in paths:
        try:
            records += read(path, ranks_per_node, encoding)
        except _nccl.UnusableError as error:
            skipped.append(str(error))
    if not records:
        raise DataError(skipped[0])
    for reason in skipped:
        warn(f"{reason} (skipped)")
    return records


def read(
    path: FilePath, ranks_per_node: int | None = None, encoding: str | None = None
) -> Sequence[Record]:
    """Return the records in a log.

    Raises:
        DataError: The log is truncated, contradictory or unrelated; names the file and the line.
    """
    source = Source(path, encoding)
    with source.text() as stream:
        file, text = source.name, stream.read(MAX_CHARACTERS + 1).replace("\xa0", " ")
    if len(text) > MAX_CHARACTERS:
        raise DataError(
            f"{file} is larger than {MAX_CHARACTERS >> 20} MiB, the limit for a log; remove the "
            "lines of NCCL_DEBUG, as with grep -v 'NCCL INFO'"
        )
    if not text.lstrip().startswith("{"):
        tests = _nccl.read_text(file, text, ranks_per_node)
        if tests is not None:
            return tests
    found: list[Record] = []
    for line, document in _documents(file, text):
        try:
            if "results" in document:
                found += _nccl.read_json(file, line, document, ranks_per_node)
            elif "start" in document or "error" in document:
                found.append(_iperf.read_json(f"{file}:{line}", document))
        except DataError:
            raise
        except (KeyError, TypeError, AttributeError, ValueError, RecursionError) as error:
            flaw = f"lacks {error}" if isinstance(error, KeyError) else "has an unexpected entry"
            raise DataError(
                f"{file}:{line}: the JSON {flaw}; {_EXPECTED}, run to its end"
            ) from None
    if found:
        return found
    lines = [(k, line.strip()) for k, line in enumerate(text.split("\n"), 1) if line.strip()]
    if not lines:
        raise DataError(f"{file}:1: the file is empty; {_EXPECTED}")
    if _iperf.RESULT.search(text):
        return _iperf.read_text(file, text)
    raise DataError(f"{file}:{lines[0][0]}: {lines[0][1][:60]!r} starts no known log; {_EXPECTED}")


def _documents(file: str, text: str) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield the JSON objects of a file with their lines; the events of --json-stream form one."""
    position = len(text) - len(text.lstrip())
    first, events = 0, dict[str, Any]()
    while True:
        if not text.startswith("{", position):
            opening = _OPENING.search(text, position)
            if opening is None:
                break
            position = text.index("{", opening.start())
        line = text.count("\n", 0, position) + 1
        try:
            document, position = json.JSONDecoder().raw_decode(text, position)
        except RecursionError:
            raise DataError(f"{file}:{line}: the JSON is nested too deeply; {_EXPECTED}") from None
        except json.JSONDecodeError as error:
            raise DataError(
                f"{file}:{error.lineno}: the JSON is invalid or truncated ({error.msg}); run the "
                "test again"
            ) from None
        if "event" not in document:
            yield line, document
            continue
        if document["event"] == "start" and events:
            yield first, events
            events = {}
        first = first if events else line
        events[str(document["event"])] = document.get("data")
    if events:
        yield first, events
