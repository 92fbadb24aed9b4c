"""BlueFog's operations, against matrix products and the values in its documentation."""

import itertools
import json
import os
from unittest import mock

import networkx as nx
import numpy as np
import pytest
import torch

import dectool
import dectool.compat.bluefog.torch as bf
from dectool import sim
from dectool.compat.bluefog.common.util import env
from tests.compat.ranks import SIZES, Point, as_script, run, same, step, vector

FLOATS = (torch.float16, torch.float32, torch.float64)
INTEGERS = (torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64)
Type = bf.CommunicationType


def start(*args):
    bf.init(*args)
    return bf.rank(), bf.size()


def uniform(graph):
    """Return W of an unweighted graph."""
    edges = (nx.to_numpy_array(graph).T != 0) | np.eye(len(graph), dtype=bool)
    return edges / edges.sum(axis=1, keepdims=True)


def basics():
    i, n = start(bf.RingGraph, True)
    assert bf.is_topo_weighted()
    assert bf.in_neighbor_ranks() == sorted({(i - 1) % n, (i + 1) % n} - {i})
    assert bf.set_topology(bf.RingGraph(n))  # BlueFog keeps the old flag for an equal graph
    assert not bf.is_topo_weighted()
    bf.init()
    assert bf.IsTopologyEquivalent(bf.load_topology(), bf.ExponentialTwoGraph(n))
    assert bf.out_neighbor_ranks() == sorted((i + k) % n for k in (1, 2) if k < n)
    assert (bf.local_rank(), bf.local_size(), bf.machine_size()) == (i, n, 1)
    for wrong in (nx.path_graph(n), bf.RingGraph(n + 1)):
        with pytest.raises(TypeError, match="DiGraph"):
            bf.set_topology(wrong)
    bf.shutdown()
    with pytest.raises(ValueError, match=r"bf\.init"):
        bf.size()


def collectives():
    i, n = start()
    for dtype in FLOATS + INTEGERS:
        x = torch.full((i + 1, 2), i, dtype=dtype)
        gathered = bf.allgather(x)
        assert gathered.dtype == dtype
        same(gathered[:, 0], np.repeat(range(n), range(1, n + 1)))
        same(bf.broadcast(x[0], n - 1), n - 1)
        same(bf.allreduce(x[0], average=False), n * (n - 1) / 2)
        same(x, i)
    leaf = torch.tensor(float(i), requires_grad=True)
    assert bf.allreduce_(leaf) is leaf
    same(leaf, (n - 1) / 2)
    x = vector(i)
    assert bf.synchronize(bf.broadcast_nonblocking_(x, 0)) is x
    same(x, 0)
    with pytest.raises(AssertionError):
        bf.allreduce(torch.tensor([1]))
    for wrong in (torch.ones(2, 3).T, torch.tensor([1])):
        with pytest.raises(ValueError, match=r"contiguous|int64"):
            bf.neighbor_allreduce(wrong)


def handles():
    i, n = start()
    names = "abc" if i % 2 else "cba"  # matched by name, not by order
    started = {k: bf.allreduce_nonblocking(vector(ord(k) + i), name=k) for k in names}
    with pytest.raises(ValueError, match="in use"):
        bf.allreduce_nonblocking(vector(0), name="a")
    for name, handle in started.items():
        while not bf.poll(handle):
            pass
        same(bf.wait(handle), ord(name) + (n - 1) / 2)
    with pytest.raises(ValueError, match="unknown"):
        bf.synchronize(handle)


def static_neighbors():
    i, n = start()
    X = np.arange(n) + 40.0
    skewed = nx.DiGraph(np.triu(np.arange(1.0, n * n + 1).reshape(n, n)))  # sums are not 1
    for graph in (bf.ExponentialGraph(n), bf.RingGraph(n, 1), bf.StarGraph(n, n - 1), skewed):
        for weighted, W in ((False, uniform(graph)), (True, nx.to_numpy_array(graph).T)):
            assert bf.set_topology(graph, weighted)
            same(bf.neighbor_allreduce(vector(X[i])), (W @ X)[i])
        same(bf.neighbor_allgather(vector(i)), sorted(set(graph.predecessors(i)) - {i}))
    bf.init()
    exact = (uniform(bf.load_topology()) @ X)[i]
    for dtype in FLOATS[:2]:  # correctly rounded
        handle = bf.neighbor_allreduce_nonblocking(torch.tensor(X[i], dtype=dtype))
        assert bf.synchronize(handle) == torch.tensor(exact, dtype=dtype)
    same(bf.neighbor_allreduce(torch.full((1 << 17,), X[i])), exact, 1e-5)
    if n == 4:  # BlueFog returns 1.667, 1.333, 1, 2 for this subset of the in-neighbors
        result = bf.neighbor_allreduce(vector(i), self_weight=0.5, src_weights={(i - 1) % 4: 0.5})
        same(result, [1.5, 0.5, 1.5, 2.5][i])
        with pytest.raises(ValueError, match="in-neighbors"):
            bf.neighbor_allreduce(vector(i), self_weight=0.5, src_weights={(i + 1) % 4: 0.5})
    with pytest.raises(ValueError, match="together"):
        bf.neighbor_allreduce(vector(i), self_weight=0.5)


def dynamic_neighbors():
    i, n = start()
    x = vector(i)
    for dests, sources in itertools.islice(
        bf.GetDynamicOnePeerSendRecvRanks(bf.load_topology(), i), 2
    ):
        assert bf.InferSourceFromDestinationRanks(dests) == sources
        share = 1 / (len(sources) + 1)
        weights = dict.fromkeys(sources, share)
        x = bf.neighbor_allreduce(x, self_weight=share, src_weights=weights, dst_weights=dests)
    same(x, (n - 1) / 2)
    # A chain: the first rank receives nothing, and the last sends nothing.
    before, after = [i - 1] * (i > 0), [i + 1] * (i < n - 1)
    weights = {"src_weights": dict.fromkeys(before, 2.0), "dst_weights": dict.fromkeys(after, 5.0)}
    same(bf.neighbor_allreduce(x := vector(i + 1), self_weight=3.0, **weights), 13 * i + 3)
    same(x, i + 1)
    dests, A = bf.InferDestinationFromSourceRanks(before, construct_adjacency_matrix=True)
    assert dests == after
    same(A, uniform(nx.path_graph(n, nx.DiGraph)).T)
    others = np.array([j for j in reversed(range(n)) if j != i], int)
    gathered = bf.neighbor_allgather(torch.full((i,), i), src_ranks=others, dst_ranks=others)
    same(gathered, np.repeat(others, others))
    if n > 1:
        same(bf.pair_gossip(vector(i), i ^ 1, 0.25, 0.75), 0.25 * i + 0.75 * (i ^ 1))
        with pytest.raises(ValueError, match="rank 0 sends to rank 1"):
            bf.neighbor_allreduce(x, self_weight=1.0, src_weights={}, dst_weights=after)


def machines():
    with env(BLUEFOG_NODES_PER_MACHINE="2"):
        i, n = start()
    each, a, m = min(n, 2), i // 2, max(1, n // 2)
    assert (bf.local_size(), bf.local_rank(), bf.machine_rank()) == (each, i % 2, a)
    means = np.arange(n).reshape(m, each).mean(axis=1)
    same(bf.allreduce(vector(i), is_hierarchical_local=True), means[a])
    with pytest.raises(ValueError, match="set_machine_topology"):
        bf.hierarchical_neighbor_allreduce(vector(i))
    for A in (np.array([[0.75, 0.5], [0.25, 0.5]]), np.array([[1.0, 2.0], [0.0, 4.0]])):
        assert bf.set_machine_topology(nx.DiGraph(A[:m, :m]), is_weighted=True)
        handle = bf.hierarchical_neighbor_allreduce_nonblocking(vector(i), name="x")
        same(bf.synchronize(handle), (A[:m, :m].T @ means)[a])
    if m == 2:
        assert bf.in_neighbor_machine_ranks() == [0] * a
        weights = {"src_machine_weights": {1 - a: 0.5}, "dst_machine_weights": {1 - a: 6.0}}
        result = bf.hierarchical_neighbor_allreduce(vector(i), self_weight=1.0, **weights)
        same(result, means[a] + 3 * means[1 - a])
        released = {"neighbor_machine_weights": {1 - a: 0.5}, "send_neighbor_machines": [1 - a]}
        result = bf.hierarchical_neighbor_allreduce(vector(i), self_weight=1.0, **released)
        same(result, means[a] + 0.5 * means[1 - a])
        handle = bf.hierarchical_neighbor_allreduce_nonblocking(vector(i), 1.0, *released.values())
        same(bf.synchronize(handle), result)
        for name, value in released.items():
            with pytest.raises(ValueError, match=f"{name}, not both"):
                bf.hierarchical_neighbor_allreduce(vector(i), 1.0, **weights, **{name: value})
    with pytest.raises(TypeError, match="pass src_machine_weights instead of neighbor_weights"):
        bf.hierarchical_neighbor_allreduce(vector(i), self_weight=1.0, neighbor_weights={})
    for average in (bf.neighbor_allreduce, bf.neighbor_allreduce_nonblocking):
        with pytest.raises(TypeError, match=r"src_weights instead.*dst_weights instead"):
            average(vector(i), self_weight=1.0, neighbor_weights={}, send_neighbors=[])


def windows():
    i, n = start()
    sources, W, X = bf.in_neighbor_ranks(), uniform(bf.load_topology()), np.arange(n)
    x = vector(i)
    assert bf.win_create(x, "x")
    assert not bf.win_create(x, "x")
    assert bf.win_create(vector(1), "a", zero_init=True)
    assert bf.get_current_created_window_names() == ["a", "x"]
    assert n < 4 or not bf.set_topology(bf.RingGraph(n))
    same(bf.win_update("a"), W[i, i])
    x.mul_(2)  # the window is this tensor, and the slots keep the old value
    same(bf.win_update("x", clone=True), i + W[i, i] * i)
    bf.barrier()
    assert bf.win_get("x", dict.fromkeys(sources, 3.0), require_mutex=True)
    assert bf.get_win_version("x") == dict.fromkeys(sources, 1)
    same(bf.win_update("x", clone=True), 6 * (W @ X)[i] - 4 * W[i, i] * i)
    assert bf.get_win_version("x") == dict.fromkeys(sources, 0)
    bf.barrier()
    handles = [bf.win_put_nonblocking(vector(k * i), "x") for k in range(5)]  # crashes BlueFog
    assert all(map(bf.win_wait, handles))
    assert not bf.win_wait(handles[0])
    with bf.win_mutex("x"):
        assert bf.win_accumulate(x, "x", self_weight=0.5, require_mutex=True)
    same(x, i)
    bf.barrier()
    for _ in range(2):  # the second time, the slots are empty
        assert bf.win_update_then_collect("x") is x
        same(x, i + 6 * sum(sources))
    with pytest.raises(ValueError, match=r"no edge|itself"):
        bf.win_put(x, "x", dst_weights={(i + 3) % n if n == 4 else i: 1.0})
    assert bf.win_free("a")
    assert not bf.win_free("a")
    assert bf.win_free()


def push_sum():
    """On a star with equal shares, only x / p tends to the mean."""
    i, n = start(bf.StarGraph)
    bf.turn_on_win_ops_with_associated_p()
    bf.win_create(x := vector(i), "x", zero_init=True)
    share = 1 / (len(bf.out_neighbor_ranks()) + 1)
    for _ in range(20):
        bf.win_accumulate(x, "x", share, dict.fromkeys(bf.out_neighbor_ranks(), share))
        bf.barrier()
        bf.win_update_then_collect("x")
        bf.barrier()
    p = bf.win_associated_p("x")
    same(bf.allreduce(vector(p, x.item()), average=False), [n, n * (n - 1) / 2])
    same(x / p, (n - 1) / 2, 1e-4)
    assert n < 4 or abs(p - 1) > 0.1
    bf.turn_off_win_ops_with_associated_p()
    bf.win_put(x, "x", self_weight=0.5)
    assert bf.win_associated_p("x") == p
    bf.win_free()


def utilities():
    i, n = start()
    model = Point(i + 1.0)
    adam = torch.optim.Adam(model.parameters(), lr=0.5 + i)
    if i == 0:  # as if only this rank had loaded a checkpoint
        step(model, adam, 10.0)
    bf.broadcast_parameters(model.state_dict(), root_rank=0)
    bf.broadcast_optimizer_state(adam, root_rank=0)
    same(model.x, 0.5, 1e-8)
    same([adam.param_groups[0]["lr"], adam.state[model.x]["exp_avg"].item()], [0.5, 1.0])
    bf.allreduce_parameters((model := Point(float(i))).named_parameters())
    same(model.x, (n - 1) / 2)


def wrapped(factory, *args, **named):
    model = Point(float(bf.rank() ** 2))
    return model, factory(torch.optim.SGD(model.parameters(), lr=1.0), model, *args, **named)


def optimizers():
    with env(BLUEFOG_NODES_PER_MACHINE="2"):
        i, n = start()
    bf.set_machine_topology(nx.DiGraph(np.eye(bf.machine_size())))
    X, G = np.arange(n) ** 2.0, np.arange(n) + 1.0
    within = np.kron(np.eye(bf.machine_size()), np.full((min(n, 2),) * 2, 1 / min(n, 2)))
    shift = (np.eye(n) + np.roll(np.eye(n), 1, axis=0)) / 2
    mixing = {
        Type.neighbor_allreduce: uniform(bf.load_topology()),
        Type.allreduce: np.full((n, n), 1 / n),
        Type.hierarchical_neighbor_allreduce: within,
        Type.empty: np.eye(n),
    }
    for factory, rule in (
        (bf.DistributedAdaptThenCombineOptimizer, lambda W, x, g: W @ (x - g)),
        (bf.DistributedAdaptWithCombineOptimizer, lambda W, x, g: W @ x - g),
    ):
        (model, optimizer), x = wrapped(factory), X
        for optimizer.communication_type, W in mixing.items():
            step(model, optimizer, G[i])
            same(model.x, (x := rule(W, x, G))[i])
        if n > 1:
            optimizer.communication_type, optimizer.self_weight = Type.neighbor_allreduce, 0.5
            optimizer.src_weights, optimizer.dst_weights = {(i - 1) % n: 0.5}, [(i + 1) % n]
            step(model, optimizer, G[i])
            same(model.x, rule(shift, x, G)[i])
        W = mixing[Type.neighbor_allreduce]
        model, optimizer = wrapped(factory, num_steps_per_communication=2)
        step(model, optimizer, G[i], 3 * G[i])  # BlueFog's ATC loses the first gradient
        same(model.x, (x := rule(W, X, 4 * G))[i])
        for matrix in (np.eye(n), W):  # local steps
            step(model, optimizer, G[i])
            same(model.x, (x := rule(matrix, x, G))[i])
    for passes in (1, 2):
        model, optimizer = wrapped(bf.DistributedGradientAllreduceOptimizer, passes)
        for _ in range(passes):
            model(G[i]).backward()
        optimizer.synchronize()
        model.x.grad.mul_(0.5)
        with optimizer.skip_synchronize():
            optimizer.step()
        same(model.x, X[i] - passes * G.mean() / 2)
    if n == 1:  # its gradient is the mean
        return
    optimizer.zero_grad()
    model(G[i] + 1).backward()
    model.x.grad.mul_(0.5)
    with pytest.raises(dectool.errors.UnsupportedOperation, match=r"optimizer\.synchronize\(\)"):
        optimizer.step()


def window_optimizers():
    i, n = start()
    X, W = np.arange(n) ** 2.0, uniform(bf.load_topology())
    for factory in (bf.DistributedWinPutOptimizer, bf.DistributedPullGetOptimizer):
        model, optimizer = wrapped(factory, window_prefix="w")
        optimizer.force_barrier = True
        step(model, optimizer, 1.0)
        same(model.x, (W @ X)[i] - 1)
        optimizer.unregister_window()
        assert not bf.get_current_created_window_names()
    bf.set_topology(bf.StarGraph(n))
    C = uniform(bf.load_topology()).T
    (model, optimizer), z, p = wrapped(bf.DistributedPushSumOptimizer), X, np.ones(n)
    for _ in range(3):
        step(model, optimizer, 0.0)
        bf.barrier()
        z, p = C @ z, C @ p
        same(model.x, z[i] / p[i])
    bf.win_free()


OPERATIONS = [basics, collectives, handles, static_neighbors, dynamic_neighbors, machines]
INVENTORY = [*OPERATIONS, windows, push_sum, utilities, optimizers, window_optimizers]


@pytest.mark.slow
@pytest.mark.parametrize("n", SIZES)
def test_inventory_in_the_simulator(n):
    assert len(run(INVENTORY, n, network=sim.AlphaBeta(latency=1e-4, bandwidth=1e9))) == n


@pytest.mark.slow
@pytest.mark.parametrize("n", [1, 2, 4])
def test_inventory_on_processes(cluster, n):
    assert len(cluster.run(as_script, n=n, args=(INVENTORY, {})).values) == n


@pytest.mark.slow
def test_asynchronous_ranks_take_turns_without_latency():
    def script():
        bf.init()
        bf.win_create(x := vector(bf.rank()), "x")
        for _ in range(30):
            bf.win_put(x, "x")
            bf.win_update("x")
        seconds = dectool.init().now()
        bf.win_free()
        return x.item(), seconds

    (a, seconds), (b, _) = run(script, 2)
    assert 0.2 < a == pytest.approx(b, abs=1e-6)
    assert seconds == pytest.approx(30 * 0.5e-3)


@pytest.mark.slow
@pytest.mark.parametrize(("skip", "seconds"), [(False, 0.0105), (True, 0.0005)])
def test_a_window_optimizer_waits_only_briefly_for_a_straggler(skip, seconds):
    def script():
        bf.init()
        bf.set_skip_negotiate_stage(skip)
        models = [Point(0.0), Point(0.0)]  # BlueFog accepts several
        sgd = torch.optim.SGD([model.x for model in models], lr=1.0)
        optimizer = bf.DistributedWinPutOptimizer(sgd, models)
        step(models[0], optimizer, 1.0)
        dectool.init().elapse(9.0 * bf.rank())
        before = dectool.init().now()
        step(models[0], optimizer, 1.0)
        taken = dectool.init().now() - before
        bf.win_free()
        return taken

    assert run(script, 2, compute=sim.Constant(0.0))[0] == pytest.approx(seconds)


@pytest.mark.slow
def test_a_mutex_makes_writers_wait():
    def script():
        bf.init()
        bf.win_create(x := vector(0), "x")
        if bf.rank() == 0:
            with bf.win_mutex("x", for_self=True):
                bf.barrier()
                dectool.init().elapse(5.0)
        else:
            bf.barrier()
            bf.win_put(x, "x", require_mutex=True)
        seconds = dectool.init().now()
        bf.win_free()
        return seconds

    assert run(script, 2) == pytest.approx([5, 5], abs=0.1)


@pytest.mark.slow
def test_awc_overlaps_communication_with_computation():
    def seconds(factory):
        def script():
            bf.init()
            model, optimizer = wrapped(factory)
            optimizer.self_weight, optimizer.dst_weights = 0.5, [1 - bf.rank()]
            optimizer.src_weights = {1 - bf.rank(): 0.5}
            before = dectool.init().now()
            step(model, optimizer, 1.0)
            return dectool.init().now() - before

        return run(script, 2, network=sim.AlphaBeta(1.0, 1e12), compute=sim.Constant(3.0))[0]

    assert seconds(bf.DistributedAdaptWithCombineOptimizer) == pytest.approx(3.0)
    assert seconds(bf.DistributedAdaptThenCombineOptimizer) == pytest.approx(4.0)


@pytest.mark.slow
def test_the_timeline_has_simulated_times(tmp_path):
    def script():
        bf.init()
        with bf.timeline_context("x", "MINE"):
            bf.neighbor_allreduce(vector(1), name="x")

    run(script, 2, {"BLUEFOG_TIMELINE": str(tmp_path / "t")}, network=sim.AlphaBeta(2.0, 1e12))
    events = json.loads((tmp_path / "t1.json").read_text())[1:]
    found = [(event["ph"], event["name"], round(event["ts"] / 1e6)) for event in events]
    assert found == [("B", "MINE", 0), ("B", "NEIGHBOR_ALLREDUCE", 0), ("E", "", 2), ("E", "", 2)]


def test_a_bad_machine_size_is_named():
    with (
        mock.patch("dectool.compat.bluefog.torch._basics._join"),
        mock.patch.dict(os.environ, BLUEFOG_NODES_PER_MACHINE="two"),
        pytest.raises(ValueError, match="BLUEFOG_NODES_PER_MACHINE=two"),
    ):
        bf.init()


@pytest.mark.parametrize(
    ("graph", "rho"),
    [
        (bf.ExponentialTwoGraph(4), 0.3333),
        (bf.ExponentialTwoGraph(9), 0.4418),
        (bf.ExponentialGraph(16, 3), 0.681),
        (bf.ExponentialGraph(8, 4), 0.745),
        (bf.SymmetricExponentialGraph(12), 0.6),
        (bf.SymmetricExponentialGraph(8, 2), 0.333),
        (bf.MeshGrid2DGraph(6), 0.75),
        (bf.MeshGrid2DGraph(7), 0.934),
        (bf.MeshGrid2DGraph(16), 0.8686),
        (bf.StarGraph(5, 2), 0.8),
        (bf.RingGraph(6), 2 / 3),
        (bf.RingGraph(6, 2), np.cos(np.pi / 6)),
        (bf.FullyConnectedGraph(3), 0),
    ],
)
def test_graphs_have_the_spectra_of_the_originals(graph, rho):
    A = nx.to_numpy_array(graph)
    same(np.array([A.sum(axis=0), A.sum(axis=1)]), 1)
    assert np.linalg.norm(A - 1 / len(A), 2) == pytest.approx(rho, abs=6e-4)


def test_edges_point_from_the_sender():
    left = bf.RingGraph(4, connect_style=1)
    assert bf.GetSendWeights(left, 0) == (0.5, {3: 0.5})
    assert bf.GetRecvWeights(left, 0) == (0.5, {1: 0.5})
    assert bf.ExponentialGraph(244, 3).has_edge(0, 243)  # missing in BlueFog
    assert bf.IsRegularGraph(left)
    assert not bf.IsRegularGraph(bf.StarGraph(4))
    assert not bf.IsTopologyEquivalent(left, bf.RingGraph(4, connect_style=2))


def test_dynamic_graphs():
    star = [next(bf.GetDynamicOnePeerSendRecvRanks(bf.StarGraph(5), i)) for i in range(5)]
    assert [len(sources) for _, sources in star] == [4, 1, 0, 0, 0]
    hops = itertools.islice(bf.GetExp2DynamicSendRecvMachineRanks(16, 4, 5, 1), 3)
    assert list(hops) == [([2], [0]), ([3], [3]), ([2], [0])]
    for make in (
        bf.GetInnerOuterRingDynamicSendRecvRanks,
        bf.GetInnerOuterExpo2DynamicSendRecvRanks,
    ):
        for k, peers in zip(range(6), zip(*(make(12, 3, i) for i in range(12)))):  # noqa: B905
            assert all(peers[dests[0]][1] == [i] for i, (dests, _) in enumerate(peers))
            leaving = [i for i, (dests, _) in enumerate(peers) if dests[0] // 3 != i // 3]
            assert leaving == list(range(k % 3, 12, 3))


def only_the_model_is_communicated():
    i, n = start(bf.FullyConnectedGraph)
    for wrap in (bf.DistributedGradientAllreduceOptimizer, bf.DistributedAdaptThenCombineOptimizer):
        model, outside = torch.nn.ModuleList([Point(0.0), Point(0.0)]), Point(0.0)
        optimizer = wrap(torch.optim.SGD([model[0].x, outside.x], lr=1.0), model)
        sum(one(i) for one in (*model, outside)).backward()
        optimizer.step()
        same(model[0].x, -(n - 1) / 2)
        same(outside.x, -i)
        if wrap is bf.DistributedGradientAllreduceOptimizer:
            same(model[1].x.grad, (n - 1) / 2)
        optimizer.zero_grad()
        assert outside.x.grad is None


def two_layers(value):
    model = torch.nn.ModuleList([Point(float(value)), Point(float(value))])
    return model, *(torch.optim.SGD(layer.parameters(), lr=1.0) for layer in model)


def step_both(model, optimizers, gradient):
    model.zero_grad()
    sum(layer(gradient) for layer in model).backward()
    for optimizer in optimizers:
        optimizer.step()


def parameters_of_a_plain_optimizer_are_communicated():
    i, _ = start(bf.FullyConnectedGraph)
    for wrap in (
        bf.DistributedAdaptWithCombineOptimizer,
        bf.DistributedAllreduceOptimizer,
        bf.DistributedNeighborAllreduceOptimizer,
        bf.DistributedWinPutOptimizer,
        bf.optimizers.DistributedPullGetOptimizer,
        bf.optimizers.DistributedPushSumOptimizer,
    ):
        model, first, second = two_layers(i)
        first = wrap(first, model)
        for _ in range(3):
            step_both(model, [first, second], i)
            same(model[1].x, model[0].x.detach())
        bf.barrier()
        bf.win_free()
    model, first, second = two_layers(i)
    step_both(model, [bf.DistributedAdaptThenCombineOptimizer(first, model), second], 0)
    same(torch.cat([*model.parameters()]), [0.5, i])


def two_distributed_optimizers_average_each_parameter_once():
    i, _ = start(bf.FullyConnectedGraph)
    model, *plain = two_layers(i)
    both = [bf.DistributedAdaptWithCombineOptimizer(one, model) for one in plain]
    for k in range(3):
        step_both(model, both, i)
        same(torch.cat([*model.parameters()]), 0.5 - 0.5 * k - i)


def a_scaler_unscales_each_gradient_once():
    start(bf.FullyConnectedGraph)
    for wrap in (bf.DistributedAdaptWithCombineOptimizer, bf.DistributedGradientAllreduceOptimizer):
        (model, first, second), outside = two_layers(0), Point(0.0)
        first.add_param_group({"params": [outside.x]})
        first, scaler = wrap(first, model), torch.amp.GradScaler("cpu", 8.0)
        scaler.scale(sum(layer(1) for layer in (*model, outside))).backward()
        scaler.step(first)
        scaler.step(second)
        same(torch.cat([*model.parameters(), outside.x]), -1)


@pytest.mark.slow
def test_optimizers_share_a_model():
    checks = [
        parameters_of_a_plain_optimizer_are_communicated,
        two_distributed_optimizers_average_each_parameter_once,
        a_scaler_unscales_each_gradient_once,
    ]
    run(checks, 2)


def the_phase_of_communication_resumes():
    i, _ = start(bf.FullyConnectedGraph)
    saved, values = None, []
    for steps in (4, 2):
        model = Point(values[-1] if values else 0.0)
        optimizer = bf.DistributedAdaptThenCombineOptimizer(
            torch.optim.SGD(model.parameters(), lr=1.0), model, num_steps_per_communication=3
        )
        if saved:
            optimizer.load_state_dict(saved)
        for _ in range(steps):
            step(model, optimizer, 2 * i)
            values.append(model.x.item())
        saved = optimizer.state_dict()
    same([values[2], values[5]], [-3, -6])


@pytest.mark.slow
def test_optimizers_follow_the_model_and_resume():
    run([only_the_model_is_communicated, the_phase_of_communication_resumes], 2)
