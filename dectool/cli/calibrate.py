"""``dectool calibrate``: measure a cluster and write its cluster file."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

import dectool
from dectool._frontend._calibrate import check_combination
from dectool._utils._text import format_size
from dectool.cli import _data_options as data_options, _options as options
from dectool.cli._job import run_on_cluster
from dectool.cli._options import make_option
from dectool.cli._output import check_distinct_files, check_target, console
from dectool.cli._tables import print_json

if TYPE_CHECKING:
    from dectool.sim import Fabric


def calibrate(
    logs: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="[LOG]...",
            help="Outputs of nccl-tests or of iperf3; without any, the cluster is measured.",
        ),
    ] = None,
    output: Annotated[
        Path | None, make_option("FILE", "Cluster file to write.", "-o", "--output")
    ] = None,
    n: options.Ranks = None,
    hosts: options.Hosts = None,
    launcher: options.Launcher = None,
    max_size: Annotated[
        str | None,
        make_option("SIZE", "Largest message to measure; default: 64MiB, or 256MiB on GPUs."),
    ] = None,
    ranks_per_node: Annotated[
        int | None, make_option("N", "Ranks per node, if the logs do not say.", min=1)
    ] = None,
    nics_per_node: Annotated[
        int | None, make_option("N", "NICs per node; logs do not say.", min=1)
    ] = None,
    encoding: data_options.Encoding = None,
    as_json: options.Json = False,
    debug: options.Debug = False,
) -> None:
    """Measure a cluster, or read its benchmark LOGs, and fit the simulator's network to it.

    To measure, pass --hosts or -n, or start this command with mpiexec, srun or torchrun. Use the
    result as in: dectool run train.py --network cluster.toml:nodes=16
    """
    from dectool.planning.calibration._fit import fit
    from dectool.planning.calibration._measure import check_max_size, measure

    check_combination(
        bool(logs),
        {
            "--ranks-per-node": ranks_per_node,
            "--nics-per-node": nics_per_node,
            "--encoding": encoding,
        },
        {"-n": n, "--hosts": hosts, "--launcher": launcher, "--max-size": max_size},
    )
    check_target("--output", output)
    for log in logs or ():
        check_distinct_files(("LOG", log), ("--output", output))
    if logs:
        fabric = dectool.calibrate(
            logs, ranks_per_node=ranks_per_node, nics_per_node=nics_per_node, encoding=encoding
        )
    else:
        arguments = check_max_size("--max-size", max_size), True
        result, reports = run_on_cluster(measure, arguments, n=n, hosts=hosts, launcher=launcher)
        if not reports:
            return
        fabric = fit(result.values[0])
    if output is not None:
        fabric.save(output)
    about = _summarize_fabric(fabric) | {"file": output and str(output)}
    (print_json if as_json else _show)(about)


def _summarize_fabric(fabric: Fabric) -> dict[str, Any]:
    """Return the report as a dictionary, for printing or JSON output."""
    from dectool.sim import Link

    fits = []
    for name, link in (
        ("send within a node", fabric.intra_node),
        ("send between nodes", fabric.nic),
    ):
        if isinstance(link, Link):
            rate = min(link.capacity, link.flow_capacity)
            fits.append((name, link.seconds(0), rate, link.error, link.source))
    for one in fabric.collectives:
        name, (largest, seconds) = (
            f"{one.operation} on {one.nodes} x {one.ranks_per_node}",
            one.times[-1],
        )
        shape = fabric.replace(nodes=one.nodes, ranks_per_node=one.ranks_per_node)
        latency = shape.collective_seconds(one.operation, 0)
        fits.append((name, latency, largest / seconds, one.error, one.source))
    keys = ("name", "latency", "bandwidth", "error", "source")
    return {
        "node_sizes": fabric.node_sizes,
        "fits": [dict(zip(keys, fit, strict=True)) for fit in fits],
        "gpu": fabric.gpu and vars(fabric.gpu),
        "overhead": fabric.overhead,
        "sum_bandwidth": fabric.sum_bandwidth,
        "compressors": {name: vars(codec) for name, codec in (fabric.compressors or {}).items()},
        "caveats": fabric.caveats(),
    }


def _format_rate(value: float) -> str:
    return f"{format_size(value)}/s"


def _show(about: dict[str, Any]) -> None:
    from rich.table import Column, Table

    out = console()
    table = Table(
        "operation",
        *(Column(title, justify="right") for title in ("latency", "size / time", "held-out error")),
        Column("source", overflow="fold"),
    )
    for fit in about["fits"]:
        error = "-" if fit["error"] is None else f"{fit['error']:.1%}"
        latency = f"{fit['latency'] * 1e6:,.1f} us"
        table.add_row(fit["name"], latency, _format_rate(fit["bandwidth"]), error, fit["source"])
    out.print(table)
    lines = []
    if about["compressors"]:
        speeds = (
            f"{name} {_format_rate(c['compress'])}" for name, c in about["compressors"].items()
        )
        lines += [
            f"overhead: {about['overhead'] * 1e6:.1f} us per send or receive",
            f"sums: {_format_rate(about['sum_bandwidth'])}",
            f"compression: {', '.join(speeds)}",
        ]
    if about["gpu"]:
        lines.append(f"GPU: {about['gpu']['name']} ({about['gpu']['source']})")
    lines += [f"note: {caveat}" for caveat in about["caveats"]]
    shape = f"{len(about['node_sizes'])} x {max(about['node_sizes'])} ranks"
    saved = f"wrote {about['file']}" if about["file"] else "nothing written; add -o cluster.toml"
    for line in (*lines, f"{shape}: {saved}"):
        out.print(line, soft_wrap=True)
