"""Makes every process group of a script one of its communicator.

PyTorch sees only dectool's backend, or Gloo with ``--strategy ddp`` on MPI, and the script only the
name of the one that it asked for.
"""

from __future__ import annotations

import functools
import inspect
import sys
import weakref
from collections.abc import Callable
from typing import Any, cast

import torch
import torch.distributed as dist

from dectool._training._script_patches import FUTURES, OBJECT_COLLECTIVES, PROCESS_GROUPS
from dectool._training._torch_compat import exempt_from_flight_recorder
from dectool._utils._patches import Patch
from dectool.backends.devices._visibility import has_device
from dectool.communicator import _ambient
from dectool.errors import ArgumentError
from dectool.integrations.script import _plain_ddp, _state
from dectool.integrations.script._user_lines import package
from dectool.integrations.script.distributed import _objects, _store, _threads
from dectool.integrations.script.distributed._group import NAME, ScriptProcessGroup
from dectool.integrations.script.distributed._work import finish_collectives, timeouts

_Function = Callable[..., object]

_destroyed: list[dist.ProcessGroup] = []
"""Gloo groups that the script has destroyed, and its DDP model may still hold.

A group joins its threads when it is freed, and they need the GIL to free their last tensors. DDP's
reducer would free it with the GIL held, which deadlocks; a Python reference releases the GIL.
"""


def free_groups() -> None:
    """Free the groups that the script has destroyed, which closes their connections."""
    _destroyed.clear()


def _replace(
    function: _Function, patch: Patch = PROCESS_GROUPS
) -> Callable[[_Function], _Function]:
    """Return a decorator that puts its function wherever ``torch.distributed`` has this one."""

    def decorate(replacement: _Function) -> _Function:
        functools.update_wrapper(replacement, function)
        for module in (dist, dist.distributed_c10d, dist.device_mesh):
            if vars(module).get(function.__name__) is function:
                patch.set(module, function.__name__, replacement)
        return replacement

    return decorate


def _check_ranks(arguments: dict[str, object]) -> None:
    """Raise if the arguments of ``init_process_group`` contradict the job's rank or size.

    ``None`` and -1, PyTorch's default, leave the value to the launcher.
    """
    comm = _state.current().comm
    size = arguments.get("world_size")
    rank = arguments.get("rank")
    if size not in (None, -1, comm.size) or rank not in (None, -1, comm.rank):
        raise ArgumentError(
            f"init_process_group got rank={rank} and world_size={size} on rank {comm.rank} of "
            f"{comm.size}; make -n and --ranks-per-node agree with the script's own numbers of "
            "processes and nodes"
        )


def install(options: _state.Options) -> None:
    """Replace the functions that create and describe process groups.

    Whatever backend the script asks for, its groups get dectool's, or Gloo if PyTorch's own DDP
    runs (``options.keeps_ddp``). The requested name is remembered, so that ``get_backend`` still
    returns it to the script.
    """
    on_gpus = options.device or (has_device() and not (options.simulated or options.cuda_is_cpu))
    devices = ["cpu", "cuda"] if on_gpus else ["cpu"]
    dist.Backend.register_backend(NAME, ScriptProcessGroup, extended_api=True, devices=devices)
    exempt_from_flight_recorder(NAME)
    # Keep the originals, which the replacements below call.
    init = dist.init_process_group
    new_group = dist.new_group
    get_backend = dist.get_backend
    destroy = dist.destroy_process_group
    # The number of calls of `init_process_group` so far.
    generation = 0
    backend = "gloo" if options.keeps_ddp else NAME
    requested_backends = weakref.WeakKeyDictionary[dist.ProcessGroup, str]()

    @_replace(init)
    def _(*args: object, **named: object) -> None:
        """Do ``init_process_group`` with the job's rank, size and store, and our backend."""
        nonlocal generation
        arguments = inspect.signature(init).bind(*args, **named).arguments
        _check_ranks(arguments)
        comm = _state.current().comm
        generation += 1
        free_groups()
        # Let this thread use the rank's communicator, even if it is not the main thread.
        _threads.note_initialization()
        # A script that initializes again must not find the keys of its earlier group.
        store = _store.ScriptStore(f"world {generation}", arguments.get("timeout"))
        if options.keeps_ddp:
            _plain_ddp.select_gloo_interface(comm)
        timeout = arguments.get("timeout")
        init(backend, store=store, rank=comm.rank, world_size=comm.size, timeout=timeout)
        if _ambient.script is not None:  # a strategy's messages replace those of this group
            _ambient.script.timeout = None if timeout is None else timeout.total_seconds()
        # With `cuda_is_cpu`, the CPU poses as a GPU, so the script expects NCCL.
        default = "nccl" if options.cuda_is_cpu or options.device else "gloo"
        requested_backends[cast(Any, dist.group.WORLD)] = arguments.get("backend") or default

    @_replace(new_group)
    def _(*args: object, **named: object) -> object:
        """Do ``new_group`` with our backend; remember the requested backend and timeout."""
        arguments = inspect.signature(new_group).bind(*args, **named).arguments
        world: Any = dist.group.WORLD
        name = arguments.get("backend") or (
            backend if world is None else requested_backends.get(world, backend)
        )
        # The device and the options are meant for the backend that the script asked for.
        arguments.pop("device_id", None)
        arguments.update(backend=backend, pg_options=None)
        group = new_group(**arguments)
        # A rank outside the group gets a placeholder.
        if isinstance(group, dist.ProcessGroup):
            requested_backends[group] = name
            if (timeout := arguments.get("timeout")) is not None:
                timeouts[group] = timeout.total_seconds()
        return group

    @_replace(get_backend)
    def _(group: dist.ProcessGroup | None = None) -> str:
        """Do ``get_backend``: the script gets the name that it asked for, PyTorch the real one."""
        name = get_backend(group)
        if package(sys._getframe(1)) == "torch":  # it would use that backend's own classes
            return name
        return str(requested_backends.get(cast(Any, group or dist.group.WORLD), name)).lower()

    @_replace(dist.monitored_barrier)
    def _(
        group: dist.ProcessGroup | None = None, timeout: object = None, wait_all_ranks: bool = False
    ) -> None:
        dist.barrier(group)  # PyTorch's function accepts only Gloo

    @_replace(destroy)
    def _(group: dist.ProcessGroup | None = None) -> None:
        finish_collectives()
        if options.keeps_ddp and group in (None, dist.group.WORLD):
            _destroyed.extend(requested_backends)
        destroy(group)

    # Collectives of Python objects need versions that survive lost ranks.
    for name, collective in _objects.COLLECTIVES.items():
        _replace_among_survivors(getattr(dist, name), collective)
    # No thread completes the futures of collectives, so these must finish the collectives first.
    for name in ("collect_all", "wait_all"):
        FUTURES.set(torch.futures, name, _after_collectives(getattr(torch.futures, name)))
    # A real store would block, and keep the other simulated ranks from running.
    if options.simulated:
        _store.replace_stores()


def _replace_among_survivors(function: _Function, collective: Callable[..., None]) -> None:
    """Make a collective of objects call ``collective`` in runs that can lose ranks."""
    signature = inspect.signature(function)

    @_replace(function, OBJECT_COLLECTIVES)
    def _(*args: object, **named: object) -> object:
        arguments = signature.bind(*args, **named).arguments
        group = arguments.get("group") or dist.group.WORLD
        if isinstance(group, ScriptProcessGroup) and group.comm._operations.survives:
            collective(group, arguments)
            return None
        return function(*args, **named)


def _after_collectives(function: _Function) -> _Function:
    """Wrap a function that waits for futures, which no thread would complete meanwhile."""

    @functools.wraps(function)
    def call(futures: object) -> object:
        finish_collectives()
        return function(futures)

    return call
