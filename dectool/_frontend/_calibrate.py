""":func:`calibrate`, which measures a cluster or reads its logs."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from dectool._runtime._run import run
from dectool.errors import ArgumentError, ArgumentTypeError

if TYPE_CHECKING:
    from dectool._io._input_files import FilePath
    from dectool.sim import Fabric


def calibrate(
    *logs: FilePath | Sequence[FilePath],
    ranks_per_node: int | None = None,
    nics_per_node: int | None = None,
    max_size: int | str | None = None,
    progress: bool = False,
    encoding: str | None = None,
    **options: Any,
) -> Fabric:
    """Return a fabric that is fitted to benchmark logs, or to a measurement of the cluster.

    Its links have the times of sends, and its ``collectives`` those of all-reduces.
    :meth:`~dectool.sim.Fabric.caveats` lists what is assumed or extrapolated, and
    :meth:`~dectool.sim.Fabric.save` writes the cluster file. See :doc:`/simulator`.

    Args:
        *logs: Outputs of nccl-tests and of iperf3, as text or JSON, from one cluster.
            Without any, the cluster is measured, which takes up to a minute.
        ranks_per_node: Ranks on each node, if the logs do not say; default: the most in any log.
        nics_per_node: NICs of each node, which logs never state; default: inferred from the rates.
        max_size: Largest message to measure [byte]; default: 64 MiB, or 256 MiB on GPUs. Slow
            links stop earlier, once a message takes a quarter of a second.
        progress: Whether to report the stages of a measurement on standard error.
        encoding: Text encoding of the logs, such as "utf-16"; default: UTF-8.
        **options: Where to measure: ``n``, ``hosts``, ``launcher``, ``env`` and other arguments of
            :func:`dectool.run`. ``backend`` defaults to "mpi".

    Raises:
        DataError: A log is truncated, unrelated, or contradicts itself or another; the message
            names the file and the line.
        ArgumentError: A value is out of range, or logs are combined with options of a measurement.
        FileNotFoundError: A log does not exist.

    Warns:
        RuntimeWarning: A part of a log is skipped, or logs seem to be from different networks.

    Example:
        Measure a simulated cluster; pass ``hosts=["first:4", "second:4"]`` for a real one:

        >>> import dectool
        >>> truth = dectool.sim.Fabric(nodes=2, nic=dectool.sim.Link("1Gbps", "1ms"))
        >>> fitted = dectool.calibrate(backend="sim", network=truth, max_size="256KiB")
        >>> round(fitted.nic.seconds(125_000), 5)
        0.002
    """
    from dectool.planning.calibration import _logs
    from dectool.planning.calibration._fit import fit
    from dectool.planning.calibration._measure import check_max_size, measure
    from dectool.sim import _validation as values

    paths: list[Any] = []
    for one in logs:
        paths += one if isinstance(one, list | tuple) else [one]
    for path in paths:
        if not isinstance(path, str | os.PathLike):
            raise ArgumentTypeError(f"logs must be file names, not {path!r}; ranks are n=")
    if logs and not paths:
        raise ArgumentError("the list of logs is empty; pass at least one file, or none to measure")
    for key, value in (("ranks_per_node", ranks_per_node), ("nics_per_node", nics_per_node)):
        if value is not None:
            values.count(key, value)
    check_combination(
        bool(paths),
        {"ranks_per_node": ranks_per_node, "nics_per_node": nics_per_node, "encoding": encoding},
        {"max_size": max_size, **options},
    )
    if paths:
        return fit(_logs.read_all(paths, ranks_per_node, encoding), ranks_per_node, nics_per_node)
    arguments = check_max_size("max_size", max_size), progress
    return fit(run(measure, args=arguments, **{"backend": "mpi", **options}).values[0])


def check_combination(reads: bool, of_logs: dict[str, Any], of_measuring: dict[str, Any]) -> None:
    """Raise if an option is given that applies only to the other way of calibrating."""
    for key, value in (of_measuring if reads else of_logs).items():
        if value is not None:
            applies = "measuring, not to logs" if reads else "logs, not to measuring"
            raise ArgumentError(f"{key} applies to {applies}; remove it")
