"""Options shared by several commands."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import typer

from dectool._utils._spec import parse_int, plain
from dectool._utils._units import seconds, size
from dectool.backends._hosts import checked_hosts, slots_of
from dectool.errors import ArgumentError
from dectool.topology import WEIGHTS
from dectool.topology.weights._rules import FASTEST

_RULES = ", ".join((*WEIGHTS, *FASTEST))


def make_parser(convert: Callable[[str], Any]) -> Callable[[Any], Any]:
    """Return a Typer parser that converts strings and passes other values through.

    Args:
        convert: Converts the text, or raises an ArgumentError.
    """

    def read(given: Any) -> Any:
        if not isinstance(given, str):  # Click also passes the default value to the parser
            return given
        try:
            return convert(given)
        except ArgumentError as error:
            raise typer.BadParameter(str(error)) from None

    return read


Ranks = Annotated[
    int | None,
    typer.Option(
        "-n",
        "--ranks",
        metavar="N",
        help="Number of ranks (world size).",
        parser=make_parser(parse_int),
        show_default=False,
    ),
]
Graph = Annotated[
    str,
    typer.Option(
        metavar="SPEC",
        help="Communication graph, such as ring, torus:4x4, random_regular:4,seed=1, or a file "
        "with a graph or mixing matrix.",
    ),
]
Weights = Annotated[
    str | None,
    typer.Option(
        metavar="RULE", help=f"Mixing weights: {_RULES}.", parser=plain, show_default=False
    ),
]
ManyWeights = Annotated[
    list[str] | None,
    typer.Option(
        "--weights",
        metavar="RULE",
        help=f"Mixing weights (repeatable): {_RULES}.",
        parser=plain,
        show_default=False,
    ),
]
Network = Annotated[
    str | None,
    typer.Option(
        metavar="SPEC",
        help="Network model: a cluster file (cluster.toml, cluster.toml:nodes=4), a preset "
        "(v100-ethernet, a100-infiniband, h100-infiniband, cloud-regions, home, ...), "
        "ethernet:10Gbps,latency=50us, alphabeta:latency=10us,bandwidth=1.25GB/s or "
        "loggp:L=10us,G=1ns/B. Numbers without a unit are Gbit/s for ethernet, otherwise seconds "
        "and bytes/s. Use a decimal point. Default: messages arrive instantly.",
        show_default=False,
    ),
]
Compute = Annotated[
    str | None,
    typer.Option(
        metavar="SPEC",
        help="Compute-time model, such as exponential:mean=1ms or "
        "per_rank:3=10,base=constant:1e-3 (seconds); default: no time, or the measured time for a "
        "script.",
        show_default=False,
    ),
]
Faults = Annotated[
    list[str] | None,
    typer.Option(
        "--fault",
        metavar="SPEC",
        help="Fault to inject (sim only; repeatable), at a simulated time or after a number of "
        "steps: crash:3,at=1.5, crash:3,at=40steps,restart_after=10steps, message_loss:0.1, "
        "partition:2-3,start=500ms,stop=2, slow_period:3,factor=4, late_join:3,at=20steps, ...",
        show_default=False,
    ),
]
Detection = Annotated[
    float,
    typer.Option(
        metavar="TIME",
        help="Failure detection delay, such as 10ms; plain numbers are seconds.",
        parser=make_parser(seconds),
    ),
]
Timeout = Annotated[
    float | None,
    typer.Option(
        metavar="TIME",
        help="Longest wait of a real rank for a message, for other sites or for --min-workers, "
        "such as 2h. Default: 30min for a script, and else that of dectool.run.",
        parser=make_parser(seconds),
        show_default=False,
    ),
]
StallTimeout = Annotated[
    float | None,
    typer.Option(
        metavar="TIME",
        help="Time after which a blocked rank reports which ranks it waits for.",
        parser=make_parser(seconds),
        show_default=False,
    ),
]
Missing = Annotated[
    str,
    typer.Option(
        metavar="POLICY",
        help="Policy for lost messages and ranks: error, renormalize or self.",
        parser=plain,
    ),
]
Seed = Annotated[int, typer.Option(help="Random seed.")]
RanksPerNode = Annotated[
    int | None,
    typer.Option(
        metavar="N",
        help="Ranks per node; default: 1, all for a simulated script, or auto-detected on mpi.",
        show_default=False,
    ),
]
RanksPerWorker = Annotated[
    int | None,
    typer.Option(
        metavar="N",
        help="With a strategy, the ranks over which FSDP shards one replica; default: a row of the "
        "script's 2-D mesh, or a node.",
        show_default=False,
    ),
]
WorkerTopology = Annotated[
    str | None,
    typer.Option(
        metavar="SPEC",
        help="With a strategy, the topology of FSDP's workers; default: a ring.",
        show_default=False,
    ),
]
Hosts = Annotated[
    str | None,
    typer.Option(
        metavar="LIST",
        help="Hosts of a multi-node mpi job, such as first:2,second:2; default: this machine.",
        show_default=False,
    ),
]
Launcher = Annotated[
    str | None,
    typer.Option(
        metavar="COMMAND",
        help="Remote shell command with ssh-compatible arguments; default: ssh.",
        show_default=False,
    ),
]
Plot = Annotated[
    Path | None,
    typer.Option(metavar="FILE", help="Save a plot (png, pdf, svg).", show_default=False),
]
Json = Annotated[bool, typer.Option("--json", help="Print JSON instead of tables.")]
Debug = Annotated[bool, typer.Option("--debug", help="Show the full traceback on error.")]


def parse_element_count(text: str) -> int:
    """Parse a message size, given as a count or in bytes, into a number of float64 elements.

    Raises:
        ArgumentError: The string is neither, or the size is not a multiple of 8 bytes.

    Example:
        >>> parse_element_count("1000"), parse_element_count("8MB")
        (1000, 1000000)
    """
    with suppress(ArgumentError):
        return parse_int(text)
    nbytes = size(text)
    if text.strip()[-1].isalpha() and nbytes % 8 == 0:
        return int(nbytes) // 8
    raise ArgumentError(
        f"{text!r} is not an integer count of float64 elements, such as 1000 or 8MB"
    )


def split_hosts(hosts: str | None, ranks: int) -> tuple[list[str] | None, int]:
    """Split a comma-separated list of hosts; return it and its total number of slots.

    Args:
        hosts: The list, or ``None``.
        ranks: Number of ranks to return if ``hosts`` is ``None``.

    Example:
        >>> split_hosts("first:2,second:2", 16)
        (['first:2', 'second:2'], 4)
    """
    if hosts is None:
        return None, ranks
    names = hosts.split(",")
    return names, slots_of(checked_hosts(names))
