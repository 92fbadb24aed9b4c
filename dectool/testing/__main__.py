"""``python -m dectool.testing`` compares random programs on real processes and in the simulator."""

from __future__ import annotations

import argparse
import sys
import time

from dectool._runtime._cluster import Cluster
from dectool._utils._units import seconds
from dectool.testing import SIM, ClusterRunner, check_random_programs


def main(arguments: list[str] | None = None) -> None:
    """Compare random programs until the time is up.

    Raises:
        AssertionError: The results differ; the message contains the program.
        Exception: A program failed; a note contains it.
    """
    parser = argparse.ArgumentParser(
        prog="python -m dectool.testing",
        description="Run random programs on real processes (backend 'mpi') and in the simulator, "
        "and check that the results are bitwise identical.",
    )
    parser.add_argument(
        "--seconds", type=seconds, default=300.0, help="time budget, such as 5min (default: 300s)"
    )
    parser.add_argument("--ranks", type=int, default=4, help="maximum number of ranks (default: 4)")
    parser.add_argument(
        "--seed", type=int, default=0, help="random seed of the programs (default: 0)"
    )
    parser.add_argument("--first", type=int, default=0, help="index of the first program")
    parser.add_argument(
        "--programs", type=int, default=sys.maxsize, help="maximum number of programs"
    )
    parser.add_argument(
        "--timeout",
        type=seconds,
        default=60.0,
        help="wait time that counts as a deadlock (default: 60s)",
    )
    given = parser.parse_args(arguments)
    for name in ("ranks", "programs"):
        if getattr(given, name) < 1:
            parser.error(f"--{name} is {getattr(given, name)}; expected at least 1")
    start = time.monotonic()
    with Cluster(given.ranks, backend="mpi") as cluster:
        count = check_random_programs(
            ClusterRunner(cluster, given.timeout),
            SIM,
            given.programs,
            given.seed,
            first=given.first,
            most=given.ranks,
            seconds=given.seconds,
        )
    last = given.first + count - 1
    print(
        f"programs {given.first} to {last} of seed {given.seed}: bitwise identical on real "
        f"processes and in the simulator, in {time.monotonic() - start:.0f} s"
    )


if __name__ == "__main__":
    main()
