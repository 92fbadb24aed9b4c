"""BAGUA's primitives and algorithms, against closed forms and the values that its CI asserts."""

import copy
import io

import numpy as np
import pytest
import torch

import dectool
import dectool.compat.bagua.torch_api as bagua
from dectool import sim
from dectool.compat.bagua.torch_api.algorithms import Algorithm, q_adam
from dectool.errors import UnsupportedOperation
from tests import bagua as vectors
from tests.compat.ranks import SIZES, Point, as_script, run, same, step, vector

Op = bagua.ReduceOp
NAMES = ["gradient_allreduce", "bytegrad", "decentralized", "low_precision_decentralized", "qadam"]


def start():
    bagua.init_process_group()
    return bagua.get_rank(), bagua.get_world_size()


def trained(name, *values, lr=1.0, dtype=torch.float64, **options):
    model = Point(*values, dtype=dtype)
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    assert model.with_bagua([optimizer], Algorithm.init(name, **options)) is model
    return model, optimizer


def primitives():
    i, n = start()
    X = torch.arange(2.0 * n * n, dtype=torch.float64).view(n, n, 2) + 1  # [rank, part]
    x, last, whole, part = X[i], n - 1, torch.zeros(2 * n), torch.zeros(2)
    for op, expected in {
        Op.SUM: X.sum(0),
        Op.AVG: X.mean(0),
        Op.MAX: X[last],
        Op.MIN: X[0],
        Op.PRODUCT: X.prod(0),
    }.items():
        bagua.allreduce_inplace(y := x.clone(), op)
        same(y, expected)
        bagua.reduce_inplace(y := x.clone(), last, op=op)
        same(y, expected if i == last else x)
        bagua.reduce_scatter_inplace(y := x.clone(), op)
        same(y[0], expected[i])
    bagua.allreduce(torch.tensor([1 << i]), bits := torch.tensor([0]), op=Op.BOR)
    same(bits, 2**n - 1)
    bagua.broadcast(y := x.clone(), last)
    same(y, X[last])
    assert bagua.broadcast_object({"from": "x" * i}, last) == {"from": "x" * last}
    bagua.allgather(x[0], whole)
    same(whole, X[:, 0].flatten())
    bagua.allgather_inplace(y := x.clone())
    same(y, X.diagonal().T)
    bagua.gather_inplace(y := (x if i == last else x[i]).clone(), 2, last)
    same(y, X.diagonal().T if i == last else x[i])
    bagua.scatter(x, part, last)
    same(part, X[last, i])
    bagua.alltoall_inplace(y := x.clone())
    same(y, X[:, i])
    counts = np.arange(n)  # rank j sends j elements to everyone
    y = torch.zeros(counts.sum())
    bagua.alltoall_v(x, [i] * n, range(n), y, counts, counts.cumsum() - counts)
    same(y, [X[j].flatten()[i + k] for j in range(n) for k in range(j)])
    if n > 1:
        bagua.send(x[0], i ^ 1)
        bagua.recv(part, i ^ 1)
        same(part, X[i ^ 1, 0])
    bagua.barrier()
    with pytest.raises(ValueError, match="elements"):
        bagua.allgather(x, torch.zeros(1))


def groups():
    i, n = start()
    comm = bagua.new_group(range(0, n, 2)).get_global_communicator()
    bagua.allreduce_inplace(x := vector(i + 1), comm=comm)
    same(x, i + 1 if i % 2 else sum(range(1, n + 1, 2)))
    assert comm is bagua.CommMember.NON_COMM_MEMBER if i % 2 else comm.rank() == i // 2


def gradients():
    i, n = start()
    for average in (True, False):
        model, optimizer = trained("gradient_allreduce", 5.0 + i, average=average)
        model(i + 1.0).backward()
        same(model.x.grad, mean := (n + 1) / 2 * (1 if average else n))
        optimizer.step()
        same(model.x, 5 - mean)
    model.with_bagua([optimizer], Algorithm.init("decentralized"))  # switches the algorithm
    step(model, optimizer, float(i))
    same(model.x, 5 - mean - i)
    step(model, optimizer, 0.0)
    same(model.x, 5 - mean - (n - 1) / 2)
    torch.save(copy.deepcopy(model), io.BytesIO())
    assert list(model.state_dict()) == ["x"]


def wrappers():
    i, n = start()
    ddp = bagua.data_parallel.DistributedDataParallel(Point(float(i)))
    direct = Point(float(i)).with_bagua([], Algorithm.init("gradient_allreduce"))
    for model in (ddp, direct):  # with optimizers that are created later
        step(model, torch.optim.SGD(model.parameters(), lr=1.0), float(i))
        same(next(model.parameters()), -(n - 1) / 2)
    model = Point(0.0)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0 + i)
    ddp = bagua.data_parallel.DistributedDataParallel(model, optimizers=[optimizer])
    with ddp.no_sync():
        ddp(float(i)).backward()
    same(model.x.grad, i)
    ddp(1.0).backward()
    optimizer.step()
    same(model.x, -(n + 1) / 2)  # with rank 0's learning rate


def pairs():
    i, n = start()
    options = {"hierarchical": False, "peer_selection_mode": "shift_one"}
    model, optimizer = trained("decentralized", 0.0, communication_interval=2, **options)
    model.x.data += i
    for expected in {1: [[0]], 2: [[0.5] * 2], 4: [[1, 2, 1, 2]] * 2 + [[1.5] * 4]}[n]:
        step(model, optimizer, 0.0)
        same(model.x, expected[i])


def qadam():
    start()
    model = Point(1.0)
    optimizer = q_adam.QAdamOptimizer(model.parameters(), lr=0.1, warmup_steps=3)
    model.with_bagua([optimizer], q_adam.QAdamAlgorithm(optimizer))
    for t, x in enumerate([0.900000001, 0.803481799, 0.720624537, 0.548821056, 0.281693261], 1):
        step(model, optimizer, float(t))
        same(model.x, x, 1e-8)
    model, twin = Point(1.0), Point(1.0)
    optimizer = q_adam.QAdamOptimizer(model.parameters(), lr=0.1, weight_decay=0.5)
    adam = torch.optim.Adam(twin.parameters(), lr=0.1, weight_decay=0.5)
    model.with_bagua([optimizer], Algorithm.init("qadam", q_adam_optimizer=optimizer))
    for t in range(3):
        step(model, optimizer, t - 1.0)
        step(twin, adam, t - 1.0)
    same(model.x, twin.x.detach())


def asynchronous():
    i, n = start()
    model, optimizer = trained("async", 0.0, sync_interval_ms=0, warmup_steps=1)
    step(model, optimizer, float(i))
    same(model.x, mean := -(n - 1) / 2)
    step(model, optimizer, float(i))
    for _ in range(6):
        bagua.barrier()
        dectool.init().elapse(0.01)
        step(model, optimizer, 0.0)
    same(model.x, 2 * mean)
    for _ in range(2):
        model.bagua_algorithm.abort(model)
    step(model, optimizer, float(i))
    same(model.x, 2 * mean - i)
    model.bagua_algorithm.resume(model)
    torch.save(model, io.BytesIO())


def sampler():
    i, n = start()
    costs = [3, 1, 4, 1, 5, 9, 2, 6]
    balanced = bagua.contrib.LoadBalancingDistributedSampler(costs, float, shuffle=False)
    assert list(balanced) == [1, 3, 6, 0, 2, 4, 7, 5][i::n]
    shuffled = bagua.contrib.LoadBalancingDistributedSampler(range(41), float, drop_last=True)
    first = list(shuffled)
    assert first == list(shuffled)
    shuffled.set_epoch(1)
    assert first != list(shuffled)
    assert len(first) == 41 // n


INVENTORY = [primitives, groups, gradients, wrappers, pairs, qadam, asynchronous, sampler]


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("n", SIZES)
def test_inventory_in_the_simulator(n):
    assert len(run(INVENTORY, n)) == n


@pytest.mark.slow
@pytest.mark.parametrize("n", [1, 2, 4])
def test_inventory_on_processes(cluster, n):
    assert len(cluster.run(as_script, n=n, args=(INVENTORY, {})).values) == n


def norms():
    """Train as BAGUA's test of its Lightning strategy does: all ranks on the first one's shard."""
    _, n = start()
    found = []
    for name in NAMES:
        torch.manual_seed(13)
        _, model, data = torch.nn.Linear(32, 2), torch.nn.Linear(32, 32), torch.randn(64, 32)
        optimizer, options = torch.optim.SGD(model.parameters(), lr=0.1), {}
        if name == "qadam":
            optimizer = q_adam.QAdamOptimizer(model.parameters(), lr=0.05, warmup_steps=20)
            options = {"q_adam_optimizer": optimizer}
        model.with_bagua([optimizer], Algorithm.init(name, **options))
        for k in torch.randperm(64, generator=torch.Generator().manual_seed(0))[::n]:
            optimizer.zero_grad()
            torch.nn.functional.mse_loss(model(data[k]), torch.ones(32)).backward()
            optimizer.step()
        found.append(model.weight.norm().item())
        if n == 1:
            break
    return found


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:all 2 ranks got the same")
def test_norms_are_those_that_bagua_asserts_on_gpus():
    assert run(norms, 1) == [pytest.approx([2.4819390773773193], rel=1e-6)]
    expected = [2.835376262664795, 2.835047960281372, 2.835376262664795, 2.8350701332092285]
    for found in run(norms, 2):
        assert found == pytest.approx([*expected, 6.891299724578857], rel=1e-6)


@pytest.mark.slow
def test_bytegrad_has_the_values_of_bagua():
    def script():
        i, _ = start()
        model, optimizer = trained("bytegrad", *[0.0] * 4, dtype=torch.float32, hierarchical=False)
        step(model, optimizer, [*vectors.BYTEGRAD_GRADIENTS[i], 0.0])  # with BAGUA's padding
        return -model.x.detach()[:3]

    same(torch.stack(run(script, 2)), vectors.BYTEGRAD_MEAN, 5e-7)


@pytest.mark.slow
@pytest.mark.parametrize("each", [1, 2])
def test_the_low_precision_ring_has_the_values_of_bagua(each):
    """With two ranks per node, the nodes form the ring."""

    def script():
        i, _ = start()
        model, optimizer = trained(
            "low_precision_decentralized", *[0.0] * 4, dtype=torch.float32, hierarchical=each > 1
        )
        a, apart = i // each, (each - 1) * (i % 2 - 0.5) / 4
        moves = [-vectors.RING_X[a], *[vectors.RING_LR * vectors.RING_GRADIENTS[a]] * 2]
        for move, expected in zip(moves, vectors.RING_WEIGHTS, strict=True):
            step(model, optimizer, move + apart * (move is not moves[0]))
            same(model.x, expected[a], 5e-7)

    run(script, 3 * each, ranks_per_node=each)


@pytest.mark.slow
def test_hierarchical_pairs_are_pairs_of_nodes():
    def script():
        i, _ = start()
        model, optimizer = trained("decentralized", 0.0, peer_selection_mode="shift_one")
        model.x.data += i
        step(model, optimizer, float(i))
        return model.x.item() + i

    assert run(script, 8, ranks_per_node=2) == [2.5, 2.5, 4.5, 4.5] * 2


@pytest.mark.slow
def test_asynchronous_averages_keep_their_interval_and_wait_for_no_straggler():
    def script():
        start()
        model, optimizer = trained("async", 0.0, sync_interval_ms=10_000)
        comm = dectool.init()
        seconds, sent = comm.now(), comm.bytes_sent
        for _ in range(35):
            step(model, optimizer, 1.0)
        # The only weight is padded to two shards; an average sends one and gets one back.
        found = comm.now() - seconds, (comm.bytes_sent - sent) / (2 * 8)
        model.bagua_algorithm.abort(model)
        return found

    assert run(script, 2, compute=sim.PerRank({1: 1.5}))[0] == pytest.approx((35, 3), abs=0.01)


def test_what_is_left_out_names_its_replacement():
    with pytest.raises(UnsupportedOperation, match=r"dectool\.optim\.save"):
        bagua.checkpoint  # noqa: B018
    with pytest.raises(UnsupportedOperation, match="preprocessed"):
        from dectool.compat.bagua.torch_api.contrib import CachedDataset  # noqa: F401
    with pytest.raises(UnsupportedOperation, match=r"dectool\.optim\.Strategy"):
        Algorithm().strategy(None)
    with pytest.raises(ValueError, match="bytegrad"):
        Algorithm.init("byte_grad")
