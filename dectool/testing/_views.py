"""Checks that repeated calls accept arrays of any memory layout."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from dectool import compression, topology
from dectool.testing._arrays import BY_ROWS, OPERATIONS, RING, N, tidy
from dectool.testing._check import check
from dectool.testing._compare import assert_same_on_ranks
from dectool.testing._kinds import FLOAT64, Kind, available, values
from dectool.testing._runner import Runner

BEFORE = 2
"""Calls before the checked ones, as a backend may use a faster path for a repeated operation."""


def unusual(x: Any) -> dict[str, Any]:
    """Return arrays that are not contiguous, aligned or in native byte order.

    Args:
        x: An array whose last axis has an even length.

    Returns:
        Arrays like ``x`` whose last axis is half as long.
    """
    half = x.shape[-1] // 2
    shape = (*x.shape[:-1], half)
    first = x[..., :half]
    if hasattr(x, "detach"):
        views = {
            "with gaps": x[..., ::2],
            "repeated": x[..., :1].expand(*shape),
            "transposed": first.mT.contiguous().mT,
        }
        return views | {"conjugate": first.conj()} if x.is_complex() else views
    views = {
        "with gaps": x[..., ::2],
        "backwards": x[..., ::-2],
        "repeated": np.broadcast_to(x[..., :1], shape),
        "transposed": np.asfortranarray(first),
        "at odd addresses": np.zeros(first.nbytes + 1, np.uint8)[1:].view(x.dtype).reshape(shape),
        "a field of records": np.zeros(shape, [("tag", "i1"), ("x", x.dtype)])["x"],
        "of other byte order": first.astype(x.dtype.newbyteorder()),
        "read-only": first.copy(),
    }
    for name in ("at odd addresses", "a field of records"):
        views[name][...] = first
    views["read-only"].flags.writeable = False
    return views


Operation = Callable[[Any, Any], Any]


def _blocking(operation: Callable[[Any, Any, str], Any]) -> Operation:
    return lambda comm, x: operation(comm, x, "")


def _compressed(comm: Any, x: Any) -> Any:
    coder = compression.get("minmax8")
    return {
        "average": comm.neighbor_allreduce(x, compressor=coder),
        "allreduce": comm.allreduce(x, compressor=coder),
        "payload": comm.neighbor_allreduce(comm.compress(x, compression.TopK(2))),
    }


PORTABLE: dict[str, Operation] = {
    **{name: _blocking(each) for name, each in {**OPERATIONS, **BY_ROWS}.items()},
    "ineighbor_allreduce": lambda comm, x: comm.ineighbor_allreduce(x).wait(),
    "mix": lambda comm, x: comm.mix(comm.neighbor_allgather(x), own=x),
    "container": lambda comm, x: comm.neighbor_allreduce([x, {"again": x}]),
    "buckets": lambda comm, x: comm.neighbor_allreduce(comm.buckets([x, x])).views,
}
"""Operations that every backend supports; ``x`` has one row per rank."""


def _to_neighbors(comm: Any, x: Any) -> Any:
    left, right = (comm.rank - 1) % N, (comm.rank + 1) % N
    scaled = {"self_weight": 0.5, "src_weights": {left: 0.5}, "dst_weights": {right: 2.0}}
    return {
        "scaled": comm.neighbor_allreduce(x, **scaled),
        "alltoall": comm.neighbor_alltoall(x[:2]),
        "mix": comm.mix(x[:2]),
        "exchange": comm.exchange({left: x, right: x}, [left, right]),
        "group": comm.node.neighbor_allreduce(x, topology.complete(comm.node.size)),
    }


def _check_calls(runner: Runner, kind: Kind, width: int, operations: dict[str, Operation]) -> None:
    xs = values(kind, N, (N, 2 * width), 139)

    def program(comm: Any, plainly: bool) -> Any:
        views = unusual(comm.per_rank(xs.__getitem__))
        got = {}
        for name, operation in operations.items():
            for _ in range(0 if plainly else BEFORE):
                operation(comm, tidy(views["with gaps"]))
            for view, x in views.items():
                got[f"{name}, {view}"] = operation(comm, tidy(x) if plainly else x)
        return got

    got = runner(lambda comm: program(comm, False), N, topology=RING, ranks_per_node=2)
    expected = runner(lambda comm: program(comm, True), N, topology=RING, ranks_per_node=2)
    assert_same_on_ranks(got, expected, kind.name)


@check()
def repeated_calls_take_unusual_views(runner: Runner) -> None:
    """Strided, unaligned and byte-swapped views, small and large."""
    for kind in available("numpy float64", "torch complex64"):
        _check_calls(runner, kind, 3, PORTABLE)
    few = {name: PORTABLE[name] for name in ("neighbor_allreduce", "allreduce", "allgather")}
    for kind in available("numpy float16", "numpy complex64", "torch float32"):
        _check_calls(runner, kind, 3, few)
    for width in (600, 10_000):
        _check_calls(runner, FLOAT64, width, few)


@check()
def compressors_take_unusual_views(runner: Runner) -> None:
    """Compressed operations accept such views."""
    for kind in available("numpy float64", "numpy float16", "torch float32"):
        _check_calls(runner, kind, 3, {"compressed": _compressed})


@check("exchange")
def ranks_that_name_others_may_pass_unusual_views(runner: Runner) -> None:
    """Operations with ``dst_weights``, and in groups, accept such views."""
    _check_calls(runner, FLOAT64, 3, {"to neighbors": _to_neighbors})


@check("window")
def windows_take_unusual_views(runner: Runner) -> None:
    """Repeated put, accumulate, add and set accept such views."""

    def program(comm: Any, x: Any) -> Any:
        shown = []
        with comm.window(x, name="views") as win:
            for _ in range(3):
                win.put(x)
                win.fence()
                shown += [win.update(), win.slot((comm.rank + 1) % N)]
                win.fence()
                win.accumulate(x)
                win.add(x, [comm.rank])
                win.fence()
                shown += [win.collect(), win.value]
                win.fence()
                win.set(x)
        return shown

    for width in (3, 1000):
        _check_calls(runner, FLOAT64, width, {"window": program})
