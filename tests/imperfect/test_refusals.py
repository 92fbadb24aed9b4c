"""What an imperfect network cannot serve raises, and never waits."""

from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
from scipy import sparse

import dectool
from dectool import algorithms, problems, sim, theory, topology
from dectool.algorithms import State
from dectool.errors import ArgumentError, DectoolError, TopologyError, UnsupportedOperation

RING = topology.ring(8)
PROBLEM = problems.Quadratic.random(8, 2, seed=0)


def create(**options):
    return topology.imperfect(RING, **{"receive": "newest", "delay": 1, **options})


def solve(algorithm=None, **options):
    options = {"topology": create(), "steps": 4, **options}
    return dectool.solve(algorithm or algorithms.DGD(0.05), PROBLEM, **options)


@dataclass(frozen=True)
class Calling(algorithms.Algorithm):
    call: Any = None
    open: Any = None

    def init(self, comm, x, grad):
        return State(x=x, count=0, handle=self.open and self.open(comm, x))

    def step(self, comm, s, grad):
        self.call(comm, s, grad.step)
        return s.replace(x=s.x - 0.05 * grad(s.x), count=s.count + 1)


def alternate_lines(comm, s, k):
    if k % 2:
        return comm.neighbor_allreduce(s.x)
    return comm.neighbor_allreduce(-s.x)


def set_missing(comm, s, k):
    comm.missing = "self"


def open_window(comm, x):
    return comm.window(x, "x")


def open_group(comm, x):
    return comm.split(comm.rank % 2)


OTHER = "a collective, a window, a group, or peers or weights of its own"
OPENED = "a group or a window"
SOME = "on only some ranks"
CALLS = {
    "allreduce": (OTHER, lambda comm, s, k: comm.allreduce(s.x)),
    "iallreduce": (OTHER, lambda comm, s, k: comm.iallreduce(s.x).wait()),
    "allgather": (OTHER, lambda comm, s, k: comm.allgather(s.x)),
    "broadcast": (OTHER, lambda comm, s, k: comm.broadcast(s.x)),
    "barrier": (OTHER, lambda comm, s, k: comm.barrier()),
    "collective on one rank": (OTHER, lambda comm, s, k: comm.rank == 3 and comm.barrier()),
    "send": (OTHER, lambda comm, s, k: comm.isend(s.x, (comm.rank + 1) % 8)),
    "recv": (OTHER, lambda comm, s, k: comm.recv((comm.rank + 1) % 8)),
    "recv_any": (OTHER, lambda comm, s, k: comm.recv_any()),
    "sendrecv": (OTHER, lambda comm, s, k: comm.sendrecv(s.x, comm.rank ^ 1, comm.rank ^ 1)),
    "exchange": (OTHER, lambda comm, s, k: comm.exchange({comm.rank ^ 1: s.x}, [comm.rank ^ 1])),
    "pair": (OTHER, lambda comm, s, k: comm.pair_gossip(s.x, comm.rank ^ 1)),
    "weights": (
        OTHER,
        lambda comm, s, k: comm.neighbor_allreduce(s.x, self_weight=1.0, src_weights={}),
    ),
    "nodes": (
        OTHER,
        lambda comm, s, k: comm.hierarchical_neighbor_allreduce(s.x, RING),
    ),
    "new window": (OTHER, lambda comm, s, k: open_window(comm, s.x)),
    "new group": (OTHER, lambda comm, s, k: open_group(comm, s.x)),
    "new subgroup": (OTHER, lambda comm, s, k: comm.subgroup("all").allreduce(s.x)),
    "window": (OPENED, lambda comm, s, k: s.handle.put(s.x), open_window),
    "window, get": (OPENED, lambda comm, s, k: s.handle.get(), open_window),
    "group": (OPENED, lambda comm, s, k: s.handle.allreduce(s.x), open_group),
    "subgroup": (
        OPENED,
        lambda comm, s, k: s.handle.allreduce(s.x),
        lambda c, x: c.subgroup("all"),
    ),
    "seconds": ("comm.elapse", lambda comm, s, k: comm.elapse(0.001)),
    "policy": ("sets comm.missing", set_missing),
    "error": ("missing='error'", lambda comm, s, k: comm.neighbor_allreduce(s.x, missing="error")),
    "lines": ("in another line", alternate_lines),
    "shapes": ("other edges, shapes", lambda comm, s, k: comm.neighbor_allreduce(s.x[: 1 + k % 2])),
    "edges": (
        "other edges, shapes",
        lambda comm, s, k: comm.neighbor_allreduce(s.x, topology.path(8) if k % 2 else RING),
    ),
    "no links": ("no links", lambda comm, s, k: comm.neighbor_allreduce(s.x, topology.star(8))),
    "request": ("leaves a request", lambda comm, s, k: comm.ineighbor_allreduce(s.x)),
    "one rank": (SOME, lambda comm, s, k: comm.rank == 3 and comm.neighbor_allreduce(s.x)),
    "in turn": (SOME, lambda comm, s, k: (comm.rank + k) % 2 and comm.neighbor_allreduce(s.x)),
}


@pytest.mark.sample
@pytest.mark.parametrize("backend", [None, "sim"])
@pytest.mark.parametrize("name", CALLS)
@pytest.mark.filterwarnings("ignore::dectool.errors.AdviceWarning")
def test_a_call_is_refused(name, backend):
    message, *functions = CALLS[name]
    with pytest.raises(UnsupportedOperation, match=message):
        solve(Calling(*functions), backend=backend)


@pytest.mark.sample(3)
@pytest.mark.parametrize("name", ["in turn", "allreduce", "window", "group", "request", "recv"])
def test_a_call_is_refused_on_mpi(name, cluster):
    message, *functions = CALLS[name]
    with pytest.raises(DectoolError, match=message):
        solve(Calling(*functions), backend=cluster)


@pytest.mark.filterwarnings("ignore::dectool.errors.AdviceWarning")
def test_a_branch_on_a_counter_is_refused_once_idle_ranks_make_it_differ():
    every_other = Calling(lambda comm, s, k: s.count % 2 and comm.neighbor_allreduce(s.x))
    assert solve(every_other).step == 4
    with pytest.raises(UnsupportedOperation, match=SOME):
        solve(every_other, topology=create(active=0.5))


@pytest.mark.parametrize("backend", ["stacked", "sim"])
@pytest.mark.parametrize(
    ("count", "message"), [(1, "the steps make only 1"), (3, "more exchanges than the 2 rules")]
)
def test_each_exchange_needs_its_rule(count, message, backend):
    algorithm = Calling(lambda comm, s, k: [comm.neighbor_allreduce(s.x) for _ in range(count)])
    with pytest.raises(UnsupportedOperation, match=message):
        solve(algorithm, topology=create(receive=("newest", "sum")), backend=backend)


def test_a_built_in_algorithm_with_too_many_rules_is_refused_before_a_stop_hides_it():
    with pytest.raises(UnsupportedOperation, match="the steps make only 1"):
        solve(topology=create(receive=("newest", "sum")), steps=1000, stop=lambda r: r["step"] > 2)


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"network": sim.AlphaBeta(0.1, 1e-9)}, "network="),
        ({"compute": sim.Constant(0.1)}, "compute="),
        ({"steps": None, "duration": 1.0}, "duration="),
        ({"trace": True}, "trace="),
        ({"faults": [sim.MessageLoss(0.1)]}, "faults="),
        ({"missing": "self"}, "missing="),
        ({"device": "cuda"}, "device="),
        ({"backend": "elastic"}, "backend='elastic'"),
        ({"algorithm": algorithms.ADPSGD(0.05)}, "the asynchronous"),
    ],
)
def test_an_option_is_refused_before_the_first_step(options, named):
    with pytest.raises(UnsupportedOperation, match=f"does not support .*{named}"):
        solve(**options)


@pytest.mark.parametrize(
    "call",
    [
        lambda network: dectool.run(lambda comm: 0, topology=network, backend="sim"),
        lambda network: dectool.run(lambda comm: 0, topology=network, backend="stacked"),
        lambda network: dectool.run(
            lambda comm: comm.neighbor_allreduce(np.ones(2), network), n=8, backend="sim"
        ),
        lambda network: topology.mixing_time(network, 0.01),
        lambda network: topology.consensus_rounds(network, 0.01),
        topology.consensus_rate,
        topology.expected_contraction,
        topology.mean_square_rate,
        topology.finite_time_length,
        lambda network: topology.failing_links(network, 0.1).at(0),
        lambda network: solve(topology=topology.periodic([network, RING])),
        lambda network: solve(topology=topology.Schedule(network.at, size=8, period=1, name="own")),
        lambda network: topology.imperfect(network, receive="sum"),
    ],
)
def test_nothing_answers_for_the_perfect_graph(call):
    with pytest.raises(DectoolError, match=r"imperfect|Topology, got|schedule"):
        call(create())


@pytest.mark.slow
def test_a_training_wrapper_refuses_it():
    torch = pytest.importorskip("torch")
    from dectool import optim

    def train(comm):
        model = torch.nn.Linear(2, 1)
        sgd = torch.optim.SGD(model.parameters(), 0.1)
        optimizer = optim.DistributedOptimizer(sgd, comm, optim.ATC(), model=model)
        model(torch.ones(2)).sum().backward()
        optimizer.step()

    with pytest.raises(TopologyError, match=r"topology\.imperfect"):
        dectool.run(train, topology=create(), backend="sim")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"receive": "latest"}, "receive='latest' is no rule"),
        ({"receive": ()}, "is no rule"),
        ({"receive": ("sum", None)}, "receive=None is no rule"),
        ({"receive": "sum", "idle_sends": True}, "omit idle_sends"),
        ({"idle_sends": "no"}, "idle_sends"),
        ({"delay": 0.5}, "whole steps"),
        ({"delay": -1}, "delay has the value -1"),
        ({"delay": range(-1, 3)}, "delay has the value -1"),
        ({"delay": range(0)}, "delay"),
        ({"delay": np.inf}, "delay has the value inf"),
        ({"delay": None}, "delay is None"),
        ({"delay": [0, 1, 2]}, r"delay has the shape \(3,\)"),
        ({"delay": np.zeros((5, 16))}, r"delay has the shape \(5, 16\)"),
        ({"delay": sparse.eye_array(3)}, "delay"),
        ({"delay": lambda k: 1}, "delay is <function"),
        ({"delay": {(0, 4): 1}}, r"key \(0, 4\), which is no link"),
        ({"delay": {(0, 1): [1, 2], (1, 0): [1, 2, 3]}}, "the same number of steps"),
        ({"delay": {(0, 1): range(3)}}, "range"),
        ({"loss": 10}, "loss has the value 10"),
        ({"loss": range(2)}, "only valid as the whole delay"),
        ({"noise": np.nan}, "noise has the value nan"),
        ({"active": np.ones(7)}, r"active has the shape \(7,\)"),
        ({"active": 1.5}, "active has the value 1.5"),
        ({"seed": -1}, "seed"),
    ],
)
def test_a_bad_argument_is_named(options, message):
    with pytest.raises(DectoolError, match=message):
        create(**options)


FIRST = {"delay": np.ones((8, 8)), "loss": 0.1}


@pytest.mark.parametrize("check", [True, False])
@pytest.mark.parametrize(
    "other",
    [
        create(**FIRST, receive="self"),
        create(**FIRST, seed=1),
        create(**FIRST, active=0.9),
        create(delay=np.triu(np.ones((8, 8))), loss=0.1),
        topology.imperfect(topology.path(8), receive="newest", **FIRST),
        RING,
    ],
    ids=["rule", "seed", "active", "table", "graph", "perfect"],
)
def test_a_resume_on_another_network_is_refused(other, check):
    with pytest.raises(ArgumentError, match="messages in transit"):
        solve(topology=other, steps=8, resume=solve(topology=create(**FIRST)), check=check)


def test_a_resume_on_another_graph_of_the_same_name_is_refused():
    first, other = (
        topology.imperfect(graph.to_dense(), receive="sum", delay=1)
        for graph in (RING, topology.grid(2, 4))
    )
    with pytest.raises(ArgumentError, match="differs in topology"):
        solve(topology=other, steps=8, resume=solve(topology=first))


def test_a_backward_pass_through_an_exchange_is_refused_by_name():
    import torch

    def average(comm, s, k):
        x = torch.tensor(s.x, requires_grad=True)
        with comm.differentiable():
            return comm.neighbor_allreduce(x).sum()

    solve(Calling(average))
    with pytest.raises(UnsupportedOperation, match=r"not differentiable .* topology.imperfect"):
        solve(Calling(lambda *args: average(*args).backward()))


def exchange_twice(comm, s, k):
    comm.neighbor_allreduce(s.x)
    comm.neighbor_allreduce(-s.x)


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_the_messages_of_all_ranks_and_exchanges_must_fit_together(backend, monkeypatch):
    # One exchange takes 26 MB on all ranks, and 3 MB on each.
    monkeypatch.setattr("dectool.communicator.imperfect._inbox.memory_limit", lambda: 40_000_000)
    options = {"topology": create(delay=20_000), "backend": backend, "steps": 1}
    solve(**options)
    with pytest.raises(ArgumentError, match=r"up to 20000 steps.*shorter delay"):
        solve(Calling(exchange_twice), **options)


@pytest.mark.parametrize("name", ["rate", "predict", "fixed_point", "largest_stable_lr"])
def test_a_prediction_refuses_a_delay_beyond_memory(name):
    with pytest.raises(ArgumentError, match=r"delays of up to 1,000,000 steps.*shorter delay"):
        getattr(theory, name)(algorithms.DGD(0.05), PROBLEM, create(delay=10**6))
