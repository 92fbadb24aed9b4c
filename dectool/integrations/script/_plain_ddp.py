"""``--strategy ddp`` on MPI: the script keeps PyTorch's own wrapper, reducer and process group.

This is the baseline of measured comparisons, so nothing here adds to the communication.
PyTorch does not count its traffic; the bytes are those of a ring all-reduce of the gradients.
"""

from __future__ import annotations

import os
import socket
import time
import weakref
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import numpy as np
import torch

from dectool._training import _torch_compat
from dectool._training._script_patches import PLAIN_DDP
from dectool._training._training_events import BackwardPass, subscribe_to_backward
from dectool.backends._interfaces import find_interface
from dectool.communicator import Communicator
from dectool.integrations.script import _state
from dectool.integrations.script._training import warn_of_hook
from dectool.integrations.script._unused_parameters import UnusedParameters

if TYPE_CHECKING:
    from dectool.backends.mpi.operations._operations import MPIOperations

_HOST_NAME = 256
"""Largest length of a host name [byte]."""


class ReducedParameters(NamedTuple):
    """What a wrapper averages, among how many ranks, and the bytes that each sends for it."""

    parameters: list[torch.nn.Parameter]
    ranks: int
    nbytes: int


wrappers = weakref.WeakKeyDictionary[torch.nn.Module, ReducedParameters]()
"""The script's instances of PyTorch's class."""

_unused = weakref.WeakKeyDictionary[torch.nn.Module, UnusedParameters]()


def install() -> None:
    """Patch PyTorch's DDP to record what each instance averages, for the report's byte count.

    It also gets the methods of dectool's wrapper, as no-ops. Communication hooks are ignored with a
    warning, as under every strategy.
    """
    kind: Any = torch.nn.parallel.DistributedDataParallel
    construct = kind.__init__
    prepare = kind._pre_forward

    @PLAIN_DDP.replace(kind, "__init__")
    def __init__(wrapper: Any, *args: object, **named: object) -> None:  # noqa: N807
        construct(wrapper, *args, **named)
        named_parameters = wrapper.module.named_parameters()
        ignored = _torch_compat.ignored_by_ddp(wrapper.module)
        trained = [p for name, p in named_parameters if p.requires_grad and name not in ignored]
        n = wrapper.process_group.size()
        # In a ring all-reduce, each rank sends 2 (n - 1) / n times the size of the gradients.
        wrappers[wrapper] = ReducedParameters(
            trained, n, 2 * (n - 1) * sum(p.nbytes for p in trained) // n
        )
        if not (wrapper.find_unused_parameters or wrapper.static_graph):
            awaited = [
                p
                for name, p in wrapper.module.named_parameters()
                if p.requires_grad and name not in wrapper.parameters_to_ignore
            ]
            _unused[wrapper] = UnusedParameters(wrapper, awaited)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def begin_forward(wrapper: torch.nn.Module) -> None:
        if wrapper in _unused and torch.is_grad_enabled():
            _unused[wrapper].remove_late_hooks()

    @PLAIN_DDP.replace(kind, "_pre_forward")
    def _pre_forward(wrapper: torch.nn.Module, *inputs: object, **keywords: object) -> object:
        begin_forward(wrapper)
        return prepare(wrapper, *inputs, **keywords)

    PLAIN_DDP.set(kind, "register_comm_hook", lambda _, state, hook: warn_of_hook(hook))
    PLAIN_DDP.set(kind, "_register_builtin_comm_hook", lambda _, hook: warn_of_hook(hook))
    PLAIN_DDP.set(kind, "averaged", lambda _: nullcontext())
    PLAIN_DDP.set(kind, "register", lambda _, **objects: None)
    subscribe_to_backward(_follow_pass)


def _follow_pass(backward: BackwardPass) -> AbstractContextManager[None] | None:
    """Return a context that counts DDP's traffic in a backward pass, if there is a DDP model."""
    rank = _state.rank
    root = backward.roots[0] if backward.roots else None
    # A root is a tensor or a GradientEdge.
    node = root.grad_fn if isinstance(root, torch.Tensor) else root and root.node
    return _count_reduction(rank, node) if rank and node and wrappers else None


@contextmanager
def _count_reduction(rank: _state.RankContext, root: Any) -> Iterator[None]:
    """Count the bytes that PyTorch's DDP all-reduces in the enclosed backward pass, and its wait.

    ``root`` is the pass's first autograd node. The wait lasts from the end of the computation to
    the end of the pass.
    """
    compute_ends: list[float] = []

    def queue_first_callback(gradients: object) -> None:
        # The reducer waits in a callback that it queues later.
        _torch_compat.at_end_of_backward(lambda: compute_ends.append(time.perf_counter()))

    before = {module: _torch_compat.read_reducer_times(module) for module in wrappers}
    for unused in _unused.values():
        unused.begin_pass()
    with root.register_prehook(queue_first_callback):
        yield
    # A reducer's timestamps change only if it has run, which it does not under no_sync().
    reduced = [
        module for module in before if _torch_compat.read_reducer_times(module) != before[module]
    ]
    for wrapper in reduced:
        if wrapper in _unused:
            _unused[wrapper].finish_pass()
        rank.plain_ddp = wrappers[wrapper]
        cast("MPIOperations", rank.comm._operations).engine.bytes += rank.plain_ddp.nbytes
    if reduced and compute_ends:
        site = _state.GRADIENTS, ""
        rank.waited[site] = rank.waited.get(site, 0.0) + time.perf_counter() - compute_ends[0]


def measure_consensus(comm: Communicator, reduced: ReducedParameters) -> float | None:
    """Return the root mean square distance of all ranks' models from their mean; collective."""
    if reduced.ranks != comm.size:
        return None
    square = 0.0
    for parameter in reduced.parameters:
        # The script may have cast or moved the model on some ranks.
        x = parameter.detach().to("cpu", torch.promote_types(parameter.dtype, torch.float64))
        # allreduce returns the mean by default.
        square += float((x - comm.allreduce(x)).abs().square().sum())
    return float(comm.allreduce(square) ** 0.5)


def select_gloo_interface(comm: Communicator) -> None:
    """Make Gloo use the interface that leads to the other ranks, unless one is set; collective.

    Gloo's own choice is the address of the host name, which may be a loopback address between
    hosts, and a public one on a single host.
    """
    own_host = socket.gethostname()
    rows = comm.allgather(np.frombuffer(own_host.encode().ljust(_HOST_NAME), np.uint8))
    hosts = [row.tobytes().decode().strip() for row in rows]
    if name := find_interface(next((host for host in hosts if host != own_host), own_host)):
        os.environ.setdefault("GLOO_SOCKET_IFNAME", name)
