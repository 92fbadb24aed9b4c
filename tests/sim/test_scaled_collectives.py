"""On a scaled network, a collective has the full-size model's times and the small one's bits."""

import numpy as np
import pytest

import dectool
from dectool import algorithms, compression, problems, sim, topology

NETWORK = sim.AlphaBeta(latency=1e-5, bandwidth=1e8, codec=sim.Codec(2e9, 3e9))
STRAGGLERS = sim.Exponential(1e-4)
QSGD, TOPK = compression.get("qsgd:4"), compression.get("topk:0.1")
ELEMENTS = 10
"""Fewer than most runs have ranks. At a scale of 10,000 they select other algorithms."""


def average_nodes(comm, x, **options):
    nodes = topology.ring(comm.size // comm.local_size)
    return comm.hierarchical_neighbor_allreduce(x, topology=nodes, **options)


def overlap(comm, request):
    comm.elapse(1e-3)
    return request.wait()


COLLECTIVES = {
    **{
        name: lambda comm, x, name=name: comm.allreduce(x, algorithm=name)
        for name in ("auto", "flat", "ring", "recursive_doubling", "rabenseifner", "tree")
    },
    "hierarchical": lambda comm, x: comm.allreduce(x, algorithm="hierarchical"),
    "max": lambda comm, x: comm.allreduce(x, op="max"),
    "container": lambda comm, x: comm.allreduce({"wide": x, "also": x})["wide"],
    "allgather": lambda comm, x: comm.allgather(x),
    "broadcast": lambda comm, x: comm.broadcast(x, root=3),
    "reduce_scatter": lambda comm, x: comm.reduce_scatter(x),
    "alltoall": lambda comm, x: comm.alltoall(x),
    "qsgd allreduce": lambda comm, x: comm.allreduce(x, compressor=QSGD),
    "topk allreduce": lambda comm, x: comm.allreduce(x, compressor=TOPK),
    "qsgd broadcast": lambda comm, x: comm.broadcast(x, root=3, compressor=QSGD),
    "nodes": average_nodes,
    "qsgd nodes": lambda comm, x: average_nodes(comm, x, compressor=QSGD),
    "iallreduce": lambda comm, x: overlap(comm, comm.iallreduce(x)),
    "iallgather": lambda comm, x: overlap(comm, comm.iallgather(x)),
    "ibroadcast": lambda comm, x: overlap(comm, comm.ibroadcast(x, root=3)),
    "ireduce_scatter": lambda comm, x: overlap(comm, comm.ireduce_scatter(x)),
    "ialltoall": lambda comm, x: overlap(comm, comm.ialltoall(x)),
    "qsgd iallreduce": lambda comm, x: overlap(comm, comm.iallreduce(x, compressor=QSGD)),
}


def run(name, size, network, elements, *, has_data=True, **options):
    def program(comm):
        rows = (size,) if name.endswith(("reduce_scatter", "alltoall")) else ()
        if has_data:
            x = comm.rng("x").normal(size=(*rows, elements))
        else:
            torch = pytest.importorskip("torch")
            shape = (*np.shape(comm.rank), *rows, elements)
            x = torch.empty(shape, dtype=torch.float64, device="meta")
        with comm.computing():
            pass
        return COLLECTIVES[name](comm, x)

    return dectool.run(program, size, network=network, **{"compute": STRAGGLERS} | options)


def check(name, size, scales, network=NETWORK, **options):
    """Compare a run at each scale with the full-size one; return the last scaled run."""
    small = run(name, size, network, ELEMENTS, **options)
    for scale in scales:
        scaled = run(name, size, network.scaled(scale), ELEMENTS, **options)
        full = small
        if scale > 1:
            has_data = size * size * scale < 10**6  # else the full size needs gigabytes
            full = run(name, size, network, ELEMENTS * scale, has_data=has_data, **options)
        np.testing.assert_allclose(scaled.times, full.times, rtol=1e-9)
        assert scaled.messages == full.messages
        assert type(scaled.bytes) is int
        assert scaled.bytes == pytest.approx(full.bytes / scale, abs=size)
        assert np.array(scaled.values).tobytes() == np.array(small.values).tobytes()
    return scaled


@pytest.mark.parametrize("name", COLLECTIVES)
def test_a_collective_takes_the_time_of_the_full_size(name):
    for per_node in (2,) if "nodes" in name else (1, 2):
        stacked, events = (
            check(name, 6, [2000], backend=backend, ranks_per_node=per_node)
            for backend in ("stacked", "sim")
        )
        if name != "qsgd iallreduce":  # only on "sim" does its codec share a device with the rank
            assert list(stacked.times) == list(events.times)
        assert stacked.bytes == events.bytes


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["stacked", "sim"])
@pytest.mark.parametrize("name", COLLECTIVES)
@pytest.mark.parametrize(("size", "per_node"), [(5, 1), (32, 1), (32, 4), (256, 1)])
def test_every_collective_at_every_scale_and_size(name, size, per_node, backend):
    check(name, size, [1, 100, 10_000], backend=backend, ranks_per_node=per_node)


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["stacked", "sim"])
@pytest.mark.parametrize(
    "name", ["auto", "hierarchical", "broadcast", "qsgd allreduce", "nodes", "qsgd nodes"]
)
def test_on_many_nodes(name, backend):
    check(name, 256, [1, 100, 10_000], backend=backend, ranks_per_node=8)


MEASURED = sim.CollectiveTimes("allreduce", {8: "20us", "1GB": "9s"}, nodes=3, ranks_per_node=2)
OTHER_NETWORKS = {
    "LogGP": sim.LogGP(L=1e-5, o=1e-6, g=1e-6, G=1e-8),
    "random": sim.AlphaBeta(latency=sim.Exponential(1e-4), bandwidth=1e8),
    "fabric": sim.Fabric(3, 2, nic="1Gbps", intra_node="9Gbps", sum_bandwidth=1e9),
    "measured": sim.Fabric(3, 2, nic="1Gbps", intra_node="9Gbps", collectives=[MEASURED]),
}


@pytest.mark.parametrize("network", OTHER_NETWORKS.values(), ids=OTHER_NETWORKS)
def test_on_other_networks(network):
    for name in ("auto", "ring", "broadcast", "allgather", "qsgd allreduce", "qsgd nodes"):
        check(name, 6, [2000], network, ranks_per_node=2)


def test_half_precision_between_gpus():
    def time(network, elements):
        def program(comm):
            comm.allreduce(np.ones(elements, "float16"))

        return dectool.run(program, network=network, compute=sim.GPU.preset("a100")).times

    fabric = OTHER_NETWORKS["fabric"]
    np.testing.assert_allclose(time(fabric.scaled(4000), 10), time(fabric, 40_000), rtol=1e-9)


def solve(method, elements, network, **options):
    problem = problems.Quadratic(
        h=np.ones((6, elements)), b=np.arange(6.0)[:, None] + np.zeros(elements)
    )
    return dectool.solve(method, problem, steps=4, network=network, compute=STRAGGLERS, **options)


@pytest.mark.parametrize("at", [1e-3, 4e-3, 5e-3])
def test_a_crash_strikes_as_at_full_size(at):
    options = {
        "faults": [sim.Crash(2, at=at)],
        "backend": "sim",
        "missing": "self",
        "optimum": False,
    }
    method = algorithms.AllReduceGD(0.1)
    scaled = solve(method, ELEMENTS, NETWORK.scaled(2000), **options)
    full = solve(method, ELEMENTS * 2000, NETWORK, **options)
    np.testing.assert_array_equal(scaled["alive"], full["alive"])
    assert scaled["alive"][-1] == 5
    np.testing.assert_allclose(scaled.state["x"][0, 0], full.state["x"][0, 0], rtol=1e-12)
    # The votes of one byte are scaled too.
    np.testing.assert_allclose(scaled["time"], full["time"], rtol=0.1)


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_scales_multiply_and_may_be_fractions(backend):
    for network, elements, full in (
        (NETWORK.scaled(40).scaled(50), 10, 20_000),
        (NETWORK.scaled(1e-3), 20_000, 20),
    ):
        scaled = run("auto", 3, network, elements, backend=backend)
        expected = run("auto", 3, NETWORK, full, backend=backend)
        np.testing.assert_allclose(scaled.times, expected.times, rtol=1e-9)


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_sizes_that_depend_on_the_data_are_multiplied(backend):
    def program(comm):
        comm.allreduce(comm.rng("x").normal(size=9), compressor=compression.get("threshold:0.5"))

    scaled, slower = (
        dectool.run(program, 3, backend=backend, network=network).times
        for network in (sim.AlphaBeta(bandwidth=1e3).scaled(10), sim.AlphaBeta(bandwidth=1e2))
    )
    np.testing.assert_allclose(scaled, slower, rtol=1e-12)


def test_groups_reduce_at_the_same_time():
    def program(comm, elements):
        return comm.split(comm.rank % 2).allreduce(np.full(elements, float(comm.rank)))[0]

    scaled = dectool.run(program, 6, args=(10,), network=NETWORK.scaled(2000))
    assert list(scaled.values) == [2.0, 3.0] * 3
