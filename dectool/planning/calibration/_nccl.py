"""Reads the output of NVIDIA's nccl-tests: all text layouts since 2017, and the JSON of ``-J``.

Lines are searched, not matched, so prefixes of launchers and a lost ``#`` do not matter. Columns
are found by the names in the header. Only recent versions name the operation; otherwise it follows
from the ratio of bus to algorithm bandwidth and from the columns ``redop`` and ``root``.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import PurePath
from statistics import median
from typing import Any, NamedTuple

from dectool._utils._grouping import group_by
from dectool._utils._warnings import warn
from dectool.errors import DataError
from dectool.planning.calibration._records import Series

_USED = ("allreduce", "sendrecv", "allgather", "reduce_scatter", "alltoall")
_UNUSED = ("broadcast", "reduce", "gather", "scatter", "hypercube")
_BY_LETTERS = {name.replace("_", ""): name for name in (*_USED, *_UNUSED)}
_WORDS = r"all[_-]?reduce|send[_-]?recv|all[_-]?gather|reduce[_-]?scatter|all[_-]?to[_-]?all"

_PROGRAM = re.compile(rf"({_WORDS}|{'|'.join(_UNUSED)})_perf")
_RANK = re.compile(
    r"\bRank\s+(\d+)\s+(?:Group\s+(\d+)\s+)?(?:Pid\s+\d+\s+)?on\s+(\S+)\s+device\s+(\d+)"
    r"\s*(\[[^\]]*\])?\s*([^#]*)"
)
_HEADER = re.compile(r"\b(?:size\s+count|bytes\s+N)\s.*\balgbw\b.*")
_TYPES = r"u?int\d*|char|half|float\d*|double|bfloat16|fp?8_?e\dm\d"
_ROW = re.compile(rf"(?<![\w.-])\d+\s+\d+\s+(?:{_TYPES})\b.*")
_CUT_ROW = re.compile(r"\s*\d+(\s+\d+(\s+[a-z]+)?)?\s*")
_REST = re.compile(r"\s*(?:sum|prod|max|min|avg|mulsum|none)?[\s\d.:eN/A+-]*")
_PREFIX = re.compile(r"\s*(?:\[[^\]]*\](?:<\w+>)?:?\s*|\d{4}-\d\d-\d\dT\S+\s+|[\w.-]+:\s+)*")
_DEBUG = r":\d+:\d+ \[\d+\] .*NCCL [A-Z]{4,}.*"
_COLOR = re.compile(r"\x1b\[[\d;]*m")
_CURRENT = "size count type redop root time algbw busbw #wrong time algbw busbw #wrong"


class _NcclRow(NamedTuple):
    """One size [byte] with its time [s] and bandwidths [byte/s].

    ``unchecked`` says that only the out-of-place result was validated, as in sendrecv and alltoall.
    """

    line: int
    size: int
    seconds: float
    algbw: float
    busbw: float
    reduces: bool
    rooted: bool
    unchecked: bool | None


@dataclass
class _Test:
    """One run of one program of nccl-tests, which starts at ``line``."""

    file: str
    line: int
    named: str | None = None
    ranks: dict[int, tuple[int, str, str]] = field(default_factory=dict)
    slots: dict[int, tuple[Any, Any]] = field(default_factory=dict)
    columns: list[str] = field(default_factory=list)
    rows: list[_NcclRow] = field(default_factory=list)
    ended: bool = False

    def at(self, line: int | None = None) -> str:
        return f"{self.file}:{line or self.line}"


class UnusableError(DataError):
    """A log is valid, but none of its tests calibrates anything."""


def read_text(file: str, text: str, ranks_per_node: int | None) -> list[Series] | None:
    """Return the usable tests of a log, or ``None`` if it is no output of nccl-tests."""
    tests = [test for test in _tests(file, text) if test.columns or test.ranks or test.rows]
    if not tests:
        return None
    for test in tests:
        if test.rows and not test.ended:
            warn(
                f"{test.at(test.rows[-1].line)}: the test has no closing line and may be "
                f"truncated; using its sizes up to {test.rows[-1].size:,} bytes"
            )
    return _usable(tests, ranks_per_node)


def read_json(file: str, line: int, document: Any, ranks_per_node: int | None) -> list[Series]:
    """Return the test in a document that was written with ``-J``."""
    test = _Test(file, line, _operation(_PROGRAM.search(str(document.get("args")))))
    for device in document.get("config", document).get("devices", ()):
        name = str(device.get("device_info", "")).strip()
        test.ranks[int(device["rank"])] = int(device.get("group", 0)), device["hostname"], name
        if "device" in device:
            test.slots[int(device["rank"])] = str(device["device"]), str(device.get("device_hex"))
    for result in document["results"]:
        groups = [result.get(key) for key in ("out_of_place", "in_place")]
        timed = [(g.get("time"), g["alg_bw"], g["bus_bw"], g.get("nwrong")) for g in groups if g]
        _add_row(test, line, int(result["size"]), result, timed, 1e-6)
    return _usable([test], ranks_per_node)


# -- lines ---------------------------------------------------------------------------------------


def _tests(file: str, text: str) -> Iterator[_Test]:
    text = _COLOR.sub("", text)
    hosts = sorted({found[3] for found in _RANK.finditer(text)}, key=len, reverse=True)
    known = re.compile(f"(?:{'|'.join(map(re.escape, hosts)) or '(?!)'}){_DEBUG}")
    other = re.compile(rf"[A-Za-z][\w.-]*{_DEBUG}")
    test, started, tokens = _Test(file, 1), 0, list[str]()
    for number, whole in enumerate(text.split("\n"), start=1):
        # NCCL_DEBUG writes into the middle of a row, whose rest follows on a later line.
        line = other.sub("", known.sub("", whole)) if "NCCL " in whole else whole
        bare = _PREFIX.sub("", line, count=1)
        row, rank, header = _ROW.search(line), _RANK.search(line), _HEADER.search(line)
        program, settings = _PROGRAM.search(line), re.search(r"\bnThread\s+\d", line)
        closes = "Avg bus bandwidth" in line or "Out of bounds values" in line
        if tokens and (row or header or settings or closes):
            raise _cut(test.at(started))
        starts = program and "concluded" not in line and not tokens
        repeats = (rank and int(rank[1]) in test.ranks) or (header and test.rows)
        opens = (settings or "test starting" in line) and (test.ranks or test.rows)
        if repeats or opens or (test.ended and (starts or rank or row)):
            yield test
            test = _Test(file, number)
        if starts and not (test.ranks or test.rows):
            test.named, test.line = _operation(program), number
        elif rank:
            test.ranks[int(rank[1])] = int(rank[2] or 0), rank[3], rank[6].strip()
            # Ranks that each see one GPU all call it device 0; its PCI address tells them apart.
            test.slots[int(rank[1])] = rank[4], rank[5]
        elif header:
            test.columns = header[0].split()
        elif row:
            started, tokens = number, row[0].split()
        elif tokens and _REST.fullmatch(bare):
            tokens += bare.split()
        elif test.columns and not test.ended and _CUT_ROW.fullmatch(bare):
            raise _cut(test.at(number))
        test.ended |= closes
        if tokens and _take_row(test, started, tokens):
            tokens = []
    if tokens:
        raise _cut(test.at(started))
    yield test


def _cut(where: str) -> DataError:
    return DataError(
        f"{where}: the row is incomplete, so the log is truncated or mixed with other output; "
        "remove that line, or run the test again"
    )


def _take_row(test: _Test, line: int, tokens: list[str]) -> bool:
    """Add a row to a test; return ``False`` if fields are missing."""
    if not test.columns and len(tokens) != len(_CURRENT.split()):
        raise DataError(f"{test.at(line)}: this row has no header above it; include the whole log")
    columns = test.columns or _CURRENT.split()
    if len(tokens) > 3 and _number(tokens[3]) is not None:  # some versions leave the column blank
        columns = [name for name in columns if name not in ("redop", "op")]
    places = [k for k, name in enumerate(columns) if name == "algbw"]
    if len(tokens) < places[-1] + 3:
        return False
    timed = []
    for k in places:
        time, algbw, busbw, wrong = map(_number, tokens[k - 1 : k + 3])
        if None in (time, algbw, busbw) and tokens[k - 1] != "N/A":
            raise DataError(
                f"{test.at(line)}: {' '.join(tokens[k - 1 : k + 2])!r} is not a time and two "
                "bandwidths; remove that line, or run the test again"
            )
        if algbw is not None:
            checked = wrong if "#wrong" in columns or wrong is None else 0
            timed.append((time if columns[k - 1] == "time" else None, algbw, busbw, checked))
    unit = 1e-3 if columns[0] == "bytes" else 1e-6
    _add_row(test, line, int(tokens[0]), dict(zip(columns, tokens, strict=False)), timed, unit)
    return True


def _add_row(
    test: _Test, line: int, size: int, cells: Mapping[str, Any], timed: list[Any], unit: float
) -> None:
    """Add the first of the results (time, algbw, busbw, wrong values), which is out of place."""
    if any(result[3] for result in timed):
        raise DataError(
            f"{test.at(line)}: the test reports wrong results at {size:,} bytes; repair the "
            "cluster before calibrating it"
        )
    if not size or not timed:
        return
    time, algbw, busbw, wrong = timed[0]
    if time is None and algbw < 0.1:
        return  # -C 1 prints the CPU's time, and this bandwidth has too few digits to replace it
    seconds = size / algbw / 1e9 if time is None else time * unit
    # Times have at least two digits, or three decimals in milliseconds; bandwidths two decimals.
    slack = 0.06 + (1e-6 if unit > 1e-6 else 1e-8) / seconds if seconds > 0 else 0.0
    if seconds <= 0 or abs(size / seconds / 1e9 - algbw) > 0.011 + slack * algbw:
        raise DataError(
            f"{test.at(line)}: {size:,} bytes in {seconds * 1e6:g} us contradict the algbw of "
            f"{algbw:g} GB/s in the same row; use the unedited log"
        )
    reduces = str(cells.get("redop", cells.get("op", "none"))).strip() not in ("none", "")
    unchecked = None if wrong is None or len(timed) < 2 else timed[1][3] is None
    rooted = int(cells.get("root", -1)) >= 0
    test.rows.append(
        _NcclRow(line, size, seconds, algbw * 1e9, busbw * 1e9, reduces, rooted, unchecked)
    )


def _number(token: str) -> float | None:
    try:
        return float(token) if math.isfinite(float(token)) else None
    except ValueError:
        return None


def _operation(found: re.Match[str] | None) -> str | None:
    return found and _BY_LETTERS[re.sub("[_-]", "", found[1].lower())]


# -- tests ---------------------------------------------------------------------------------------


def _usable(tests: list[_Test], ranks_per_node: int | None) -> list[Series]:
    found, flaws = [], []
    failed = False
    for test in (part for whole in tests for part in _runs(whole)):
        sizes = group_by(test.rows, lambda row: row.size)
        if not sizes:
            flaws.append(f"{test.at()}: the test has no results; it failed or the log is truncated")
            failed = True
            continue
        nodes, devices = _placement(test, ranks_per_node)
        operation = _identify_operation(test, sum(nodes))
        if operation not in _USED:
            flaws.append(
                f"{test.at()}: {operation} does not calibrate anything; run all_reduce_perf and "
                "sendrecv_perf"
            )
            continue
        times = {size: median(row.seconds for row in sizes[size]) for size in sorted(sizes)}
        found.append(Series(operation, nodes, times, test.at(), devices=devices))
    if not found:
        raise (DataError if failed else UnusableError)(flaws[0])
    for flaw in flaws:
        warn(f"{flaw} (skipped)")
    return found


def _runs(test: _Test) -> Iterator[_Test]:
    """Split rows that were collected from several runs, as by grep, where their ratio changes.

    The ratio of bus to algorithm bandwidth depends only on the operation and the number of ranks.
    Bandwidths have two decimals, so each row allows an interval of ratios.
    """
    rows, start, least, most = test.rows, 0, 0.0, math.inf
    for k, row in enumerate(rows):
        if row.algbw < 2e7:
            continue
        low, high = (row.busbw - 1e7) / (row.algbw + 1e7), (row.busbw + 1e7) / (row.algbw - 1e7)
        if low > most or high < least:
            # A run begins with its smallest size, whose bandwidths may be too low to tell.
            first = next((i for i in range(k, start, -1) if rows[i].size <= rows[i - 1].size), None)
            if test.ranks or first is None:
                raise DataError(
                    f"{test.at(row.line)}: busbw / algbw = {row.busbw / row.algbw:.3f} contradicts "
                    "the rows above it; keep each run with its own header and Rank lines"
                )
            yield replace(test, rows=rows[start:first], line=rows[start].line)
            start, least, most = first, 0.0, math.inf
        least, most = max(least, low), min(most, high)
    yield replace(test, rows=rows[start:], line=rows[start].line) if start else test


def _placement(test: _Test, ranks_per_node: int | None) -> tuple[tuple[int, ...], frozenset[str]]:
    """Return the ranks on each node and the names of the GPUs, for the first group of ranks."""
    if not test.ranks:
        return _infer_placement(test, ranks_per_node), frozenset()
    absent = sorted(set(range(max(test.ranks))) - test.ranks.keys())
    names = frozenset(name for _, _, name in test.ranks.values() if name)
    if absent and ranks_per_node is None:
        raise DataError(
            f"{test.at()}: the line of rank {absent[0]} is missing; include all Rank lines, or "
            "specify --ranks-per-node"
        )
    if absent:
        return _infer_placement(test, ranks_per_node, max(test.ranks) + 1), names
    ranks = [k for k in sorted(test.ranks) if test.ranks[k][0] == test.ranks[0][0]]
    if len(ranks) == 1:
        raise DataError(
            f"{test.at()}: the test ran on one GPU, which sends nothing; build nccl-tests with "
            "MPI=1, or pass -g with the number of GPUs"
        )
    # NCCL cannot run two ranks on one GPU, so a GPU that repeats is in another node of that name.
    # A single GPU for all ranks of a host may instead be what each one's container shows it.
    seen, sizes = Counter[Any](), Counter[Any]()
    for k in ranks:
        host, slot = test.ranks[k][1], test.slots.get(k, k)
        sizes[host, seen[host, slot]] += 1
        seen[host, slot] += 1
    hosts = Counter(test.ranks[k][1] for k in ranks)
    if len(sizes) > len(hosts):
        if ranks_per_node and not any(count % ranks_per_node for count in hosts.values()):
            return (ranks_per_node,) * (len(ranks) // ranks_per_node), names
        if len(seen) == len(hosts) and "localhost" not in hosts:
            return tuple(hosts.values()), names
        warn(
            f"{test.at()}: several ranks name the same host and GPU; assuming {len(sizes)} nodes "
            "with equal host names, else specify --ranks-per-node"
        )
    return tuple(sizes.values()), names


def _infer_placement(test: _Test, ranks_per_node: int | None, listed: int = 0) -> tuple[int, ...]:
    """Return the one placement that gives the bus bandwidth of an all-reduce, 2 (n - 1) / n."""
    missing = f"{test.at(test.rows[0].line)}: the Rank lines above this row are missing"
    row = max(test.rows, key=lambda row: row.algbw)
    if ranks_per_node is None:
        raise DataError(f"{missing}; include them, or specify --ranks-per-node for an all-reduce")
    counts = [*range(2, ranks_per_node), *range(max(ranks_per_node, 2), 16385, ranks_per_node)]
    fits = [n for n in counts if abs(row.algbw * 2 * (n - 1) / n - row.busbw) <= 1.5e7]
    fits = [n for n in fits if n >= listed]
    if listed in counts and (listed in fits or not fits):
        fits = [listed]  # the last rank has its line, which the operation is then checked against
    if len(fits) != 1 or fits == [2]:
        raise DataError(f"{missing}, and its bandwidths do not determine them; include them")
    n: int = fits[0]
    return (min(n, ranks_per_node),) * -(-n // ranks_per_node)


def _identify_operation(test: _Test, n: int) -> str:
    """Return the operation of a test on n ranks."""
    row = max(test.rows, key=lambda row: row.algbw)
    ratios = dict.fromkeys(_BY_LETTERS.values(), 1 - 1 / n) | {"allreduce": 2 - 2 / n}
    ratios |= dict.fromkeys(("sendrecv", "broadcast", "reduce", "hypercube"), 1.0)
    fits = [name for name, r in ratios.items() if abs(row.algbw * r - row.busbw) <= 2e7]
    if not fits or test.named not in (None, *fits):
        raise DataError(
            f"{test.at(row.line)}: busbw / algbw = {row.busbw / max(row.algbw, 1):.3f} contradicts "
            f"{test.named or 'every operation'} on the {n} ranks that are listed; check that no "
            "Rank line is missing or from another test"
        )
    if test.named is not None:
        return test.named
    # sendrecv prints the reduction "sum" in some versions and none in others.
    if row.rooted:
        kinds = ["reduce"] if row.reduces else ["broadcast", "gather"]
    else:
        kinds = ["allreduce", "reduce_scatter"] if row.reduces else ["allgather"]
        others = ["sendrecv", "alltoall"]
        kinds = kinds + others if row.unchecked is None else others if row.unchecked else kinds
        kinds = [name for name in kinds if not (row.reduces and name == "alltoall")]
    fits = [name for name in fits if name in kinds] or fits
    hint = _operation(re.search(f"({_WORDS})", PurePath(test.file).name, re.IGNORECASE))
    if hint in fits:
        return hint
    if len(fits) > 1 and not row.rooted:
        raise DataError(
            f"{test.at(row.line)}: this test could be {' or '.join(fits)}; put the operation "
            f"into the file's name, as in {fits[0]}.log"
        )
    return fits[0]
