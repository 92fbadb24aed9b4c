"""Process groups and the blocking communication primitives, which write into given tensors."""

from __future__ import annotations

import enum
import functools
import inspect
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from dectool.communicator import Communicator, _ambient
from dectool.compat import _common
from dectool.compat.bagua.torch_api.env import _world
from dectool.errors import ArgumentError, BackendError, UnsupportedOperation


class ReduceOp(enum.IntEnum):
    """The reductions."""

    SUM, PRODUCT, MIN, MAX, BOR, BAND, BXOR, AVG = 0, 1, 2, 3, 7, 8, 9, 10


class CommMember:
    """``WORLD`` stands for all ranks, and ``NON_COMM_MEMBER`` for a group without this rank."""

    WORLD, NON_COMM_MEMBER = None, object()


class _Comm:
    """BAGUA's communicator, whose ``rank`` is a method."""

    def __init__(self, comm: Communicator) -> None:
        self.comm, self.rank, self.nranks = comm, lambda: comm.rank, lambda: comm.size


_numbers: Counter[tuple[int, ...]] = Counter()


class BaguaProcessGroup:
    """Some ranks; ``comm`` is their dectool communicator, or ``None`` on other ranks."""

    def __init__(self, ranks: Sequence[int], comm: Communicator | None) -> None:
        self.ranks, self.comm = list(ranks), comm

    def get_global_communicator(self) -> Any:
        """Return the communicator of the whole group."""
        return _Comm(self.comm) if self.comm else CommMember.NON_COMM_MEMBER

    def get_intra_node_communicator(self) -> Any:
        """Return the communicator of the group's ranks on this node."""
        return _Comm(self.comm.node) if self.comm else CommMember.NON_COMM_MEMBER

    def get_inter_node_communicator(self) -> Any:
        """Return the communicator of the group's first rank on each node."""
        if self.comm and self.comm.local_rank == 0:
            return _Comm(self.comm.peers_across_nodes)
        return CommMember.NON_COMM_MEMBER


_default: BaguaProcessGroup | None = None


def init_process_group(
    store: Any = None, rank: int = -1, world_size: int = -1, local_world_size: int = -1
) -> None:
    """Join the job, and initialize ``torch.distributed``. The launcher determines the ranks."""
    global _default
    comm = _world()
    if rank not in (-1, comm.rank) or world_size not in (-1, comm.size):
        raise ArgumentError(
            f"rank={rank} and world_size={world_size}, but this process is rank {comm.rank} of "
            f"{comm.size}; start the script with 'dectool run', torchrun or mpiexec"
        )
    if _ambient.script is None:
        raise UnsupportedOperation(
            "BAGUA keeps its process group per process, so it cannot run inside program(comm); "
            "run the code as a script, with dectool run --compat bagua or dectool.run_script"
        )
    if not dist.is_initialized():
        if store is None and comm.size == 1:
            store = dist.HashStore()  # type: ignore[attr-defined]
        dist.init_process_group(store=store, rank=comm.rank, world_size=comm.size)
    _default = BaguaProcessGroup(range(comm.size), comm)


def is_initialized() -> bool:
    """Return whether :func:`init_process_group` was called."""
    return _default is not None


def _get_default_group() -> BaguaProcessGroup:
    if _default is None:
        raise BackendError("there is no process group; call bagua.init_process_group() first")
    return _default


def new_group(ranks: Sequence[int] | None = None, stream: Any = None) -> BaguaProcessGroup:
    """Return a group of ranks, in ascending order; by default of all."""
    world, everyone = _world(), _get_default_group().ranks
    members = tuple(everyone if ranks is None else sorted(ranks))
    if len(set(members).intersection(everyone)) != len(members):
        raise ArgumentError(f"ranks={ranks} must be distinct ranks from 0 to {world.size - 1}")
    if world.rank not in members:
        return BaguaProcessGroup(members, None)
    _numbers[members] += 1
    sizes = set(Counter(rank // world.local_size for rank in members).values())
    each = sizes.pop() if len(sizes) == 1 else 1
    name = f"group {_numbers[members]}"
    return BaguaProcessGroup(members, world.subgroup(name, members, ranks_per_node=each))


def from_torch_group(group: Any, stream: Any = None) -> BaguaProcessGroup:
    """Return a group with the ranks of a ``torch.distributed`` group."""
    if group == dist.GroupMember.NON_GROUP_MEMBER:
        return BaguaProcessGroup((), None)
    return new_group(dist.get_process_group_ranks(group))


def _primitive(function: Callable[..., Any]) -> Callable[..., Any]:
    """Pass ``comm`` on as a dectool communicator, and do nothing on ranks outside of it."""
    signature = inspect.signature(function)

    @functools.wraps(function)
    def call(*args: Any, **named: Any) -> Any:
        given = signature.bind(*args, **named).arguments
        comm = given.get("comm") or _get_default_group()
        if comm is CommMember.NON_COMM_MEMBER or comm.comm is None:
            return None
        with torch.no_grad():
            return function(**{**given, "comm": comm.comm})

    return call


_OPERATORS = {"SUM": "sum", "AVG": "mean", "MAX": "max", "MIN": "min", "PRODUCT": "prod"}
_BITWISE = {"BAND": torch.bitwise_and, "BOR": torch.bitwise_or, "BXOR": torch.bitwise_xor}


def _reduce(comm: Communicator, x: Tensor, op: ReduceOp, *, scattered: bool = False) -> Any:
    name = ReduceOp(op).name
    if name in _BITWISE:
        rows = comm.alltoall(x) if scattered else comm.allgather(x)
        return functools.reduce(_BITWISE[name], rows)
    return (comm.reduce_scatter if scattered else comm.allreduce)(x, _OPERATORS[name])


def _write(tensor: Tensor, values: Tensor) -> None:
    if tensor.numel() != values.numel():
        raise ArgumentError(
            f"the receiving tensor has {tensor.numel()} elements; it must have {values.numel()}"
        )
    tensor.copy_(values.reshape(tensor.shape))


def _rows(tensor: Tensor, comm: Communicator) -> Tensor:
    if tensor.numel() % comm.size:
        raise ArgumentError(
            f"the tensor has {tensor.numel()} elements; it needs a multiple of {comm.size} ranks"
        )
    return tensor.view(comm.size, -1)


def _trade(comm: Communicator, sends: dict[int, Tensor], receives: dict[int, Tensor]) -> None:
    """Send tensors to some ranks, and receive into others; both may include this rank."""
    own = {comm.rank: sends.pop(comm.rank).clone()} if comm.rank in sends else {}
    received = own | comm.exchange(sends, [rank for rank in receives if rank != comm.rank])
    for source, tensor in receives.items():
        _write(tensor, received[source])


@_primitive
def send(tensor: Tensor, dst: int, comm: Any = None) -> None:
    """Send a tensor."""
    comm.send(tensor, dst)


@_primitive
def recv(tensor: Tensor, src: int, comm: Any = None) -> None:
    """Receive into a tensor."""
    _write(tensor, comm.recv(src))


@_primitive
def broadcast(tensor: Tensor, src: int = 0, comm: Any = None) -> None:
    """Copy the tensor of ``src``."""
    _write(tensor, comm.broadcast(tensor, src))


@_primitive
def broadcast_coalesced(tensors: list[Tensor], src: int = 0, comm: Any = None) -> None:
    """Copy several tensors of ``src`` in one message."""
    for pair in zip(tensors, comm.broadcast(list(tensors), src), strict=True):
        _write(*pair)


@_primitive
def broadcast_object(obj: Any, src: int = 0, comm: Any = None) -> Any:
    """Return the picklable object of ``src``."""
    return _common.broadcast_object(comm, obj, src)


@_primitive
def allreduce(
    send_tensor: Tensor, recv_tensor: Tensor, op: ReduceOp = ReduceOp.SUM, comm: Any = None
) -> None:
    """Reduce over all ranks."""
    _write(recv_tensor, _reduce(comm, send_tensor, op))


def allreduce_inplace(tensor: Tensor, op: ReduceOp = ReduceOp.SUM, comm: Any = None) -> None:
    """Reduce over all ranks, in place."""
    allreduce(tensor, tensor, op, comm)


def allreduce_coalesced_inplace(
    tensors: list[Tensor], op: ReduceOp = ReduceOp.SUM, comm: Any = None
) -> None:
    """Reduce several tensors in place."""
    for tensor in tensors:
        allreduce(tensor, tensor, op, comm)


@_primitive
def reduce(
    send_tensor: Tensor,
    recv_tensor: Tensor,
    dst: int,
    op: ReduceOp = ReduceOp.SUM,
    comm: Any = None,
) -> None:
    """Reduce to ``dst``."""
    result = _reduce(comm, send_tensor, op)
    if comm.rank == dst:
        _write(recv_tensor, result)


def reduce_inplace(tensor: Tensor, dst: int, op: ReduceOp = ReduceOp.SUM, comm: Any = None) -> None:
    """Reduce to ``dst``, in place."""
    reduce(tensor, tensor, dst, op, comm)


@_primitive
def allgather(send_tensor: Tensor, recv_tensor: Tensor, comm: Any = None) -> None:
    """Concatenate the tensors of all ranks."""
    _write(recv_tensor, comm.allgather(send_tensor))


@_primitive
def allgather_inplace(tensor: Tensor, comm: Any = None) -> None:
    """Fill part j of the tensor with part j of rank j."""
    _write(tensor, comm.allgather(_rows(tensor, comm)[comm.rank]))


@_primitive
def gather(send_tensor: Tensor, recv_tensor: Tensor, dst: int, comm: Any = None) -> None:
    """Concatenate the tensors of all ranks on ``dst``."""
    parts = _rows(recv_tensor, comm) if comm.rank == dst else ()
    _trade(comm, {dst: send_tensor}, dict(enumerate(parts)))


@_primitive
def gather_inplace(tensor: Tensor, count: int, dst: int, comm: Any = None) -> None:
    """Gather the first ``count`` elements of the other ranks; the part of ``dst`` is in place."""
    start = count * dst if comm.rank == dst else 0
    gather(tensor.view(-1)[start : start + count], tensor, dst, _Comm(comm))


@_primitive
def scatter(send_tensor: Tensor, recv_tensor: Tensor, src: int, comm: Any = None) -> None:
    """Send part j of the tensor of ``src`` to rank j."""
    parts = _rows(send_tensor, comm) if comm.rank == src else ()
    _trade(comm, dict(enumerate(parts)), {src: recv_tensor})


def scatter_inplace(tensor: Tensor, count: int, src: int, comm: Any = None) -> None:
    """Scatter into the first ``count`` elements."""
    scatter(tensor, tensor.view(-1)[:count], src, comm)


@_primitive
def reduce_scatter(
    send_tensor: Tensor, recv_tensor: Tensor, op: ReduceOp = ReduceOp.SUM, comm: Any = None
) -> None:
    """Reduce part j to rank j."""
    _write(recv_tensor, _reduce(comm, _rows(send_tensor, comm), op, scattered=True))


@_primitive
def reduce_scatter_inplace(tensor: Tensor, op: ReduceOp = ReduceOp.SUM, comm: Any = None) -> None:
    """Reduce part j into the first part on rank j."""
    reduce_scatter(tensor, _rows(tensor, comm)[0], op, _Comm(comm))


@_primitive
def alltoall(send_tensor: Tensor, recv_tensor: Tensor, comm: Any = None) -> None:
    """Send part j to rank j."""
    _write(recv_tensor, comm.alltoall(_rows(send_tensor, comm)))


def alltoall_inplace(tensor: Tensor, comm: Any = None) -> None:
    """Send part j to rank j, in place."""
    alltoall(tensor, tensor, comm)


@_primitive
def alltoall_v(
    send_tensor: Tensor,
    send_counts: Any,
    send_displs: Any,
    recv_tensor: Tensor,
    recv_counts: Any,
    recv_displs: Any,
    comm: Any = None,
) -> None:
    """Exchange parts of any sizes, given by their counts and offsets in elements."""

    def parts(tensor: Tensor, counts: Any, starts: Any) -> dict[int, Tensor]:
        return {j: tensor.view(-1)[starts[j] : starts[j] + counts[j]] for j in range(comm.size)}

    sends = parts(send_tensor, send_counts, send_displs)
    _trade(comm, sends, parts(recv_tensor, recv_counts, recv_displs))


def alltoall_v_inplace(tensor: Tensor, counts: Any, displs: Any, comm: Any = None) -> None:
    """Exchange parts of any sizes, in place."""
    alltoall_v(tensor, counts, displs, tensor, counts, displs, comm)


@_primitive
def barrier(comm: Any = None) -> None:
    """Wait for all ranks."""
    comm.barrier()
