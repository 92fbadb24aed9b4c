"""A use of each operation and optimizer of BlueFog's and BAGUA's layers, by its public name.

A case takes the communicator and a device, and returns tensors on that device.
"""

from __future__ import annotations

import inspect
import itertools
import os
from functools import partial
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.utils._pytree import tree_leaves

import dectool.compat.bagua.torch_api as bagua
import dectool.compat.bluefog.torch as bf
from dectool.compat.bagua.torch_api.algorithms import gradient_allreduce, q_adam
from tests.cuda.checks import own_gpu, read_counters


def draw(comm, where, *shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(comm.rank)).to(where)


def create_model(comm, where):
    torch.manual_seed(comm.rank)
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 2)).to(where)


def create_sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)


def train(comm, where, model, optimizer):
    for x in draw(comm, where, 4, 3, 4):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    return [one.clone() for one in model.state_dict().values()]


# -- BlueFog ---------------------------------------------------------------------------------------


def list_ring_weights(rank, size, infix=""):
    return {
        "self_weight": 0.75,
        f"src_{infix}weights": {(rank - 1) % size: 0.5},
        f"dst_{infix}weights": {(rank + 1) % size: 0.5},
    }


def use_collective(name, comm, where):
    left = (comm.rank - 1) % comm.size
    right = (comm.rank + 1) % comm.size
    machines = list_ring_weights(bf.machine_rank(), bf.machine_size(), "machine_")
    kind = name.replace("_nonblocking", "").rstrip("_")
    variants = {
        "allreduce": [{}, {"average": False, "name": "sum"}, {"is_hierarchical_local": True}],
        "broadcast": [{"root_rank": 1}],
        "allgather": [{}],
        "neighbor_allgather": [{}, {"src_ranks": [left], "dst_ranks": [right]}],
        "neighbor_allreduce": [{}, list_ring_weights(comm.rank, comm.size)],
        "hierarchical_neighbor_allreduce": [{}, machines],
        "pair_gossip": [{"target_rank": comm.rank ^ 1}],
    }
    found = []
    for options, columns in itertools.product(variants[kind], [3, 40_000]):
        rows = 2 + comm.rank * ("gather" in kind)
        x = draw(comm, where, rows, columns)
        result = getattr(bf, name)(x, **options)
        found += [x, bf.synchronize(result) if "nonblocking" in name else result]
    return found


def use_handle(comm, where):
    handle = bf.neighbor_allreduce_nonblocking(draw(comm, where, 5))
    while not bf.poll(handle):
        pass
    return bf.wait(handle)


def use_hook(comm, where):
    x = draw(comm, where, 5).requires_grad_()
    x.register_hook(bf.allreduce)
    x.square().sum().backward()
    return x.grad


def use_window(name, comm, where):
    x = draw(comm, where, 2, 3)
    bf.turn_on_win_ops_with_associated_p()
    bf.win_create(x, "x", zero_init=True)
    arguments = ["x"] if "get" in name else [x, "x", 0.5]
    result = getattr(bf, name)(*arguments, require_mutex=name.startswith("neighbor"))
    if "nonblocking" in name:
        bf.win_poll(result)
        assert bf.win_wait(result)
    bf.barrier()
    versions = x.new_tensor([*bf.get_win_version("x").values()])
    with bf.win_lock("x"):
        average = bf.win_update("x", clone=True)
    with bf.win_mutex("x", for_self=True):
        bf.win_update_then_collect("x")
    p = x.new_tensor(bf.win_associated_p("x"))
    bf.win_free()
    bf.turn_off_win_ops_with_associated_p()
    return x, average, versions, p


def use_utilities(comm, where):
    model = create_model(comm, where)
    optimizer = create_sgd(model)
    bf.broadcast_parameters(model.state_dict(), 1)
    train(comm, where, model, optimizer)
    bf.allreduce_parameters(model.named_parameters())
    bf.broadcast_optimizer_state(optimizer, 1)
    return train(comm, where, model, optimizer)


def use_optimizer(name, comm, where):
    variants = [({}, {}), ({"num_steps_per_communication": 2}, {})]
    if "Adapt" in name:
        variants += [({"communication_type": kind}, {}) for kind in bf.CommunicationType]
        variants += [({}, list_ring_weights(comm.rank, comm.size))]
    found = []
    for options, attributes in variants:
        model = create_model(comm, where)
        optimizer = getattr(bf, name)(create_sgd(model), model, **options)
        for attribute in attributes.items():
            setattr(optimizer, *attribute)
        if hasattr(optimizer, "force_barrier"):  # with both barriers, timing changes no result
            optimizer.force_barrier = True
            model.register_forward_pre_hook(lambda *_: bf.barrier())
        found += train(comm, where, model, optimizer)
        bf.win_free()
    return found


def select(function, names, *words):
    """Return a case for each name that has one of the words."""
    return {name: partial(function, name) for name in names if any(map(name.count, words))}


TENSOR_OPERATIONS = [name for name in bf.__all__ if not name.endswith(("_parameters", "_state"))]

BLUEFOG = {
    **select(use_collective, TENSOR_OPERATIONS, "allreduce", "broadcast", "gather", "gossip"),
    **select(use_window, TENSOR_OPERATIONS, "win_put", "win_get", "win_accumulate"),
    **select(use_optimizer, bf.__all__, "Optimizer"),
    "poll": use_handle,
    "allreduce in a backward hook": use_hook,
    "broadcast_parameters": use_utilities,
}

# -- BAGUA -----------------------------------------------------------------------------------------


def get_group(comm):
    """Return a group of all ranks; a program has no default group."""
    if bagua.is_initialized():
        return bagua.from_torch_group(dist.group.WORLD)
    return bagua.BaguaProcessGroup(range(comm.size), comm)


def use_primitive(name, comm, where):
    function = getattr(bagua, name)
    parameters = inspect.signature(function).parameters
    size = 2 * comm.size
    found = []
    for op in bagua.ReduceOp if "op" in parameters else [bagua.ReduceOp.SUM]:
        x = draw(comm, where, size)
        if op.name.startswith("B"):
            x = (100 * x).int()
        out = x.new_zeros(2 if "scatter" in name else size)
        arguments = {
            "tensor": x,
            "tensors": [x, out],
            "send_tensor": x[:2] if "gather" in name else x,
            "recv_tensor": out,
            "op": op,
            "count": 2,
            "comm": get_group(comm).get_global_communicator(),
            **dict.fromkeys(["src", "dst"], 1),
            **dict.fromkeys(["counts", "send_counts", "recv_counts"], (1,) * comm.size),
            **dict.fromkeys(["displs", "send_displs", "recv_displs"], range(0, size, 2)),
        }
        function(**{key: arguments[key] for key in parameters})
        found += [x, out]
    return found


def use_pairs(comm, where):
    x = draw(comm, where, 5)
    operation = bagua.recv if comm.rank % 2 else bagua.send
    operation(x, comm.rank ^ 1, get_group(comm))
    return x


def use_object(comm, where):
    return bagua.broadcast_object(draw(comm, where, 5), 1, get_group(comm)).to(where)


ALGORITHM_OPTIONS = {
    "gradient_allreduce": [{}, {"average": False}],
    "bytegrad": [{}, {"hierarchical": False}],
    "decentralized": [
        {},
        {"peer_selection_mode": "shift_one"},
        {"peer_selection_mode": "shift_one", "hierarchical": False, "communication_interval": 2},
    ],
    "low_precision_decentralized": [{}, {"hierarchical": False, "communication_interval": 2}],
    "qadam": [{}, {"hierarchical": False}],
    "async": [{"warmup_steps": 4}],
}


def use_algorithm(name, comm, where):
    found = []
    for options in ALGORITHM_OPTIONS[name]:
        model = create_model(comm, where)
        optimizer = create_sgd(model)
        create = partial(bagua.algorithms.Algorithm.init, name, **options)
        if name == "qadam":
            optimizer = q_adam.QAdamOptimizer(model.parameters(), warmup_steps=2, weight_decay=0.1)
            create = partial(create, q_adam_optimizer=optimizer)
        model.with_bagua([optimizer], create(), get_group(comm))
        found += train(comm, where, model, optimizer)
    return found


def use_qadam(comm, where):
    with (
        torch.cuda.device(own_gpu(comm)),  # PyTorch's Adam opens the current GPU
        mock.patch.dict(os.environ, DECTOOL_DETERMINISTIC="1"),  # else shards are cut differently
    ):
        return use_algorithm("qadam", comm, where)


def use_background_average(comm, where):
    """Without gradients, the models reach their mean whatever the timing."""
    model = create_model(comm, where)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    algorithm = bagua.algorithms.Algorithm.init("async", sync_interval_ms=0)
    model.with_bagua([optimizer], algorithm, get_group(comm))
    model[0].bias.detach().fill_(comm.rank)
    for _ in range(100):
        _, bias, *_ = train(comm, where, model, optimizer)
        if comm.allreduce(abs(bias[0].item() - (comm.size - 1) / 2), "max") < 1e-6:
            break
    else:
        raise AssertionError(f"the models were not averaged: {bias}")
    algorithm.abort(model)
    return bias


class OwnAlgorithm(bagua.algorithms.Algorithm):
    def reify(self, process_group):
        return OwnOperations(process_group)


class OwnOperations(gradient_allreduce.GradientAllReduceAlgorithmImpl):
    def init_operations(self, bagua_ddp, bucket):
        super().init_operations(bagua_ddp, bucket)
        group = self.process_group
        for hierarchical in (False, True):
            bucket.append_python_op(lambda name: bucket.backend_tensor.mul_(0.5**group.comm.rank))
            bucket.append_centralized_synchronous_op(
                hierarchical, compression="MinMaxUInt8", group=group
            )


def use_own_algorithm(comm, where):
    model = create_model(comm, where)
    optimizer = bagua.contrib.fuse_optimizer(create_sgd(model))
    wrapped = bagua.data_parallel.DistributedDataParallel(
        model, process_group=get_group(comm), optimizers=[optimizer], algorithm=OwnAlgorithm()
    )
    return train(comm, where, wrapped, optimizer)


def use_torch_group(comm, where):
    x = draw(comm, where, 5).requires_grad_()
    group = dist.new_group(backend="gloo") if where == "cpu" else None
    total = bagua.data_parallel.functional.all_reduce(x, group=group)
    total.square().sum().backward()
    tensors = [draw(comm, where, 2, 3), draw(comm, where, 4)]
    bagua.utils.apply_flattened_call(tensors, dist.all_reduce, [dist.ReduceOp.SUM, group])
    return total, x.grad, tensors


PRIMITIVES = "broadcast", "reduce", "gather", "scatter", "alltoall", "barrier"

BAGUA = {
    **select(use_primitive, bagua.__all__, *PRIMITIVES),
    **{name: partial(use_algorithm, name) for name in ALGORITHM_OPTIONS},
    "qadam": use_qadam,
    "send": use_pairs,
    "broadcast_object": use_object,
    "async after its warm-up": use_background_average,
    "BaguaBucket": use_own_algorithm,
}

# -- comparison ------------------------------------------------------------------------------------


def compare(comm, where, cases):
    """Run each case on the CPU and on a GPU, where it must give the same values without a race."""
    own = torch.device(where).index
    bf.init()
    bf.set_machine_topology(bf.RingGraph(bf.machine_size()))
    for name, case in cases.items():
        try:
            before = read_counters()
            expected = tree_leaves(case(comm, "cpu"))
            found = tree_leaves(case(comm, where))
            assert {str(x.device) for x in found} == {where}
            torch.testing.assert_close([x.cpu() for x in found], expected, rtol=1e-5, atol=2e-6)
            after = read_counters()
            assert (after.races, after.contexts) == (before.races, [own]), str(after)
        except Exception as error:
            error.add_note(f"in the case {name!r}")
            raise
