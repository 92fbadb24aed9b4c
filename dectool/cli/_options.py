"""Options shared by several commands."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import typer

from dectool._utils._spec import Convert, parse_int, plain
from dectool._utils._units import seconds, size
from dectool.backends._hosts import checked_hosts, slots_of
from dectool.errors import ArgumentError
from dectool.topology import WEIGHTS
from dectool.topology.weights._rules import FASTEST

_RULES = ", ".join((*WEIGHTS, *FASTEST))


def make_option(
    metavar: str, text: str, *names: str, parse: Convert | None = None, **more: Any
) -> Any:
    """Return an option that takes a value.

    Args:
        metavar: Placeholder of the value in the help.
        text: The help.
        *names: Its flags; default: the name of the parameter.
        parse: Converts the text, or raises an ArgumentError; default: by the annotated type.
        **more: Other arguments of ``typer.Option``.
    """
    parser = None if parse is None else _make_parser(parse)
    return typer.Option(*names, metavar=metavar, help=text, parser=parser, **more)


def _make_parser(convert: Callable[[str], Any]) -> Callable[[Any], Any]:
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
    int | None, make_option("N", "Number of ranks (world size).", "-n", "--ranks", parse=parse_int)
]
Graph = Annotated[
    str,
    make_option(
        "SPEC",
        "Communication graph, such as ring, torus:4x4, random_regular:4,seed=1, or a file "
        "with a graph or mixing matrix.",
    ),
]
Weights = Annotated[str | None, make_option("RULE", f"Mixing weights: {_RULES}.", parse=plain)]
ManyWeights = Annotated[
    list[str] | None,
    make_option("RULE", f"Mixing weights (repeatable): {_RULES}.", "--weights", parse=plain),
]
Network = Annotated[
    str | None,
    make_option(
        "SPEC",
        "Network model: a bandwidth (1Gbps), a cluster file (cluster.toml, cluster.toml:nodes=4), "
        "a preset "
        "(v100-ethernet, a100-infiniband, h100-infiniband, cloud-regions, home, ...), "
        "sites:4,uplink=1Gbps, "
        "ethernet:10Gbps,latency=50us, alphabeta:latency=10us,bandwidth=1.25GB/s or "
        "loggp:L=10us,G=1ns/B. Numbers without a unit are Gbit/s for ethernet, otherwise seconds "
        "and bytes/s. Use a decimal point. Default: messages arrive instantly.",
    ),
]
Compute = Annotated[
    str | None,
    make_option(
        "SPEC",
        "Compute-time model, such as exponential:mean=1ms or "
        "per_rank:3=10,base=constant:1e-3 (seconds); default: no time, or the measured time for a "
        "script.",
    ),
]
Faults = Annotated[
    list[str] | None,
    make_option(
        "SPEC",
        "Fault to inject (sim only; repeatable), at a simulated time or after a number of "
        "steps: crash:3,at=1.5, crash:3,at=40steps,restart_after=10steps, message_loss:0.1, "
        "partition:2-3,start=500ms,stop=2, slow_period:3,factor=4, late_join:3,at=20steps, ...",
        "--fault",
    ),
]
Detection = Annotated[
    float,
    make_option(
        "TIME", "Failure detection delay, such as 10ms; plain numbers are seconds.", parse=seconds
    ),
]
Timeout = Annotated[
    float | None,
    make_option(
        "TIME",
        "Longest wait of a real rank for a message, for other sites or for --min-workers, "
        "such as 2h. Default: 30min for a script, and else that of dectool.run.",
        parse=seconds,
    ),
]
StallTimeout = Annotated[
    float | None,
    make_option(
        "TIME", "Time after which a blocked rank reports which ranks it waits for.", parse=seconds
    ),
]
Missing = Annotated[
    str,
    make_option(
        "POLICY", "Policy for lost messages and ranks: error, renormalize or self.", parse=plain
    ),
]
Seed = Annotated[int, typer.Option(help="Random seed.")]
RanksPerNode = Annotated[
    int | None,
    make_option(
        "N", "Ranks per node; default: 1, all for a simulated script, or auto-detected on mpi."
    ),
]
RanksPerWorker = Annotated[
    int | None,
    make_option(
        "N",
        "With a strategy, the ranks over which FSDP shards one replica; default: a row of the "
        "script's 2-D mesh, or a node.",
    ),
]
WorkerTopology = Annotated[
    str | None,
    make_option("SPEC", "With a strategy, the topology of FSDP's workers; default: a ring."),
]
Hosts = Annotated[
    str | None,
    make_option(
        "LIST", "Hosts of a multi-node mpi job, such as first:2,second:2; default: this machine."
    ),
]
Launcher = Annotated[
    str | None,
    make_option("COMMAND", "Remote shell command with ssh-compatible arguments; default: ssh."),
]
Plot = Annotated[Path | None, make_option("FILE", "Save a plot (png, pdf, svg).")]
Module = Annotated[
    bool, typer.Option("--module", "-m", help="FILE is the name of a module, as for python -m.")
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
