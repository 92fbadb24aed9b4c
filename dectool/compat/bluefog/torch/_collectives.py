"""Collectives, neighbor operations and their handles."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Collection
from typing import Any, Concatenate

import torch
from torch import Tensor

from dectool._utils._text import listing
from dectool.communicator.arrays._devices import lives_on_device
from dectool.compat.bluefog.torch import _calls
from dectool.compat.bluefog.torch._basics import timeline_context
from dectool.compat.bluefog.torch._calls import BlueFogCall as _Call
from dectool.compat.bluefog.torch._session import PendingHandle as _Pending, current as _current
from dectool.errors import ArgumentError, ArgumentTypeError, ContractError

_DIVIDED = 256 << 10
"""Size [byte] up to which a uniform average is a sum and a division, as in BlueFog.

That rounds once, but takes another pass over memory. Larger tensors use weights of 1 / count.
"""

_NUMPY_FLOATS = (torch.float32, torch.float64, torch.float16)

_AMONG_NEIGHBORS = frozenset({"neighbor_allreduce", "pair_gossip", "exchange"})

_RENAMED = {
    "neighbor_weights": ("src_weights", "src_machine_weights"),
    "send_neighbors": ("dst_weights", "dst_machine_weights"),
}
"""Keywords from before BlueFog 0.3, with their names in the flat and the hierarchical average."""

_POLL = 1e-4
"""Time that an unsuccessful poll takes [s], so that a simulated polling loop ends."""


def _variants[**P](
    translate: Callable[Concatenate[Tensor, P], _Call], *, inplace: bool = False
) -> tuple[Callable[Concatenate[Tensor, P], Tensor], Callable[Concatenate[Tensor, P], int]]:
    """Return the blocking and the non-blocking form of an operation."""
    activity = translate.__name__[1:].upper()

    def perform(how: Callable[[_Call], Any], tensor: Any, args: Any, named: Any) -> Any:
        if not isinstance(tensor, Tensor) or not tensor.is_contiguous():
            raise ArgumentError("Tensor is required to be contiguous; pass tensor.contiguous()")
        s = _current()
        s.publish()
        try:
            # BlueFog's results are constants for autograd.
            call = translate(tensor.detach() if tensor.requires_grad else tensor, *args, **named)
            if inplace:
                call = call._replace(finish=functools.partial(_store, tensor))
            if s.timeline is None:
                return how(call)
            with timeline_context(
                call.name or "", activity if how is _Call.run else f"ENQUEUE_{activity}"
            ):
                return how(call)
        except ArgumentTypeError as error:  # BlueFog raises ValueError for dtypes and weights
            raise ArgumentError(str(error)) from None
        except TypeError:
            _refuse_renamed(translate, named)
            raise

    @functools.wraps(translate)
    def blocking(tensor: Tensor, *args: Any, **named: Any) -> Any:
        return perform(_Call.run, tensor, args, named)

    @functools.wraps(translate)
    def nonblocking(tensor: Tensor, *args: Any, **named: Any) -> Any:
        return perform(_start, tensor, args, named)

    return blocking, nonblocking  # type: ignore[return-value]


def _refuse_renamed(translate: Callable[..., _Call], keywords: Collection[str]) -> None:
    """Raise if some keywords are earlier names of an operation's arguments."""
    parameters = inspect.signature(translate).parameters
    fixes = [
        f"{new} instead of {old}"
        for old, names in _RENAMED.items()
        for new in names
        if old in keywords and new in parameters
    ]
    if fixes:
        raise ArgumentTypeError(
            f"{translate.__name__[1:]}: BlueFog has renamed the weights; pass {listing(fixes)}"
        ) from None


def _store(tensor: Tensor, result: Tensor) -> Tensor:
    tensor.detach().copy_(result)
    return tensor


def _start(call: _Call) -> int:
    s = _current()
    if not call.name:
        return s.handle(_Pending(call.start(), call.finish))
    # BlueFog matches named operations by their names, in any order.
    name = f"{call.method}.{call.name}"
    if name in s.names:
        raise ArgumentError(f"name={call.name!r} is in use; synchronize its handle first")
    group = s.find_group(call.comm, name, is_collective=call.method not in _AMONG_NEIGHBORS)
    return s.handle(_Pending(call.start(group), call.finish, name))


def _allreduce(
    tensor: Tensor,
    average: bool = True,
    is_hierarchical_local: bool = False,
    name: str | None = None,
) -> _Call:
    """Average or sum over all ranks, or over those of this machine."""
    assert tensor.is_floating_point() or not average, "integers need average=False"
    comm = _current().machines.node if is_hierarchical_local else _current().comm
    return _Call(comm, "allreduce", (tensor, "mean" if average else "sum"), name=name)


def _broadcast(tensor: Tensor, root_rank: int, name: str | None = None) -> _Call:
    """Return the tensor of ``root_rank``."""
    return _Call(_current().comm, "broadcast", (tensor, root_rank), name=name)


def _gather(tensor: Tensor, sources: Any, destinations: Any, name: str | None) -> _Call:
    """Return the call that concatenates the tensors of the sources, whose lengths may differ."""
    comm, sources = _current().comm, [int(source) for source in sources]
    if tensor.ndim == 0:
        raise ArgumentError("a tensor without dimensions cannot be gathered; pass tensor[None]")
    own = (tensor if comm.rank in sources else tensor[:0]).detach().clone()

    def finish(received: dict[int, Tensor]) -> Tensor:
        for source, part in received.items():
            if (part.shape[1:], part.dtype) != (own.shape[1:], own.dtype):
                raise ContractError(
                    f"rank {source} sent {part.dtype} {list(part.shape)}, and rank {comm.rank} "
                    f"{own.dtype} {list(tensor.shape)}; only the first dimension may differ"
                )
        return torch.cat([received.get(source, own).to(own.device) for source in sources] or [own])

    sends = {int(dest): tensor for dest in destinations if dest != comm.rank}
    others = [source for source in sources if source != comm.rank]
    return _Call(comm, "exchange", (sends, others), {}, finish, name)


def _allgather(tensor: Tensor, name: str | None = None) -> _Call:
    """Concatenate the tensors of all ranks along the first dimension."""
    everyone = range(_current().comm.size)
    return _gather(tensor, everyone, everyone, name)


def _neighbor_allgather(
    tensor: Tensor,
    *,
    src_ranks: Any = None,
    dst_ranks: Any = None,
    enable_topo_check: bool = True,
    name: str | None = None,
) -> _Call:
    """Concatenate the tensors of the in-neighbors in ascending order, or of ``src_ranks``."""
    s = _current()
    if src_ranks is None and dst_ranks is None:
        return _gather(tensor, s.graph.sources, s.graph.destinations, name)
    if src_ranks is None or dst_ranks is None:
        raise ArgumentError("pass both src_ranks and dst_ranks, or neither")
    if enable_topo_check:
        _calls.check_edges(s.comm, src_ranks, dst_ranks)
    return _gather(tensor, src_ranks, dst_ranks, name)


def _neighbor_allreduce(
    tensor: Tensor,
    *,
    self_weight: float | None = None,
    src_weights: dict[int, float] | None = None,
    dst_weights: Any = None,
    enable_topo_check: bool = True,
    name: str | None = None,
) -> _Call:
    """Return the weighted average with the in-neighbors; ``dst_weights`` makes it dynamic."""
    x = _view_in_numpy(tensor)
    call = _calls.neighbor_average(x, self_weight, src_weights, dst_weights, enable_topo_check)
    graph = _current().graph
    count, uniform = len(graph.sources) + 1, self_weight is None and not graph.is_weighted
    if uniform and tensor.nbytes <= _DIVIDED and tensor.itemsize > 2 and count.bit_count() > 1:
        ones = {"self_weight": 1.0, "src_weights": dict.fromkeys(graph.sources, 1.0)}
        return call._replace(
            options=ones, finish=lambda total: _to_tensor(total).div_(count), name=name
        )
    return call._replace(finish=_to_tensor, name=name)


def _view_in_numpy(tensor: Tensor) -> Any:
    """Return a tensor as a NumPy array if it can be one; the communicator caches their layouts."""
    is_plain = type(tensor) in (Tensor, torch.nn.Parameter) and tensor.dtype in _NUMPY_FLOATS
    if is_plain and tensor.is_cpu and not lives_on_device(tensor):
        return tensor.numpy(force=True)
    return tensor


def _to_tensor(result: Any) -> Tensor:
    return result if isinstance(result, Tensor) else torch.from_numpy(result)


def _hierarchical_neighbor_allreduce(
    tensor: Tensor,
    self_weight: float | None = None,
    neighbor_machine_weights: dict[int, float] | None = None,
    send_neighbor_machines: Any = None,
    enable_topo_check: bool = False,
    name: str | None = None,
    *,
    src_machine_weights: dict[int, float] | None = None,
    dst_machine_weights: Any = None,
) -> _Call:
    """Average within each machine, and then with the neighboring machines.

    The positional arguments are those of BlueFog 0.3; the last two are its later names for them.
    """
    if neighbor_machine_weights is not None:
        if src_machine_weights is not None:
            raise ArgumentError("pass src_machine_weights or neighbor_machine_weights, not both")
        src_machine_weights = neighbor_machine_weights
    if send_neighbor_machines is not None:
        if dst_machine_weights is not None:
            raise ArgumentError("pass dst_machine_weights or send_neighbor_machines, not both")
        dst_machine_weights = send_neighbor_machines
    weights = self_weight, src_machine_weights, dst_machine_weights
    return _calls.machine_average(tensor, *weights, enable_topo_check)._replace(name=name)


def _pair_gossip(
    tensor: Tensor,
    target_rank: int,
    self_weight: float | None = None,
    pair_weight: float | None = None,
    name: str | None = None,
) -> _Call:
    """Average with one rank, which names this one as its target."""
    if (self_weight is None) != (pair_weight is None):
        raise ArgumentError("pass both self_weight and pair_weight, or neither")
    weights = () if self_weight is None else (self_weight, pair_weight)
    return _Call(_current().comm, "pair_gossip", (tensor, target_rank, *weights), name=name)


allreduce, allreduce_nonblocking = _variants(_allreduce)
allreduce_, allreduce_nonblocking_ = _variants(_allreduce, inplace=True)
broadcast, broadcast_nonblocking = _variants(_broadcast)
broadcast_, broadcast_nonblocking_ = _variants(_broadcast, inplace=True)
allgather, allgather_nonblocking = _variants(_allgather)
neighbor_allgather, neighbor_allgather_nonblocking = _variants(_neighbor_allgather)
_any_average, neighbor_allreduce_nonblocking = _variants(_neighbor_allreduce)
hierarchical_neighbor_allreduce, hierarchical_neighbor_allreduce_nonblocking = _variants(
    _hierarchical_neighbor_allreduce
)
pair_gossip, pair_gossip_nonblocking = _variants(_pair_gossip)


@functools.wraps(_neighbor_allreduce)
def neighbor_allreduce(tensor: Any, *, name: str | None = None, **options: Any) -> Any:
    # A large static average needs no translation, which is slow once the data has filled the cache.
    s = _current()
    plain = not (options or s.windows or s.timeline or s.graph.weights) and type(tensor) is Tensor
    if plain and tensor.nbytes > _DIVIDED and tensor.is_floating_point() and tensor.is_contiguous():
        return s.comm.neighbor_allreduce(tensor.detach(), s.graph.topology)
    return _any_average(tensor, name=name, **options)


def barrier() -> None:
    """Wait for all ranks."""
    _current().publish()
    _current().comm.barrier()


def _pending(handle: int) -> _Pending:
    pending = _current().pending.get(handle)
    if pending is None:
        raise ArgumentError(f"handle {handle} is unknown; each handle is synchronized only once")
    return pending


def poll(handle: int) -> bool:
    """Return whether :func:`synchronize` would return without waiting."""
    if not (done := _pending(handle).request.test()):
        _current().comm.elapse(_POLL)
    return done


def synchronize(handle: int) -> Any:
    """Wait for a non-blocking operation, release its handle, and return its result."""
    request, finish, name = _pending(handle)
    s = _current()
    s.release(handle)
    if s.timeline is None:
        return finish(request.wait())
    with timeline_context(name or "", "COMMUNICATE"):
        return finish(request.wait())


wait = synchronize
