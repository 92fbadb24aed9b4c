"""For each operation of a communicator: its dense matrix form, or the reason that it has none."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import torch

from dectool import compression, errors, topology

N = 4
_rng = np.random.default_rng(0)
EDGES = np.array([[0, 0, 1, 1], [1, 0, 0, 0], [1, 1, 0, 1], [0, 0, 1, 0]])
"""Directed, with unequal degrees."""
_weights = (EDGES + np.eye(N)) * _rng.uniform(0.2, 1.0, (N, N))
GRAPH = topology.Topology(_weights / _weights.sum(1, keepdims=True))
OTHER = topology.Topology(GRAPH.to_dense()[::-1, ::-1].T)
NODES = topology.Topology([[0.7, 0.3], [0.4, 0.6]])
A, W = torch.tensor(EDGES * 1.0), torch.tensor(GRAPH.to_dense())
EYE = torch.eye(N, dtype=torch.float64)
Q = torch.tensor(_rng.uniform(0.5, 1.5, (N, N)))
POINT, COST, DIRECTION = torch.tensor(_rng.normal(size=(3, N, 2)))
PEERS = np.array([2, -1, 0, 3])


class Row(NamedTuple):
    """``call(comm, x, w)`` equals ``dense(X, w)``, where w is a matrix of weights."""

    operation: str
    call: Any
    dense: Any
    is_stackable: bool = True


def is_stacked(comm):
    return comm.backend == "stacked"


def by_rank(comm, function):
    return [*map(function, range(N))] if is_stacked(comm) else function(comm.rank)


def select_edges(comm, mask):
    """Return the rows and columns of a mask's entries, in this rank's row or in all."""
    rows, columns = mask.nonzero()
    keep = np.isin(rows, comm.rank)
    return rows[keep], columns[keep]


def sum_weighted(comm, edges):
    """Return the sums of a rank's incoming rows, times their entries of Q."""
    rows, columns = select_edges(comm, EDGES)
    weights = Q[rows, columns] * torch.tensor(np.equal.outer(comm.rank, rows))
    return (weights.to(edges.device)[..., None] * edges).sum(-2)


def spread(comm, x):
    """Return a multiple of x for each rank."""
    return Q[np.array(comm.rank)].to(x.device)[..., None] * x[..., None, :]


def scatter(comm, x, w):
    senders, receivers = select_edges(comm, EDGES.T)
    own = x[senders] if is_stacked(comm) else x
    rows = Q[senders, receivers].to(x.device)[:, None] * own
    return sum_weighted(comm, comm.neighbor_alltoall(rows))


def average_by_numbers(comm, x, w):
    return comm.neighbor_allreduce(
        x,
        self_weight=by_rank(comm, lambda i: Q[i, i].item()),
        src_weights=by_rank(comm, lambda i: {j: Q[i, j].item() for j in GRAPH.in_neighbors(i)}),
        dst_weights=by_rank(comm, lambda j: {i: W[i, j].item() for i in GRAPH.out_neighbors(j)}),
    )


def average_by_tensors(comm, x, w):
    i = comm.rank
    sources = {j: w[i, j] for j in GRAPH.in_neighbors(i)}
    dests = {j: w[j, i].cos() for j in GRAPH.out_neighbors(i)}
    return comm.neighbor_allreduce(x, self_weight=w[i, i], src_weights=sources, dst_weights=dests)


def push_along_a_path(comm, x, w):
    """The first rank only sends, and the last only receives."""
    i = comm.rank
    sources = {i - 1: w[i, 0]} if i else {}
    dests = [i + 1] if i < N - 1 else []
    return comm.neighbor_allreduce(x, self_weight=w[i, 2], src_weights=sources, dst_weights=dests)


def override_one_row(comm, x, w):
    if comm.rank:
        return comm.neighbor_allreduce(x)
    return comm.neighbor_allreduce(x, self_weight=2.0, src_weights={2: -1.0, 3: 0.0})


def change_graph(comm, x, w):
    y = comm.neighbor_allreduce(x).tanh()
    comm.topology = OTHER
    y = comm.neighbor_allreduce(y)
    comm.topology = GRAPH
    return y


def average_container(comm, x, w):
    mixed = comm.neighbor_allreduce({"b": x**2, "a": [x, x.detach().float()]})
    mixed["b"] += mixed["a"][0]
    return mixed["b"]


def descend(mix, x):
    """Take steps whose gradients come from autograd."""
    for _ in range(2):
        (slope,) = torch.autograd.grad(x.square().cos().sum(), x, create_graph=True)
        x = mix(x) - 0.1 * slope
    return x


def gossip(comm, x, own, other):
    peers = PEERS if is_stacked(comm) else int(PEERS[comm.rank])
    if not is_stacked(comm):
        return comm.pair_gossip(x, peers, own, other)
    y = comm.pair_gossip(x, reused := peers.copy(), own, other)
    reused[:] = -1
    return y


def shift(comm, x, w):
    dest, source = (comm.rank + 1) % N, (comm.rank - 1) % N
    y = comm.sendrecv(x, dest, source)
    dest += 1  # on "stacked", that changes the array
    return y


def gossip_densely(X, own, other):
    is_paired = torch.tensor([[True], [False], [True], [False]])
    return (own * X + other * X[[2, 1, 0, 3]]).where(is_paired, X)


def exchange(comm, x, w):
    sends = {j: (Q[comm.rank, j].item() * x, 7) for j in GRAPH.out_neighbors(comm.rank)}
    received = comm.exchange(sends, GRAPH.in_neighbors(comm.rank))
    return sum(value.sin() for value, _ in received.values())


def average_in_halves(comm, x, w):
    return comm.split(comm.rank // 2).allreduce(x)


_HALVES = torch.full((2, 2), 0.5, dtype=torch.float64)
_OVERRIDDEN = torch.cat([W.new_tensor([[2.0, 0.0, -1.0, 0.0]]), W[1:]])

ROWS = {
    "average": Row(
        "neighbor_allreduce", lambda c, x, w: c.neighbor_allreduce(x), lambda X, w: W @ X
    ),
    "changing graph": Row(
        "neighbor_allreduce",
        change_graph,
        lambda X, w: torch.tensor(OTHER.to_dense()) @ (W @ X).tanh(),
    ),
    "container": Row("neighbor_allreduce", average_container, lambda X, w: W @ (X**2 + X)),
    "inner gradients": Row(
        "neighbor_allreduce",
        lambda c, x, w: descend(c.neighbor_allreduce, x),
        lambda X, w: descend(W.matmul, X),
    ),
    "numbers as weights": Row(
        "neighbor_allreduce", average_by_numbers, lambda X, w: Q * (W * A + EYE) @ X
    ),
    "one rank's own weights": Row(
        "neighbor_allreduce", override_one_row, lambda X, w: _OVERRIDDEN @ X, False
    ),
    "tensors as weights": Row(
        "neighbor_allreduce", average_by_tensors, lambda X, w: w * (w.cos() * A + EYE) @ X, False
    ),
    "tensors on a path": Row(
        "neighbor_allreduce",
        push_along_a_path,
        lambda X, w: (w[:, 2].diag() + w[1:, 0].diag(-1)) @ X,
        False,
    ),
    "tensor as matrix": Row(
        "neighbor_allreduce",
        lambda c, x, w: c.neighbor_allreduce(x, w * (A + EYE).to(w.device)),
        lambda X, w: w * (A + EYE) @ X,
    ),
    "constant tensor as matrix": Row(
        "neighbor_allreduce", lambda c, x, w: c.neighbor_allreduce(x, A), lambda X, w: A @ X
    ),
    "gather": Row(
        "neighbor_allgather",
        lambda c, x, w: sum_weighted(c, c.neighbor_allgather(x)),
        lambda X, w: Q * A @ X,
    ),
    "scatter": Row("neighbor_alltoall", scatter, lambda X, w: Q * Q.T * A @ X),
    "laplacian": Row(
        "laplacian", lambda c, x, w: c.laplacian(x), lambda X, w: (A.sum(1).diag() - A) @ X
    ),
    "mix": Row(
        "mix",
        lambda c, x, w: c.mix(c.neighbor_allgather(x) ** 2, own=x),
        lambda X, w: W * A @ X**2 + W * EYE @ X,
    ),
    "mix by a tensor": Row(
        "mix",
        lambda c, x, w: c.mix(c.neighbor_allgather(x, W := w * A.to(w.device)), W),
        lambda X, w: w * A @ X,
    ),
    "pair": Row(
        "pair_gossip",
        lambda c, x, w: gossip(c, x, 0.3, 0.6),
        lambda X, w: gossip_densely(X, 0.3, 0.6),
    ),
    "unequal pair": Row(
        "pair_gossip",
        lambda c, x, w: gossip(c, x, *Q[c.rank, :2].tolist()),
        lambda X, w: gossip_densely(X, Q[:, :1], Q[:, 1:2]),
        False,
    ),
    "pair with tensors": Row(
        "pair_gossip",
        lambda c, x, w: gossip(c, x, w[0, 0], w[0, 1]),
        lambda X, w: gossip_densely(X, w[0, 0], w[0, 1]),
    ),
    "nodes": Row(
        "hierarchical_neighbor_allreduce",
        lambda c, x, w: c.hierarchical_neighbor_allreduce(x, NODES),
        lambda X, w: torch.tensor(NODES.to_dense()).kron(_HALVES) @ X,
    ),
    "mean and sum": Row(
        "allreduce",
        lambda c, x, w: c.allreduce(x) * c.allreduce(x, "sum", "ring"),
        lambda X, w: (X.mean(0) * X.sum(0)).expand(N, 2),
    ),
    "group": Row("allreduce", average_in_halves, lambda X, w: EYE[:2, :2].kron(_HALVES) @ X, False),
    "broadcast": Row("broadcast", lambda c, x, w: c.broadcast(x, 1), lambda X, w: X[[1] * N]),
    "allgather": Row(
        "allgather",
        lambda c, x, w: (spread(c, x) * c.allgather(x)).sum(-2),
        lambda X, w: X * (Q @ X),
    ),
    "reduce_scatter": Row(
        "reduce_scatter",
        lambda c, x, w: c.reduce_scatter(spread(c, x)) * c.reduce_scatter(spread(c, x), "sum"),
        lambda X, w: (Q.T @ X) ** 2 / N,
    ),
    "alltoall": Row(
        "alltoall",
        lambda c, x, w: c.alltoall(spread(c, x)).square().sum(-2),
        lambda X, w: Q.T**2 @ X**2,
    ),
    "shift": Row(
        "sendrecv",
        shift,
        lambda X, w: X.roll(1, 0),
    ),
    "exchange": Row(
        "exchange", exchange, lambda X, w: (A[..., None] * (Q.T[..., None] * X).sin()).sum(1), False
    ),
}


def differentiate(function, rows, device="cpu"):
    """Return a value, its gradients by x and w, and their derivatives in a direction."""
    x = POINT[rows].to(device, copy=True).requires_grad_()
    w = Q.to(device, copy=True).requires_grad_()
    y = function(x, w)
    loss = (COST[rows].to(device) * y.sin()).sum()
    first = torch.autograd.grad(loss, (x, w), create_graph=True, materialize_grads=True)
    slope = (first[0] * DIRECTION[rows].to(device)).sum() + first[1].sum()
    second = torch.autograd.grad(slope, (x, w), materialize_grads=True)
    return [part.detach().cpu().numpy() for part in (y, *first, *second)]


def run_row(comm, device, name):
    """Return :func:`differentiate` of a row; on "stacked", nothing is split among the ranks."""
    with comm.differentiable():
        parts = differentiate(lambda x, w: ROWS[name].call(comm, x, w), np.array(comm.rank), device)
    return [part[None] for part in parts]


def check_row(name, values, backend):
    """Compare the results of :func:`run_row` with the dense form."""
    y, by_x, by_w, twice_x, twice_w = map(np.concatenate, zip(*values, strict=True))
    found = [y, by_x, by_w, twice_x, twice_w]
    if backend == "stacked":
        found = [part[0] for part in found]
    else:  # each rank has the derivative by its own copy of w
        found = [y, by_x, by_w.sum(0), twice_x, twice_w.sum(0)]
    expected = differentiate(ROWS[name].dense, np.arange(N))
    for part, truth in zip(found, expected, strict=True):
        np.testing.assert_allclose(part, truth, rtol=1e-11, atol=1e-12)


# -- operations without an adjoint ---------------------------------------------------------------

ARGUMENTS = {
    "neighbor_allreduce": lambda c, x: (x,),
    "neighbor_allgather": lambda c, x: (x,),
    "neighbor_alltoall": lambda c, x: (x.sum() * x.new_ones(len(select_edges(c, EDGES.T)[0])),),
    "pair_gossip": lambda c, x: (x, c.rank ^ 1),
    "hierarchical_neighbor_allreduce": lambda c, x: (x, NODES),
    "allreduce": lambda c, x: (x,),
    "reduce_scatter": lambda c, x: (spread(c, x),),
    "allgather": lambda c, x: (x,),
    "alltoall": lambda c, x: (spread(c, x),),
    "broadcast": lambda c, x: (x,),
    "sendrecv": lambda c, x: (x, c.rank ^ 1, c.rank ^ 1),
    "exchange": lambda c, x: ({c.rank ^ 1: x}, [c.rank ^ 1]),
    "laplacian": lambda c, x: (x,),
    "mix": lambda c, x: (x.sum() * x.new_ones(len(select_edges(c, EDGES)[0])),),
}
NON_BLOCKING = [f"i{name}" for name in ARGUMENTS if name not in ("laplacian", "mix")]
KEEP_ALL = compression.TopK(2)
NO_ADJOINT = {
    "compressor": lambda c, x: c.neighbor_allreduce(x, compressor=KEEP_ALL),
    "compressed mean": lambda c, x: c.allreduce(x, compressor=KEEP_ALL),
    "compress": lambda c, x: c.neighbor_allreduce(c.compress(x, KEEP_ALL)),
    "compressed container": lambda c, x: c.laplacian(c.compress([x], KEEP_ALL))[0],
    "max": lambda c, x: c.allreduce(x, "max"),
    "weights of nodes": lambda c, x: c.hierarchical_neighbor_allreduce(
        x.detach(), torch.tensor(NODES.to_dense(), requires_grad=True)
    ),
}
CARRY_DATA = {
    "send": lambda c, x: c.send(x, c.rank ^ 1),
    "isend": lambda c, x: c.isend(x, c.rank ^ 1),
    "window": lambda c, x: c.window(x, "values"),
    "buckets": lambda c, x: c.buckets([x]),
}


def call_by_name(name, comm, x):
    result = getattr(comm, name)(*ARGUMENTS[name.removeprefix("i")](comm, x))
    result = result.wait() if name in NON_BLOCKING else result
    return result[comm.rank ^ 1] if isinstance(result, dict) else result


def list_refusals(comm, device):
    """Return the error of each call that is not differentiable, or ``None`` if there is none."""
    x = POINT[np.array(comm.rank)].to(device, copy=True).requires_grad_()
    skipped = ("exchange", "iexchange", "send", "isend", "window") if is_stacked(comm) else ()

    def catch(action):
        try:
            action()
        except errors.UnsupportedOperation as error:
            return str(error)
        return None

    results = {name: call_by_name(name, comm, x) for name in ARGUMENTS if name not in skipped}
    with comm.differentiable():
        results |= {n: call_by_name(n, comm, x) for n in NON_BLOCKING if n not in skipped}
        results |= {name: call(comm, x) for name, call in NO_ADJOINT.items()}
        at_once = {
            n: catch(lambda f=f: f(comm, x)) for n, f in CARRY_DATA.items() if n not in skipped
        }
    return at_once | {name: catch(y.sum().backward) for name, y in results.items()}


def check_refusals(refusals):
    for name, message in refusals.items():
        assert message is not None, name
        assert "x.detach()" in message, name
        assert "comm.differentiable()" in message, name
        assert ("was not called inside" in message) == (name in ARGUMENTS), name
