"""What a backward pass through an operation costs, and how it fails."""

from __future__ import annotations

import threading

import numpy as np
import pytest
import torch
from torch.autograd import forward_ad
from torch.utils.checkpoint import checkpoint

import dectool
from dectool import algorithms, errors, optim, problems, sim, topology
from dectool.compat.bluefog import torch as bf
from tests.derivatives.operations import GRAPH, W


def create_leaf(comm):
    return comm.per_rank(lambda rank: torch.full((3,), 1.0 + rank).double()).requires_grad_()


class Plain(algorithms.Algorithm):
    def init(self, comm, x, grad):
        return algorithms.State(x=x)


def run_inside(program, backend="sim", **how):
    def inside(comm):
        with comm.differentiable():
            return program(comm)

    return dectool.run(inside, backend=backend, **({"topology": GRAPH} | how)).values


@pytest.mark.parametrize("backend", ["stacked", "sim"])
@pytest.mark.parametrize("name", ["neighbor_allreduce", "laplacian", "allreduce"])
def test_the_backward_pass_costs_as_much_as_the_forward_pass(name, backend):
    def program(comm):
        y = getattr(comm, name)(create_leaf(comm))
        forward = np.stack([comm.now(), comm.bytes_sent], -1)
        y.sum().backward()
        return np.stack([comm.now(), comm.bytes_sent], -1) / forward

    network = sim.AlphaBeta(latency=0.01)
    ratios = run_inside(program, backend, topology=topology.ring(4), network=network)
    np.testing.assert_allclose(ratios, 2.0)


def test_outside_the_block_nothing_is_sent_or_refused_before_a_backward_pass():
    def program(comm, is_detached):
        p = create_leaf(comm)
        loss = p.square().sum()
        logged, count = comm.allreduce((loss.detach() if is_detached else loss, torch.ones(1)))
        (loss * count).backward()  # a constant stays one, next to a value that is not
        p.data.copy_(comm.neighbor_allreduce(p.detach() if is_detached else p))
        return logged.item(), p.tolist(), p.grad.tolist(), comm.bytes_sent

    tracked, detached = (
        dectool.run(program, topology=GRAPH, args=(flag,), backend="sim").values
        for flag in (False, True)
    )
    assert tracked == detached


def test_a_backward_pass_may_follow_the_block_and_the_block_ends():
    def program(comm):
        x = create_leaf(comm)
        with comm.differentiable():
            y = comm.neighbor_allreduce(x)
        y.sum().backward()
        with pytest.raises(errors.UnsupportedOperation, match="was not called inside"):
            comm.neighbor_allreduce(x).sum().backward()
        return x.grad[0].item()

    np.testing.assert_allclose(dectool.run(program, topology=GRAPH, backend="sim").values, W.sum(0))


@pytest.mark.parametrize("backend", ["sim", "stacked"])
def test_a_simulation_leaves_autograds_threads_enabled(backend):
    def program(comm):
        with comm.differentiable():
            comm.allreduce(create_leaf(comm)).sum().backward()

    with torch.autograd.set_multithreading_enabled(True):
        dectool.run(program, 2, backend=backend)
        assert torch.autograd.is_multithreading_enabled()


def test_split_learning_sends_activations_as_data():
    def program(comm):
        w = torch.tensor([2.0], requires_grad=True)
        if comm.rank == 0:
            comm.send(hidden := 3 * w, 1)
            hidden.backward(comm.recv(1))
        else:
            hidden = comm.recv(0).requires_grad_()
            (w * hidden).backward()
            comm.send(hidden.grad, 0)
        return w.grad.item()

    assert dectool.run(program, n=2, backend="sim").values == [6.0, 6.0]


def test_bluefog_returns_constants():
    def program(comm):
        bf.init()
        x = create_leaf(comm)
        large = torch.ones(100_000, requires_grad=True)
        results = bf.allreduce(x), bf.allgather(x), bf.neighbor_allreduce(large)
        return any(y.requires_grad for y in (*results, bf.wait(bf.broadcast_nonblocking(x, 0))))

    assert dectool.run(program, n=3, backend="sim").values == [False] * 3


# -- ranks that disagree -------------------------------------------------------------------------


def skip_a_pass(comm):
    with comm.differentiable():
        for step in range(2):
            y = comm.neighbor_allreduce(create_leaf(comm))
            if comm.rank or step:
                y.sum().backward()


def use_different_results(comm):
    with comm.differentiable():
        results = [comm.allreduce(factor * create_leaf(comm)) for factor in (1, 2)]
    results[comm.rank % 2].sum().backward()


def pass_constants_in_turn(comm):
    """Each rank has one call that requires grad, and these are different calls."""
    with comm.differentiable():
        x = create_leaf(comm)
        rows = [comm.broadcast(x if i == comm.rank else x.detach(), i) for i in range(comm.size)]
    sum(rows).sum().backward()


def use_different_messages(comm):
    with comm.differentiable():
        peer = comm.rank ^ 1
        results = [comm.sendrecv(create_leaf(comm), peer, peer) for _ in range(2)]
    results[comm.rank % 2].sum().backward()


DISAGREEMENTS = [skip_a_pass, use_different_results, pass_constants_in_turn, use_different_messages]


@pytest.mark.parametrize("program", DISAGREEMENTS)
def test_ranks_that_disagree_are_told_so(program):
    with pytest.raises(errors.ContractError, match="backward pass"):
        dectool.run(program, topology=GRAPH, backend="sim")


@pytest.mark.slow
@pytest.mark.parametrize("program", DISAGREEMENTS[:2])
def test_processes_that_disagree_are_told_so(program, cluster):
    with pytest.raises(errors.ContractError, match="backward pass"):
        cluster.run(program, topology=GRAPH)


def test_the_deadlock_report_names_a_skipped_pass():
    def program(comm):
        y = comm.neighbor_allreduce(create_leaf(comm))
        if comm.rank:
            y.sum().backward()

    threads = threading.active_count()
    with pytest.raises(errors.DeadlockError, match=r"0 \* y.sum\(\)"):
        run_inside(program)
    assert threading.active_count() == threads


def test_second_derivatives_with_a_loss_on_one_rank():
    def program(comm):
        x = create_leaf(comm)
        y = comm.neighbor_allreduce(x)
        loss = 0 * y.sum() if comm.rank else y.square().sum() / 2
        (g,) = torch.autograd.grad(loss, x, create_graph=True)
        g.sum().backward()
        return x.grad[0].item()

    np.testing.assert_allclose(run_inside(program), W[0])


def test_second_derivatives_keep_one_order_if_the_losses_differ():
    def find_loss(rank, a, b):
        return (a**2).sum() + (b**2).sum() if rank else (b**2).sum() + a.sum()

    def program(comm):
        x = create_leaf(comm)
        loss = find_loss(comm.rank, comm.neighbor_allreduce(x**2), comm.neighbor_allreduce(x**3))
        (g,) = torch.autograd.grad(loss, x, create_graph=True)
        return torch.autograd.grad(g.square().sum(), x)[0]

    X = torch.arange(1.0, 5.0).double()[:, None].repeat(1, 3).requires_grad_()
    loss = sum(map(find_loss, range(4), W @ X**2, W @ X**3, strict=True))
    (G,) = torch.autograd.grad(loss, X, create_graph=True)
    (expected,) = torch.autograd.grad(G.square().sum(), X)
    np.testing.assert_allclose(torch.stack(run_inside(program)), expected)


# -- refusals ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "how",
    [
        {"faults": [sim.MessageLoss(0.1)], "missing": "self"},
        {"channel": lambda x, *_: x},
    ],
    ids=["faults", "channel"],
)
def test_altered_messages_have_no_adjoint(how):
    class Differentiating(Plain):
        def step(self, comm, state, grad):
            with comm.differentiable():
                comm.neighbor_allreduce(create_leaf(comm)).sum().backward()
            return state

    with pytest.raises(errors.UnsupportedOperation, match="faults or a channel"):
        dectool.solve(Differentiating(), problems.Quadratic.random(4, 2), steps=1, **how)


@pytest.mark.filterwarnings("ignore:`torch.jit.script`")  # PyTorch calls it for the first tangent
def test_forward_mode_is_refused():
    def program(comm):
        with forward_ad.dual_level():
            comm.allreduce(forward_ad.make_dual(torch.ones(1), torch.ones(1)))

    with pytest.raises(errors.UnsupportedOperation, match="forward-mode"):
        run_inside(program)


@pytest.mark.parametrize(
    ("program", "message"),
    [
        (lambda c: c.sendrecv(create_leaf(c), (c.rank + 1) % 4, -1), "without a source"),
        (lambda c: c.window(torch.zeros(3).double(), "w").put(create_leaf(c)), "a window got"),
        (lambda c: c.neighbor_allreduce(torch.arange(3), W.clone().requires_grad_()), "floating"),
        (lambda c: c.neighbor_allreduce(W[0], W[:2].clone().requires_grad_()), r"shape \(2, 4\)"),
    ],
)
def test_bad_calls_are_named(program, message):
    with pytest.raises(errors.DectoolError, match=message):
        run_inside(program)


# -- the simulator -------------------------------------------------------------------------------


class Average(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, comm):
        ctx.comm = comm
        return comm.allreduce(x)

    @staticmethod
    def backward(ctx, g):
        return torch.from_numpy(ctx.comm.allreduce(g.numpy())), None


def average_by_own_function(comm):
    x = create_leaf(comm)
    (comm.rank * Average.apply(x, comm)).sum().backward()
    return x.grad[0].item()


@pytest.mark.parametrize("n", [3, 70])
def test_an_own_function_that_waits_names_the_backend_for_it(n):
    with pytest.raises(errors.BackendError, match="sim-processes"):
        dectool.run(average_by_own_function, n=n, backend="sim")


def test_so_does_one_in_a_step():
    class Differentiating(Plain):
        def step(self, comm, state, grad):
            x = torch.tensor(state.x, requires_grad=True)
            x.register_hook(lambda g: torch.from_numpy(comm.allreduce(g.numpy())))
            x.sum().backward()
            return algorithms.State(x=state.x - x.grad.numpy())

    with pytest.raises(errors.BackendError, match="sim-processes"):
        dectool.solve(Differentiating(), problems.Quadratic.random(4, 2), steps=1)


@pytest.mark.slow
def test_that_backend_serves_it():
    assert dectool.run(average_by_own_function, n=3, backend="sim-processes").values == [1.0] * 3


def test_many_ranks_hooks_and_recomputation_work_in_a_pass_through_operations():
    def program(comm):
        x = create_leaf(comm)
        x.register_hook(lambda g: comm.iallreduce(g, "sum").wait())
        y = checkpoint(lambda x: comm.neighbor_allreduce(x).square(), x, use_reentrant=False)
        y.sum().backward()
        return x.grad[0].item()

    # The sum of the gradient of |Wx|^2 is twice that of x.
    np.testing.assert_allclose(run_inside(program, topology=topology.ring(70)), 70 * 71)


def test_an_exception_in_a_pass_ends_all_threads():
    def program(comm):
        y = comm.neighbor_allreduce(comm.allreduce(create_leaf(comm)))
        y.register_hook(lambda g: g * (1 / (comm.rank - 2)))
        y.sum().backward()

    threads = threading.active_count()
    with pytest.raises(ZeroDivisionError):
        run_inside(program)
    assert threading.active_count() == threads


def train_graph_network(comm):
    w = torch.nn.Parameter(torch.ones(1).double())
    optimizer = optim.DistributedOptimizer(torch.optim.SGD([w], 1.0), comm, optim.AllReduce())
    with comm.differentiable():
        comm.neighbor_allreduce(comm.rank * w).sum().backward()
        optimizer.step()
    return w.item()


def test_a_distributed_optimizer_trains_through_operations_on_processes(cluster):
    expected = 1 - (W @ torch.arange(4.0).double()).mean()
    np.testing.assert_allclose(cluster.run(train_graph_network, topology=GRAPH).values, expected)
    with pytest.raises(errors.UnsupportedOperation, match="sim-processes"):
        dectool.run(train_graph_network, topology=GRAPH, backend="sim")
