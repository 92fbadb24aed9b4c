"""The arguments of ``solve`` that an imperfect network excludes."""

from __future__ import annotations

from typing import Any

from dectool._utils._text import listing
from dectool.algorithms import Algorithm, TorchAlgorithm
from dectool.errors import ArgumentError, UnsupportedOperation
from dectool.history import History


def check_links(algorithm: Algorithm, options: Any, backend: str) -> None:
    """Raise if a run on ``topology.imperfect`` has a second clock or a second model of failures."""
    timed = options.pick("duration", "network", "compute")
    refused = {
        **{f"{name}=": value is not None for name, value in timed.items()},
        "trace=": options.trace,
        "faults=": options.faults,
        "missing=": options.missing != "error",
        "device=": options.device is not None and str(options.device) != "cpu",
        "backend='elastic'": backend == "elastic",
        f"the asynchronous {algorithm.name}": algorithm.asynchronous,
        "a TorchAlgorithm": isinstance(algorithm, TorchAlgorithm),
    }
    if names := [*filter(refused.get, refused)]:
        raise UnsupportedOperation(
            "topology.imperfect counts in steps that all ranks take together on the CPU, so it "
            f"does not support {listing(names)}; omit that, or pass the plain graph"
        )


def check_same_links(resume: History | None, name: str) -> None:
    """Raise if messages in transit would go on in another network, even with ``check=False``."""
    if resume is not None and resume._inboxes and resume.about["topology"] != name:
        raise ArgumentError(
            f"resume has messages in transit on {resume.about['topology']}, which cannot go on "
            f"with {name}; pass the same network, or start a new run with x0=history.x"
        )
