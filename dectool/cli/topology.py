"""``dectool topology``: a comparison of graphs and weights."""

from __future__ import annotations

import math
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

import dectool
from dectool._utils._text import format_size, make_printable, nearest
from dectool.cli import _options as options, _specs as specs
from dectool.cli._errors import print_message
from dectool.cli._options import make_option
from dectool.cli._output import check_target, console, format_number, save_figure
from dectool.cli._tables import check_table, print_json, save_table
from dectool.cli._topology_metrics import ITEM, Row, measure, weights_of
from dectool.cli._topology_picture import draw, new_picture
from dectool.errors import ArgumentError, DectoolError
from dectool.topology import Schedule, Topology

if TYPE_CHECKING:
    from rich.table import Table

_RANKS = 16
_DEFAULT = (
    "ring",
    "path",
    "star",
    "grid",
    "torus",
    "hypercube",
    "exponential",
    "one_peer_exponential",
    "complete",
)
_ROUNDING = 1e-12
_TIMES = ("seconds_per_round", "seconds")
_IN_FILES = {"ranks", "slem", "sampled", "factor"}
_DROPPED = (
    *("edges", "lambda_min", "rho", "bytes_per_round", "degree"),
    *("seconds_per_round", "bytes_per_rank"),
)
"""Columns that a narrow terminal omits, in this order; files have all."""

_TEXT_WIDTH = 24
"""Maximum width of a text column; only longer words are broken across lines."""

_TEXTS = ("topology", "weights")
_BYTES = ("bytes_per_rank", "bytes_per_round")
_MEANS = ("edges", *_BYTES, *_TIMES)
_FACTORS = ("rho", "gap", "rounds")
_BOUNDS = {"rho": "≤", "gap": "≥", "rounds": "≤", "seconds": "≤"}


def topology(
    names: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="NAME",
            help="Topologies, such as ring, torus:4x4, or a file; default: a standard set.",
        ),
    ] = None,
    n: options.Ranks = None,
    weights: options.ManyWeights = None,
    numbers: Annotated[
        int,
        make_option(
            "D",
            "Message size: a count of float64 elements, or a size such as 8MB.",
            "-d",
            "--numbers",
            parse=options.parse_element_count,
        ),
    ] = 1000,
    network: options.Network = None,
    to: Annotated[
        float, make_option("E", "Target consensus error, relative to the initial error.", "--to")
    ] = 1e-6,
    sort: Annotated[str | None, make_option("COLUMN", "Sort by a column, best first.")] = None,
    table: Annotated[Path | None, make_option("FILE", "Save the table (csv, json, md).")] = None,
    plot: options.Plot = None,
    as_json: options.Json = False,
    debug: options.Debug = False,
) -> None:
    """Compare topologies and mixing weights on N ranks (16 unless set by -n or the name).

    For a schedule, the degree is the maximum over the rounds, and the other columns are means.
    --table also saves edges, rho, the second-largest eigenvalue modulus slem, and lambda_min.
    """
    check_target("--plot", plot)
    check_table("--table", table)
    if numbers < 0:
        raise ArgumentError(f"--numbers {numbers} must be at least 0")
    if not 0.0 < to < 1.0:
        raise ArgumentError(f"--to {to:g} must be above 0 and below 1, such as 1e-6")
    if numbers == 0 and network is not None:
        raise ArgumentError("--numbers 0 sends nothing over --network; use at least 1")
    column = None if sort is None else _find_column(sort, network)
    model = specs.parse_network(network, n)
    graphs, refused = _build_graphs(names, n, weights, specs.count_ranks(model, _RANKS))
    figure = None if plot is None else new_picture(len(graphs), plot)
    found = []
    for graph in graphs:
        row = measure(graph, numbers, to)
        if model is not None:
            seconds = dectool.theory.seconds_per_round(graph, model, numbers * ITEM)
            row = row._replace(seconds_per_round=seconds, seconds=seconds * row.rounds)
        found.append((graph, row))
    if column is not None:
        found.sort(key=lambda pair: _sort_key(pair[1], column))
    rows = [row for _, row in found]
    about = {"numbers": numbers, "accuracy": to, "network": network or ""}
    entries = [
        {**row._asdict(), "slem": "unknown" if row.slem is None else row.slem, **about}
        for row in rows
    ]
    out = console()
    if as_json:
        print_json(entries)
        for line in refused:
            print_message("Note", line, "bold")
    else:
        out.print(_build_table(rows, numbers, network, to, out.width))
        for line in (*_collect_notes(rows), *refused):
            out.print(line)
    if table is not None:
        save_table(entries, table)
    if plot is not None and figure is not None:
        draw(found, figure, to)
        save_figure(figure, plot)
    for what, path in (("table", table), ("plot", plot)):
        if path is not None and not as_json:
            out.print(f"{what}: {path}", soft_wrap=True)


def _build_graphs(
    names: list[str] | None, n: int | None, rules: list[str] | None, default: int
) -> tuple[list[Topology | Schedule], list[str]]:
    """Build each topology with each weight rule; return them and notes on skipped pairs.

    An invalid pair is skipped only among the default topologies or among several rules. It is an
    error if it was requested explicitly, or if a name or rule is left without any pair.
    """
    chosen: list[str | None] = list(dict.fromkeys(rules)) if rules else [None]
    # Different texts may describe the same topology.
    made: dict[tuple[str, str], Topology | Schedule] = {}
    refused: list[str] = []
    good: set[str | None] = set()
    errors: dict[str | None, DectoolError] = {}
    for name in names or _DEFAULT:
        own = chosen if specs.takes_weights(name) else [None]
        for rule in own:
            try:
                graph = specs.parse_topology(name, n, weights=rule, default=default)
            except DectoolError as error:
                if names and len(own) == 1:
                    raise
                what = name if rule is None or len(chosen) == 1 else f"{name} with {rule}"
                refused.append(f"skipped {what}: {error}")
                errors.setdefault(name, error)
                errors.setdefault(rule, error)
            else:
                good.update({name, rule})
                made.setdefault((name, weights_of(graph)), graph)
    if names and rules and made and not any(map(specs.takes_weights, names)):
        raise ArgumentError(
            f"--weights {', '.join(rules)} has no effect, because {', '.join(names)} would keep "
            "their own weights; omit it, or specify a graph, such as ring"
        )
    needed = [*(names or ()), *chosen] if made else list(errors)
    for asked in needed:
        if asked in errors and asked not in good:
            raise errors[asked]
    return list(made.values()), refused


def _find_column(name: str, network: str | None) -> str:
    """Return the name of the column to sort by."""
    column = specs.plain(name).replace(" ", "_")
    if column not in Row._fields:
        raise ArgumentError(f"--sort {name!r} is unknown; {nearest(column, Row._fields)}")
    if column in _TIMES and network is None:
        raise ArgumentError(f"--sort {name} needs --network, such as ethernet:10")
    return column


def _sort_key(row: Row, column: str) -> tuple[bool, Any]:
    """Return a sort key with the best value first and missing ones last."""
    value = getattr(row, column)
    if value is None:
        return True, math.nan
    if isinstance(value, str):
        return False, value
    return math.isnan(value), -value if column == "gap" else value


def _build_table(
    rows: list[Row], numbers: int, network: str | None, to: float, width: int
) -> Table:
    from rich.table import Table

    where = "" if network is None else f" on {network}"
    table = Table(title=f"W for averaging {numbers} float64 to {to:g}{where}", title_justify="left")
    left_out = _IN_FILES | set(_TIMES if network is None else ())
    cells = {
        column: [_format_cell(row, column) for row in rows]
        for column in Row._fields
        if column not in left_out
    }
    _drop_columns(cells, width)
    for column in cells:
        if column in _TEXTS:
            # rich shrinks columns that may wrap, even those of single words, which cannot.
            words = max(map(len, cells[column])) == _longest_word(cells[column])
            table.add_column(column, overflow="fold", no_wrap=words)
        else:
            table.add_column(column.replace("_", "\n"), justify="right", no_wrap=True)
    for line in zip(*cells.values(), strict=True):
        table.add_row(*line)
    return table


def _drop_columns(cells: dict[str, list[str]], width: int) -> None:
    """Remove columns until a line fits the terminal, if possible."""
    widths = {
        column: max(map(len, (*column.split("_"), *texts))) for column, texts in cells.items()
    }
    for column in _TEXTS:
        widths[column] = _longest_word(cells[column])
    for column in _DROPPED:
        if sum(widths.values()) + 3 * len(widths) + 1 <= width:
            break
        if column in cells:
            del cells[column], widths[column]


def _longest_word(texts: list[str]) -> int:
    """Return the width needed to wrap only between words, at most :data:`_TEXT_WIDTH`."""
    return min(_TEXT_WIDTH, max(len(word) for text in texts for word in text.split()))


def _format_cell(row: Row, column: str) -> str:
    value = getattr(row, column)
    if isinstance(value, str):
        return value
    if column in ("rounds", "seconds") and not math.isfinite(row.rounds):
        return "no mean" if math.isnan(row.rounds) else "never"
    about = ""
    if row.factor == "bound" and column in _BOUNDS:
        about = make_printable(_BOUNDS[column])
    elif row.sampled and (column in _MEANS or (row.factor == "sample" and column in _FACTORS)):
        about = "~"
    if column in _BYTES:
        return about + format_size(value, 6)
    if column in _TIMES:
        return f"{about}{value:.4g}"
    return about + format_number(0.0 if 0.0 < abs(value) < _ROUNDING else value)


def _collect_notes(rows: list[Row]) -> list[str]:
    """Return the notes that explain cells of the table."""
    notes = []
    if any(row.sampled for row in rows):
        notes.append(f"~: measured on the first {max(row.sampled for row in rows)} rounds")
    if any(row.sampled and row.factor != "sample" for row in rows):
        notes.append("random schedules reduce the consensus error in mean square")
    if any(math.isnan(row.rounds) for row in rows):
        notes.append("no mean: W does not preserve the mean, since rows or columns do not sum to 1")
    if any(row.gap <= -_ROUNDING for row in rows):
        notes.append("negative gap: rho > 1, so one round can increase the error; see slem")
    return notes
