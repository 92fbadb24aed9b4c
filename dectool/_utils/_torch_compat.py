"""The private PyTorch API that the core uses, with fallbacks for the versions that lack it.

``_training/_torch_compat.py`` has the part that only training uses. No other module touches a
PyTorch name that starts with an underscore, so these are the files to check against a new release.
This module imports PyTorch: import it lazily from modules that work without.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import torch
from torch.nn.modules.batchnorm import _NormBase
from torch.utils import _device, _python_dispatch, _pytree

COMPILER = "torch._dynamo"
"""The module that the first optimizer imports."""

FILE_OPENERS = "_open_zipfile_writer", "_open_file_like"
"""The functions of ``torch.serialization`` that open a file for each format of ``torch.save``.

The second also takes a mode, and serves ``torch.load`` too.
"""

RUN_BACKWARD = "_engine_run_backward"
"""Name of the Python function through which every backward pass enters the autograd engine."""

_torch: Any = torch
_autograd: Any = torch._C._autograd

# -- process groups outside the registry -------------------------------------------------------


def new_group(store: Any, rank: int, size: int, device: torch.device, timeout: Any) -> Any:
    """Return a process group on NCCL, or on Gloo for the CPU, without a default group."""
    dist = _torch.distributed
    if device.type == "cpu":
        kind = dist.ProcessGroup.BackendType.GLOO
        backend = dist.ProcessGroupGloo(store, rank, size, timeout)
    else:
        kind = dist.ProcessGroup.BackendType.NCCL
        options = dist.ProcessGroupNCCL.Options(is_high_priority_stream=True)
        options._timeout = timeout
        # From 2.16 on, a group is bound to one GPU, by default the one numbered like the rank.
        is_bound = dist.ProcessGroupNCCL is vars(dist.distributed_c10d).get("ProcessGroupNCCL2")
        if is_bound:
            backend = dist.ProcessGroupNCCL(store, rank, size, options, device)
        else:
            backend = dist.ProcessGroupNCCL(store, rank, size, options)
    group = dist.ProcessGroup(store, rank, size)
    group._set_default_backend(kind)
    group._register_backend(torch.device(device.type), kind, backend)
    return group


def abort_group(group: Any, device: torch.device) -> None:
    """Abort the backend of a group on NCCL."""
    group._get_backend(device).abort()


def start_transfers(group: Any, transfers: list[tuple[bool, torch.Tensor, int]]) -> list[Any]:
    """Start sends (``True``) and receives together, as ``batch_isend_irecv`` does."""
    device = transfers[0][1].device
    if device.type != "cpu":
        group._start_coalescing(device)
    works = [(group.send if sends else group.recv)([x], peer, 0) for sends, x, peer in transfers]
    return works if device.type == "cpu" else [group._end_coalescing(device)]


def start_reduce_scatter(group: Any, out: torch.Tensor, x: torch.Tensor) -> Any:
    """Start ``reduce_scatter_tensor`` of a sum."""
    return (getattr(group, "reduce_scatter_single", None) or group._reduce_scatter_base)(out, x)


def start_all_to_all(group: Any, out: torch.Tensor, x: torch.Tensor) -> Any:
    """Start ``all_to_all_single`` with equal parts."""
    return (getattr(group, "all_to_all_single", None) or group.alltoall_base)(out, x, [], [])


def start_all_gather(group: Any, out: torch.Tensor, x: torch.Tensor) -> Any:
    """Start ``all_gather_into_tensor``."""
    return (getattr(group, "all_gather_single", None) or group._allgather_base)(out, x)


# -- tensors, modules and autograd -------------------------------------------------------------


def is_view(tensor: torch.Tensor) -> bool:
    """Return whether a tensor is a view of another."""
    return tensor._base is not None


NormBase = _NormBase
"""Base class of batch and instance normalization."""

UNSAFE_VIEW = torch.ops.aten._unsafe_view.default
"""The view operator that ``matmul`` and ``reshape`` apply to their temporaries."""

TO_COPY = torch.ops.aten._to_copy.default
"""The operator behind ``Tensor.to``."""

DispatchMode = _python_dispatch.TorchDispatchMode
"""Base class of modes that see every ATen operator."""

list_leaves: Callable[[Any], list[Any]] = _pytree.tree_leaves
"""Return the values in nested lists, tuples and dicts."""


def name_arguments(operator: Any, args: Any, kwargs: Any) -> dict[str, Any]:
    """Return the given arguments of an ATen operator by name."""
    names = (argument.name for argument in operator._schema.arguments)
    return dict(zip(names, args, strict=False)) | dict(kwargs)


def mutates(operator: object) -> bool:
    """Return whether an ATen operator writes to one of its arguments."""
    schema = getattr(operator, "_schema", None)
    return schema is not None and bool(schema.is_mutable)


def list_written(operator: Any, args: Any, kwargs: Any) -> list[Any]:
    """Return the arguments to which an ATen operator writes."""
    given = name_arguments(operator, args, kwargs)
    aliased = [argument for argument in operator._schema.arguments if argument.alias_info]
    return [given.get(argument.name) for argument in aliased if argument.alias_info.is_write]


@contextmanager
def quiet_vmap() -> Iterator[None]:
    """Mute the warning of ``vmap`` that it loops over an operator without a batching rule."""
    _torch._C._functorch._set_vmap_fallback_warning_enabled(False)
    try:
        yield
    finally:
        _torch._C._functorch._set_vmap_fallback_warning_enabled(True)


graph_task_id: Callable[[], int] = torch._C._current_graph_task_id
"""Return the number of the running graph task, or -1 outside a backward pass."""

transform_level: Callable[[], int | None] = torch._C._functorch.maybe_current_level
"""Return the nesting level of ``torch.func`` transforms, or ``None`` outside them."""


def _get_node(x: Any) -> Any:
    """Return the autograd node behind a tensor or a ``GradientEdge``, or ``None``."""
    return x.grad_fn if isinstance(x, torch.Tensor) else getattr(x, "node", None)


def walk_nodes(roots: Any, oldest: int = -1) -> Iterator[Any]:
    """Yield the autograd nodes behind some tensors that are newer than a sequence number."""
    waiting = [*map(_get_node, roots)]
    seen = {None}
    while waiting:
        node = waiting.pop()
        if node not in seen and node._sequence_nr() > oldest:
            yield node
            seen.add(node)
            waiting += [following for following, _ in node.next_functions]


def reaches(roots: Any, inputs: Any, function: type) -> bool:
    """Return whether a backward pass from some roots may run a node of an ``autograd.Function``."""
    # A node that is older than all inputs leads to none. A leaf may be anywhere.
    ends = [*map(_get_node, inputs)]
    ages = [end._sequence_nr() if end and end.next_functions else -1 for end in ends]
    nodes = walk_nodes(roots, min(ages, default=-1))
    return any(getattr(node, "_forward_cls", None) is function for node in nodes)


def adopt_nodes(roots: Any, gradients: Any) -> None:
    """Number the nodes that a pass in another thread has added, as if this thread had made them.

    The engine runs nodes in the order of these numbers, which each thread counts from 0.
    """
    old = {*walk_nodes(roots)}
    accumulated = [node.variable.grad for node in old if hasattr(node, "variable")]
    new = {*walk_nodes(gradients or accumulated)} - old
    leaf = torch.zeros((), requires_grad=True)
    with torch.enable_grad():
        for node in sorted(new, key=lambda node: node._sequence_nr()):
            node._set_sequence_nr(_get_node(-leaf)._sequence_nr())


def version(tensor: torch.Tensor) -> int:
    """Return the counter of in-place operations on a tensor."""
    return tensor._version


def copy_tensors(targets: Iterable[torch.Tensor], sources: Iterable[torch.Tensor]) -> None:
    """Copy tensors in pairs; a GPU takes one launch for all pairs that have equal strides."""
    pairs: dict[bool, list[tuple[torch.Tensor, torch.Tensor]]] = {}
    for target, source in zip(targets, sources, strict=True):
        pairs.setdefault(target.stride() == source.stride(), []).append((target, source))
    for group in pairs.values():
        _torch._foreach_copy_(*zip(*group, strict=True))


def abandon_capture(graph: Any, device: torch.device, pool: Any) -> None:
    """Free a CUDA graph whose capture has failed, and stop allocating from its pool."""
    graph.reset()
    with suppress(RuntimeError):  # newer versions have done that
        torch._C._cuda_endAllocateToPool(device.index, pool)
        torch._C._cuda_releasePool(device.index, pool)


def clone_on_write(tensor: torch.Tensor) -> torch.Tensor:
    """Return a copy that shares the memory of a tensor until either is written."""
    try:
        return torch._lazy_clone(tensor.detach())
    except RuntimeError:  # PyTorch does not own that memory
        return tensor.detach().clone()


@contextmanager
def before_compiling(callback: Callable[[], None]) -> Iterator[None]:
    """Within the block, call a function whenever ``torch.compile`` is about to trace a frame."""
    from torch._dynamo.callback import callback_handler

    def start(*_: object) -> None:
        callback()

    callback_handler.register_start_callback(start)
    try:
        yield
    finally:
        if start in callback_handler.start_callbacks:  # `torch.compiler.reset` removes it
            callback_handler.remove_start_callback(start)


def get_direct_buffers(layer: torch.nn.Module) -> dict[str, Any]:
    """Return the buffers that a layer has registered, including those that are ``None``."""
    return layer._buffers


def has_gradient_hooks(tensor: torch.Tensor) -> bool:
    """Return whether a tensor has a hook from ``register_hook``, which its copies lack."""
    return bool(tensor._backward_hooks)


# -- thread-local stacks of modes --------------------------------------------------------------


class ModeStack(NamedTuple):
    """One of PyTorch's thread-local stacks of modes.

    Attributes:
        active: Returns a true value unless the stack is empty.
        pop: Removes and returns the innermost entry.
        push: Adds an entry.
    """

    active: Callable[[], Any]
    pop: Callable[[], Any]
    push: Callable[[Any], None]

    def swap(self, entries: list[Any]) -> list[Any]:
        """Replace all entries and return the previous ones, both outermost first."""
        previous = []
        while self.active():
            previous.append(self.pop())
        for entry in entries:
            self.push(entry)
        return previous[::-1]


def _get_saved_tensor_hooks() -> Any:
    """Return the innermost pair of (pack, unpack) hooks, or ``None``."""
    return _autograd._top_saved_tensors_default_hooks(True)


def _pop_saved_tensor_hooks() -> Any:
    pair = _get_saved_tensor_hooks()
    _autograd._pop_saved_tensors_default_hooks()
    return pair


SAVED_TENSOR_HOOKS = ModeStack(
    _get_saved_tensor_hooks,
    _pop_saved_tensor_hooks,
    lambda pair: _autograd._push_saved_tensors_default_hooks(*pair),
)
DISPATCH_MODES = ModeStack(
    torch._C._len_torch_dispatch_stack, _python_dispatch._pop_mode, _python_dispatch._push_mode
)
FUNCTION_MODES = ModeStack(
    torch._C._len_torch_function_stack, torch.overrides._pop_mode, torch.overrides._push_mode
)

function_modes: Callable[[], list[Any]] = torch.overrides._get_current_function_mode_stack
"""Return the entries of ``FUNCTION_MODES``, outermost first."""


def default_device_state() -> tuple[Any, Any]:
    """Return what ``torch.set_default_device`` stores besides its function mode."""
    return getattr(_torch._GLOBAL_DEVICE_CONTEXT, "device_context", None), _device.CURRENT_DEVICE


def set_default_device_state(state: tuple[Any, Any]) -> None:
    """Restore a result of :func:`default_device_state`."""
    _torch._GLOBAL_DEVICE_CONTEXT.device_context, _device.CURRENT_DEVICE = state
