"""The cluster file: the arguments of a fabric in TOML; see docs/reference/file_formats.md.

A file of any earlier version must keep loading. New optional keys need no new version; a change
of meaning needs one, with a migration in :func:`read` and a sample in tests/sim/clusters.
"""

from __future__ import annotations

import dataclasses
import json
import os
import re
import tomllib
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from dectool._io._atomic import write_text
from dectool._io._input_files import Source
from dectool.errors import ArgumentError
from dectool.sim import _validation as values
from dectool.sim.fabric._collective import CollectiveTimes
from dectool.sim.fabric._graph import Graph
from dectool.sim.fabric._link import KEYS, Link, as_link
from dectool.sim.gpu import GPU
from dectool.sim.network import Codec

VERSION = 1
MAX_CHARACTERS, MAX_DEPTH = 64 << 20, 32
_TOO_DEEP = f"lists and tables are nested more than {MAX_DEPTH} levels deep, the limit"
_RATES = {"nic", "downlink", "intra_node", "wan", "bandwidth", "flow_bandwidth", "sum_bandwidth"}
_RATES |= {"compress", "decompress", "uplink"}
_DELAYS = {"latency", "switch_latency", "overhead", "bucket_overhead", "launch"}
_HEADER = "# dectool cluster file. Numbers without a unit are bytes, seconds and bytes per second."


def read(
    path: str | os.PathLike[str], keys: Collection[str], encoding: str | None
) -> tuple[dict[str, Any], list[str]]:
    """Return the arguments of ``Fabric`` in a file with these top-level keys, and any warnings."""
    with Source(path, encoding, "FILE:encoding=NAME").text() as stream:
        text = stream.read(MAX_CHARACTERS + 1)
    if len(text) > MAX_CHARACTERS:
        raise ArgumentError(f"the file is larger than {MAX_CHARACTERS >> 20} MiB, the limit")
    document = _parse(text)
    doubts = list(dict.fromkeys(_doubts(document)))
    version = values.count("version", document.pop("version", 1))
    if version > VERSION:
        raise ArgumentError(
            f"version={version} is newer than the supported version {VERSION}; upgrade dectool"
        )
    if not document:
        raise ArgumentError('no cluster is described; start with nodes = 2 and nic = "25Gbps"')
    values.check_keys(document, [*keys, "version"])
    for name, table in document.items():
        for key in table if isinstance(table, dict) and name not in ("sites", "assumed") else ():
            if name == "uplink" and _is_site(key, document.get("sites")):
                continue
            if key in keys and key != "source" and (name, key) != ("gpu", "interference"):
                raise ArgumentError(f"{key} is inside [{name}]; move it above the first [table]")
    if "codec" in document:
        document["codec"] = _read_codec("codec", document["codec"])
    if isinstance(codecs := document.get("compressors"), dict):
        document["compressors"] = {k: _read_codec(f"compressors.{k}", v) for k, v in codecs.items()}
    wan = document.get("wan")
    if isinstance(wan, list) and all(isinstance(row, dict) for row in wan):
        document["wan"] = _read_pairs("wan", wan)
    if "graph" in document:
        document["graph"] = _read_graph(document["graph"])
    return document, doubts


def _is_site(name: str, sites: Any) -> bool:
    return isinstance(sites, list | dict) and name in sites


def _parse(text: str) -> dict[str, Any]:
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise ArgumentError(_TOO_DEEP) from None
    except tomllib.TOMLDecodeError as error:
        if "\xa0" in text:  # non-breaking spaces, from text pasted out of a web page
            return _parse(text.replace("\xa0", " "))
        found = re.search(r"at line (\d+)", str(error))
        line = text.split("\n")[int(found[1]) - 1 if found else -1].strip(" \t")
        raise ArgumentError(
            f"invalid TOML in {line[:80]!r}: {error}; write each key once, with units in straight "
            'quotes and a decimal point, as in bandwidth = "2.5Gbps"'
        ) from None


def _doubts(value: Any, key: str = "", depth: int = 0) -> Iterator[str]:
    """Limit the nesting, and yield a warning for numbers whose unit has probably been forgotten."""
    if depth > MAX_DEPTH:
        raise ArgumentError(_TOO_DEEP)
    if isinstance(value, dict):
        for name, entry in value.items():
            if key == "uplink" and name not in KEYS:  # a site or a direction
                yield from _doubts(entry, key, depth + 1)
            else:
                yield from _doubts(entry, "" if key == "sites" else name, depth + 1)
    elif isinstance(value, list):
        for entry in value:
            yield from _doubts(entry, key, depth + 1)
    elif type(value) in (int, float):
        if key in _RATES and 0 < value <= 3200:
            unit, such = "bytes per second", "Gbps"
        elif key in _DELAYS and value >= 1:
            unit, such = "seconds", "us"
        elif key == "memory" and 0 < value < 1e6:
            unit, such = "bytes", "GiB"
        else:
            return
        yield f'{key} = {value} is read as {unit}; add a unit, as in {key} = "{value}{such}"'


def _table(key: str, table: Any, known: Collection[str]) -> dict[str, Any]:
    if not isinstance(table, dict):
        raise ArgumentError(f"{key} must be a table [{key}] with the keys {', '.join(known)}")
    with values.prefix_errors(key):
        values.check_keys(table, known)
    return table


def _read_codec(key: str, given: Any) -> Codec:
    speeds = _table(key, given, ("compress", "decompress"))
    return Codec(**{name: values.rate(f"{key}.{name}", speed) for name, speed in speeds.items()})


def _read_graph(given: Any) -> Graph:
    table = _table("graph", given, Graph._fields)
    hosts, directed = table.get("hosts"), table.get("directed", False)
    if not isinstance(hosts, list) or not hosts:
        raise ArgumentError('graph.hosts must list the vertices that run ranks, as in ["a", "b"]')
    if not isinstance(directed, bool):
        raise ArgumentError(f"graph.directed={directed!r} must be true or false")
    edges = _read_pairs("graph.edges", table.get("edges", []))
    return Graph(tuple(map(str, hosts)), edges, directed)


def _read_pairs(key: str, rows: Any) -> dict[tuple[str, str], Link]:
    """Return the links of an array of tables with the keys ``from`` and ``to``."""
    if not isinstance(rows, list):
        raise ArgumentError(f"{key} must be an array of tables; start each link with [[{key}]]")
    links = {}
    for i, row in enumerate(rows):
        if not isinstance(row, dict) or not {"from", "to"} <= row.keys():
            raise ArgumentError(f'{key}[{i}] needs both ends, as in from = "a" and to = "b"')
        a, b = str(row.pop("from")), str(row.pop("to"))
        if (a, b) in links:
            raise ArgumentError(f"{key}[{i}] repeats the link from {a!r} to {b!r}; remove one")
        links[a, b] = as_link(f"{key}[{i}]", row)
    return links


def write(path: str | os.PathLike[str], arguments: Mapping[str, Any]) -> None:
    """Write the arguments of a ``Fabric`` atomically."""
    document = {"version": VERSION} | {key: _plain(value) for key, value in arguments.items()}
    for key in {"overhead", "switch_latency", "bucket_overhead"} & arguments.keys():
        document[key] = values.spelled_seconds(arguments[key])
    write_text(path, "\n".join([_HEADER, *_lines(document), ""]))


def _plain(value: Any) -> Any:
    """Return an argument as numbers, strings, lists and dictionaries."""
    if isinstance(value, Link | CollectiveTimes):
        return value.to_dict()
    if isinstance(value, GPU):
        given = value.to_dict()
        return given if len(given) > 1 else value.name
    if isinstance(value, tuple) and value and isinstance(value[0], GPU):
        names = [*map(_plain, value)]
        return names if all(isinstance(n, str) for n in names) else [g.to_dict() for g in value]
    if isinstance(value, Codec):
        return {key: float(speed) for key, speed in dataclasses.asdict(value).items()}
    if isinstance(value, Graph):
        return {key: _plain(entry) for key, entry in value._asdict().items()}
    if isinstance(value, dict) and all(isinstance(key, tuple) for key in value):
        return [{"from": a, "to": b, **link.to_dict()} for (a, b), link in value.items()]
    if isinstance(value, dict):
        return {key: _plain(entry) for key, entry in value.items()}
    return [_plain(entry) for entry in value] if isinstance(value, tuple) else value


def _lines(table: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    """Yield the lines of a TOML table: its values, then its subtables."""
    below = []
    for key, value in table.items():
        if isinstance(value, dict):
            below += ["", f"[{prefix}{_key(key)}]", *_lines(value, f"{prefix}{_key(key)}.")]
        elif isinstance(value, list) and value and isinstance(value[0], dict):
            for row in value:
                below += ["", f"[[{prefix}{key}]]", *_lines(row, f"{prefix}{key}.")]
        else:
            yield f"{_key(key)} = {_literal(value)}"
    yield from below


def _key(key: str) -> str:
    return key if re.fullmatch(r"[A-Za-z0-9_-]+", key) else _literal(key)


def _literal(value: Any) -> str:
    if isinstance(value, list):
        if value and isinstance(value[0], list):
            return "[\n" + "".join(f"    {_literal(row)},\n" for row in value) + "]"
        return f"[{', '.join(map(_literal, value))}]"
    if isinstance(value, float):
        return repr(value).removesuffix(".0")
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
