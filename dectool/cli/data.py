"""``dectool data``: show the contents and detected format of a data file."""

from __future__ import annotations

from typing import Annotated, Any

import numpy as np
import typer

from dectool import problems
from dectool.cli import _data_options as data_options, _options as options
from dectool.cli._output import console, format_number
from dectool.cli._problems import load
from dectool.cli._tables import print_json

_SHOWN = 20
_DESCRIBED = 10_000


def data(
    file: Annotated[
        str,
        typer.Argument(
            metavar="FILE",
            help="A tabular or sparse data file, - for standard input, or a dataset name.",
        ),
    ],
    label: data_options.Label = None,
    features: data_options.Features = None,
    delimiter: data_options.Delimiter = None,
    decimal: data_options.Decimal = None,
    header: data_options.Header = None,
    gaps: data_options.Gaps = "error",
    na_values: data_options.NaValues = None,
    categories: data_options.Categories = "error",
    encoding: data_options.Encoding = None,
    as_json: options.Json = False,
    debug: options.Debug = False,
) -> None:
    """Show how a data FILE is parsed: its format, label and features."""
    form = data_options.FileOptions(
        label, features, delimiter, decimal, header, gaps, categories, encoding, na_values
    )
    dataset = load(file, form)
    about = _summarize_dataset(dataset)
    if as_json:
        print_json(about)
    else:
        _show(dataset, about)


def _summarize_dataset(dataset: problems.Dataset) -> dict[str, Any]:
    """Return the report as a dictionary, for printing or JSON output."""
    samples, width = dataset.X.shape
    classes, counts = np.unique(dataset.y, return_counts=True)
    few = bool(dataset.classes) or classes.size <= _SHOWN
    names = dataset.classes or tuple(map(str, classes.tolist()))
    described = min(width, _DESCRIBED)
    X: Any = dataset.X[:, :described]
    least, mean, most = (
        np.asarray(side.todense() if hasattr(side, "todense") else side).ravel()
        for side in (X.min(axis=0), X.mean(axis=0), X.max(axis=0))
    )
    features = [
        {
            "name": dataset.features[j] if dataset.features else f"x{j + 1}",
            "least": float(least[j]),
            "mean": float(mean[j]),
            "greatest": float(most[j]),
        }
        for j in range(described)
    ]
    return {
        "name": dataset.name,
        "samples": samples,
        "width": width,
        "features": features,
        "classes": dict(zip(names, counts.tolist(), strict=False)) if few else None,
        "labels": [float(dataset.y.min()), float(dataset.y.max())],
        "reading": None if dataset.reading is None else dataset.reading.as_dict(),
    }


def _show(dataset: problems.Dataset, about: dict[str, Any]) -> None:
    from rich.table import Column, Table
    from rich.text import Text

    out = console()
    out.print(Text(repr(dataset)))
    reading = dataset.reading
    if reading is not None:
        parts = [reading.format, reading.encoding]
        if reading.compression:
            parts.append(reading.compression)
        if reading.format == "table":
            parts += [f"delimiter {reading.delimiter}", f"decimal mark {reading.decimal}"]
            parts.append(f"header in line {reading.header}" if reading.header else "no header")
        if reading.dropped:
            parts.append(f"lines dropped: {reading.dropped}")
        out.print(Text(", ".join(parts)))
        others = [
            f"{column.name or f'column {index}'} ({column.role})"
            for index, column in enumerate(reading.columns, start=1)
            if column.role not in ("feature", "label")
        ]
        if others:
            out.print(Text(f"ignored columns: {', '.join(others)}"))
    if about["classes"] is not None:
        counts = ", ".join(f"{name}: {count:,}" for name, count in about["classes"].items())
        out.print(Text(f"labels {counts}"))
    else:
        low, high = about["labels"]
        out.print(Text(f"labels from {format_number(low)} to {format_number(high)}"))
    table = Table("feature", *(Column(title, justify="right") for title in ("min", "mean", "max")))
    for feature in about["features"][:_SHOWN]:
        table.add_row(
            Text(feature["name"]),
            *(format_number(feature[k]) for k in ("least", "mean", "greatest")),
        )
    out.print(table)
    if about["width"] > _SHOWN:
        all_there = about["width"] <= _DESCRIBED
        extent = "all" if all_there else f"the first {_DESCRIBED:,}"
        out.print(f"and {about['width'] - _SHOWN:,} more; --json has {extent}")
