"""``dectool doctor --cluster``: checks the operations of a real job against NumPy's results."""

from __future__ import annotations

import os
import re
import socket
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from dectool import compression, topology
from dectool._utils._text import format_size, format_table
from dectool.backends.mpi.job import _libfabric
from dectool.cli._errors import describe
from dectool.cli._gpus import diagnose_installation, find_usable_libraries
from dectool.cli._job import is_first, run_on_cluster
from dectool.cli._output import console, print_verdict
from dectool.cli._tables import print_json
from dectool.communicator import Communicator
from dectool.communicator.arrays._devices import ON_DEVICE, device_arrays, on_device
from dectool.errors import ArgumentError, DeadlockError

TIMEOUT = 45.0
"""Timeout per wait [s]; the first operation connects all GPUs and compiles the kernels."""

_CHECKED, _LARGEST, _BUDGET = 1 << 16, 1 << 25, 0.1
"""Elements in the correctness check; limits on the timed array's elements and duration [s]."""

_KINDS = {"array": "CuPy", "torch": "tensors"}

_NETWORK = (
    "check that the hosts reach each other on all TCP ports; with several interfaces, select one: "
    "NCCL_SOCKET_IFNAME for NCCL, FI_TCP_IFACE or UCX_NET_DEVICES for MPICH, "
    "OMPI_MCA_btl_tcp_if_include for Open MPI"
)
_WRONG_ON_GPUS = (
    "rerun with DECTOOL_TRANSPORT=staged; if that is correct, peer access between the GPUs is "
    "faulty: disable PCI ACS and the IOMMU, or set NCCL_P2P_DISABLE=1"
)
_WRONG = "check that all hosts have the same versions of dectool, NumPy and MPI"


class _Operation(NamedTuple):
    """An operation to check.

    Attributes:
        call: Runs it on an array.
        expected: Its result, given a function that returns the array of each rank.
        sent: Bytes that a rank sends, per byte of the array.
    """

    call: Callable[[Any], Any]
    expected: Callable[[Callable[[int], Any]], Any]
    sent: float


def check_cluster(n: int | None, hosts: str | None, launcher: str | None, as_json: bool) -> bool:
    """Check a job, print the report on rank 0, and return whether all checks passed."""
    try:
        result, _ = run_on_cluster(_program, n=n, hosts=hosts, launcher=launcher, timeout=TIMEOUT)
    except ArgumentError:
        raise
    except Exception as error:
        fixes = [_NETWORK] if isinstance(error, DeadlockError) else []
        report = {
            "error": describe(error),
            "fixes": fixes + diagnose_installation(),
            "works": False,
        }
    else:
        report = _build_report(list(result.values))
    if is_first():
        print_json(report) if as_json else _show(report)
    return bool(report["works"])


def _program(comm: Communicator) -> dict[str, Any]:
    from dectool.backends.devices import _visibility
    from dectool.backends.mpi.messages._progress_thread import NO_THREADS, threads_may_call

    engine = comm._operations.engine  # type: ignore[attr-defined]
    with tempfile.NamedTemporaryFile("r", errors="replace") as log:
        # NCCL names its network only in its log, and reads these settings at its first call.
        os.environ.update(NCCL_DEBUG="INFO", NCCL_DEBUG_SUBSYS="INIT,NET", NCCL_DEBUG_FILE=log.name)
        fixes, usable = diagnose_installation(), find_usable_libraries()
        libraries = [name for name in _KINDS if comm.allreduce(int(name in usable), "min")]
        if comm.allreduce(len(usable), "max") and not _visibility.has_device():
            fixes.append("other ranks have a GPU and this one has none; request one on every node")
        checks = {}
        for library in libraries or [""]:
            for name, operation in _make_operations(comm):
                label = f"{name}, {_KINDS[library]}" if library else name
                try:
                    checks[label] = _check(comm, operation, library)
                except Exception as error:
                    error.add_note(f"while checking the {label} on {socket.gethostname()}")
                    raise
        network = _parse_nccl_network(log.read())
    near, others = engine.shared_buffers.near, set(range(comm.size)) - {comm.rank}
    if libraries:
        fixes += _diagnose_network(network, between_nodes=not others <= set(near))
    if not (threads_may_call() or others <= set(near) or comm.rank):
        fixes.append(NO_THREADS)
    by_host = ("shared memory" if rank in near else "MPI network" for rank in others)
    identity = engine.devices.arrays.device.identity() if libraries else None
    return {
        "host": socket.gethostname(),
        "gpu": identity and f"{identity.mig or identity.bus}: {identity}",
        "transports": dict(Counter(engine.devices.transports.values() if libraries else by_host)),
        "streams": None,  # a released key of the JSON report
        "nccl_network": network,
        "checks": checks,
        "fixes": fixes,
    }


def _parse_nccl_network(log: str) -> str | None:
    """Return the network named in an NCCL log.

    Example:
        >>> _parse_nccl_network("first:7:9 [0] NCCL INFO Using network AWS Libfabric")
        'AWS Libfabric'
    """
    found = re.search(r"NCCL INFO Using network (.+)", log)
    return found[1].strip() if found else None


def _diagnose_network(network: str | None, *, between_nodes: bool) -> list[str]:
    """Return the reasons why NCCL does not use the cluster's fabric, each with its fix."""
    if clash := _libfabric.find_clash():
        return [clash]
    own = _libfabric.find_site_library()
    if network == "Socket" and between_nodes and own and not own.is_relative_to("/usr"):
        return [
            f"NCCL uses TCP although {own} is installed; put the cluster's aws-ofi-nccl plugin on "
            "LD_LIBRARY_PATH, or see why it fails in a training run with NCCL_DEBUG=INFO"
        ]
    return []


def _make_operations(comm: Communicator) -> Iterator[tuple[str, _Operation]]:
    n, i, W, C = comm.size, comm.rank, topology.ring(comm.size), compression.MinMax8()
    neighbors = list(W.in_neighbors(i))
    windows: dict[int, Any] = {}

    def average(of: Callable[[int], Any], sent: Callable[[Any], Any] = lambda x: x) -> Any:
        return W.self_weight(i) * of(i) + sum(W.weight(i, j) * sent(of(j)) for j in neighbors)

    def through_window(x: Any) -> Any:
        if len(x) not in windows:
            while windows:
                windows.popitem()[1].free()
            windows[len(x)] = comm.window(x, f"doctor {len(x)}", W)
        window = windows[len(x)]
        window.put(x)
        window.fence()
        result = window.update()
        window.fence()
        return result

    def mean(of: Callable[[int], Any]) -> Any:
        return sum(of(j).astype(np.float64) for j in range(n)) / n

    exchange, degree = partial(comm.neighbor_allreduce, topology=W), len(neighbors)
    compressed = partial(average, sent=lambda x: C.decompress(C.compress(x)))
    yield "all-reduce", _Operation(comm.allreduce, mean, 2 * (n - 1) / n)
    yield "neighbor average", _Operation(exchange, average, degree)
    yield (
        "8-bit neighbor average",
        _Operation(partial(exchange, compressor=C), compressed, degree / 4),
    )
    yield "window", _Operation(through_window, average, degree)
    for window in windows.values():
        window.free()


def _check(comm: Communicator, operation: _Operation, library: str) -> dict[str, Any]:
    """Return an operation's maximum error, and its bandwidth on the largest array timed."""

    def placed(x: Any) -> Any:
        return on_device(x, "float32", library + ON_DEVICE).flat if library else x

    def drawn(rank: int) -> Any:
        return np.random.default_rng(rank).standard_normal(_CHECKED, np.float32)

    def timed(x: Any) -> float:
        comm.barrier()
        start = time.perf_counter()
        operation.call(x)
        comm._operations.synchronize_devices()
        return float(comm.allreduce(time.perf_counter() - start, "max"))

    found = operation.call(placed(drawn(comm.rank)))
    found = device_arrays().opened(found, 0).host() if library else found
    error = float(np.abs(found - operation.expected(drawn)).max())
    elements = 4 * _CHECKED
    while True:
        x = placed(np.ones(elements, np.float32))
        seconds = min(timed(x), timed(x))
        if seconds > _BUDGET or 4 * elements > _LARGEST:
            break
        elements *= 4
    bandwidth = operation.sent * x.nbytes / seconds
    return {"error": error, "bytes": int(x.nbytes), "seconds": seconds, "bandwidth": bandwidth}


def _build_report(ranks: list[dict[str, Any]]) -> dict[str, Any]:
    checks, fixes = {}, dict[str, None]()
    for name, first in ranks[0]["checks"].items():
        errors = [rank["checks"][name]["error"] for rank in ranks]
        wrong = [rank for rank, error in enumerate(errors) if not error < 1e-4]  # NaN is wrong too
        checks[name] = {**first, "error": float(np.max(errors)), "wrong_on_ranks": wrong}
        if wrong:
            fixes[_WRONG_ON_GPUS if ranks[0]["gpu"] else _WRONG] = None
    for rank in ranks:
        fixes |= dict.fromkeys(f"on {rank['host']}: {fix}" for fix in rank["fixes"])
    places = [
        {name: rank[name] for name in ("host", "gpu", "transports", "streams", "nccl_network")}
        for rank in ranks
    ]
    return {"ranks": places, "checks": checks, "fixes": list(fixes), "works": not fixes}


def _show(report: dict[str, Any]) -> None:
    lines = [f"failed: {report['error']}"] if "error" in report else []
    for number, rank in enumerate(report.get("ranks", ())):
        ways = ", ".join(f"{how} to {count}" for how, count in sorted(rank["transports"].items()))
        gpu = f"GPU {rank['gpu']}" if rank["gpu"] else "CPU"
        network = f"; NCCL's network: {rank['nccl_network']}" if rank["nccl_network"] else ""
        lines.append(f"rank {number}: {rank['host']}; {gpu}; {ways or 'no other rank'}{network}")
    rows = []
    for name, check in report.get("checks", {}).items():
        state = "correct"
        if check["wrong_on_ranks"]:
            state = f"WRONG by {check['error']:.3g} on ranks {check['wrong_on_ranks']}"
        timing = f"{format_size(check['bytes'], 6)} in {1e3 * check['seconds']:.1f} ms"
        rate = f"{8e-9 * check['bandwidth']:.3g} Gbit/s sent per rank"
        rows.append((name, f"{state}; {timing}, {rate}"))
    lines += format_table(rows)
    lines += [f"fix: {fix}" for fix in report["fixes"]]
    console().print("\n".join(lines), soft_wrap=True, markup=False)
    print_verdict(report["works"], "The cluster works.", "The cluster has problems.")
