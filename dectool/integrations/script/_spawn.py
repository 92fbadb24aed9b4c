"""``torch.multiprocessing.spawn`` whose workers are the ranks that already exist.

Every rank runs the script up to its first ``spawn``. From there the first rank continues as the
parent, and the others only serve as its workers, so what follows the call happens once.
"""

from __future__ import annotations

import functools
import itertools
import math
import multiprocessing
import multiprocessing.synchronize
import pickle
import sys
import traceback
import types
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from multiprocessing.context import set_spawning_popen
from multiprocessing.reduction import ForkingPickler
from multiprocessing.resource_sharer import DupFd
from queue import Empty
from typing import Any

import torch.distributed as dist
import torch.multiprocessing

from dectool._training._script_patches import FABRIC_LAUNCH, SPAWN, SPAWNED_LOCKS
from dectool._training._tensors import find_leaves
from dectool._utils._unpickling import unpickle
from dectool.communicator import when_imported
from dectool.errors import ArgumentError, UnsupportedOperation
from dectool.integrations.script import _state
from dectool.integrations.script._user_lines import is_in_source, is_scripts, package
from dectool.integrations.script.clock import _clock
from dectool.integrations.script.distributed import _store

_numbers = itertools.count()
_workers: Sequence[int] = ()
"""The ranks that wait for this one's next ``spawn``."""
_has_locks = False
"""Whether the script has created a queue or a lock that its workers may need."""


def _spawn(
    fn: Callable[..., object],
    args: Sequence[object] = (),
    nprocs: int = 1,
    join: bool = True,
    *_: object,
    **__: object,
) -> types.SimpleNamespace | None:
    """Replace ``torch.multiprocessing.spawn``: run ``fn`` on the ranks that already exist.

    Every rank reaches this call. The first acts as the parent: it sends ``fn`` and ``args`` through
    the store, runs index 0 itself, and returns when all are done. The others serve this and later
    calls, and never return; they raise ``Dismissed`` once the parent's script has ended.
    """
    global _workers
    rank = _state.current()
    comm = rank.comm
    # The ranks that stand in for the spawned processes: the whole job, or this rank's node.
    members = range(comm.size) if nprocs == comm.size else rank.nodes.beside(comm.rank)
    if nprocs != len(members):
        raise ArgumentError(
            f"the script spawns {nprocs} processes, but the job has {comm.size} ranks, "
            f"{rank.local_size} on this node; pass -n {nprocs}, or change the script's number"
        )
    store = _store.shared()
    index = members.index(comm.rank)
    while index:  # a worker serves until it gets the empty job of dismiss()
        key = f"spawn/{next(_numbers)}/{comm.rank}"
        _clock.wait_until(functools.partial(store.check, [key]), math.inf)
        if not (job := store.get(key)):
            raise _state.Dismissed
        authkey, call = unpickle(job, "script store")  # the call is readable once the key is set
        # As in a child process: it opens the parent's shared tensors and managers.
        multiprocessing.current_process().authkey = authkey
        # If the parent could not pickle its arguments, this rank uses its own.
        _run_worker(index, *(unpickle(call, "script store") or (fn, args)))
        store.set(f"{key}/done", "")
    # Only the parent gets here. dismiss() later releases these workers.
    _workers = members[1:]
    calls = [_pickle(fn, args) for _ in _workers]  # a descriptor can be fetched only once
    number = next(_numbers)
    for worker, call in zip(_workers, calls, strict=True):
        job = pickle.dumps((bytes(multiprocessing.current_process().authkey), call))
        store.set(f"spawn/{number}/{worker}", job)
    _run_worker(0, fn, args)
    done = [f"spawn/{number}/{worker}/done" for worker in _workers]
    _clock.wait_until(functools.partial(store.check, done), math.inf)
    # With join=False, the script expects a ProcessContext.
    finished = types.SimpleNamespace(join=lambda *a, **k: True, pids=list, processes=[])
    return None if join else finished


def _pickle(fn: Callable[..., object], args: Sequence[object]) -> bytes:
    """Pickle the function and arguments of ``spawn`` for another rank; ``None`` if that fails.

    Workers need the parent's arguments, which may hold a random port or a temporary directory. On a
    pickled ``None`` they use their own.

    Raises:
        UnsupportedOperation: It fails, and they may have something that workers must share.
    """
    # multiprocessing pickles queues and locks only while it starts a process, so pretend to start
    # one. DupFd lets the receiver fetch their file descriptors from this process.
    starting: Any = types.SimpleNamespace(DupFd=DupFd, duplicate_for_child=lambda fd: fd)
    set_spawning_popen(starting)
    try:
        return bytes(ForkingPickler.dumps((fn, args)))
    except (pickle.PicklingError, AttributeError, TypeError, RuntimeError) as error:
        is_shared = _has_locks or any(map(_is_shared, find_leaves(args, depth=3)))
        if is_shared or isinstance(error, RuntimeError):
            raise UnsupportedOperation(
                f"spawn cannot send its function and arguments to the running ranks ({error}); "
                "define them at the top level of a module, and create queues and locks with "
                "multiprocessing.get_context('spawn') or a Manager"
            ) from error
        return pickle.dumps(None)
    finally:
        set_spawning_popen(None)


def _run_worker(index: int, fn: Callable[..., object], args: Sequence[object]) -> None:
    """Call the function of ``spawn``, and clean up as the end of its process would."""
    try:
        with _using_queues(args):
            fn(index, *args)
    except SystemExit as error:
        if error.code not in (None, 0):
            raise
    if dist.is_initialized():  # it would have ended with the worker's process
        dist.destroy_process_group()


def _is_shared(value: object) -> bool:
    """Return whether a value is a shared tensor, or an object such as a queue or its proxy."""
    if isinstance(value, torch.Tensor):
        return value.is_cpu and value.is_shared()  # type: ignore[no-untyped-call]
    return type(value).__module__.startswith("multiprocessing.")


@contextmanager
def _using_queues(args: Sequence[object]) -> Iterator[None]:
    """Let the queues among a worker's arguments act in the block as in a process of its own."""
    leaves: Iterator[Any] = find_leaves(args, depth=3)
    queues = [leaf for leaf in leaves if _is_shared(leaf) and hasattr(leaf, "put")]
    for queue in queues if _clock.active else ():
        queue.get = functools.partial(_get_in_turn, queue)
    yield
    for queue in queues:
        vars(queue).pop("get", None)
        # A process ends once its thread has sent the items. With a full pipe, that takes a reader.
        for _ in range(1000 if getattr(queue, "_thread", None) else 0):
            if queue._buffer or not queue._notempty._waiters:
                queue._thread.join(0.001)


def _get_in_turn(queue: Any, block: bool = True, timeout: float | None = None) -> object:
    """Do ``queue.get`` on the simulated clock; a real wait would keep the sender from running."""
    patience = 0.0 if not block else math.inf if timeout is None else timeout
    if _clock.wait_until(lambda: not queue.empty(), patience):
        return type(queue).get(queue)
    raise Empty


def _name_locks() -> None:
    """Give a script's semaphores names; only forks could open the unnamed ones of the default."""
    create = multiprocessing.synchronize.SemLock.__init__

    @SPAWNED_LOCKS.replace(multiprocessing.synchronize.SemLock, "__init__")
    def __init__(lock: Any, *args: Any, ctx: Any) -> None:  # noqa: N807
        global _has_locks
        frames = (frame for frame, _ in traceback.walk_stack(sys._getframe(1)))
        creator = next((frame for frame in frames if package(frame) != "multiprocessing"), None)
        # Names need a process that tracks them, which the queues of a loader can do without.
        if creator and is_scripts(creator) and is_in_source(r"\b(spawn|start_processes)\b"):
            _has_locks = True
            ctx = multiprocessing.get_context("spawn")
        create(lock, *args, ctx=ctx)


def dismiss() -> None:
    """Let the workers end, once the parent's script has."""
    number = next(_numbers)
    for worker in _workers:
        _store.shared().set(f"spawn/{number}/{worker}", "")


def _launch_on_demand(module: types.ModuleType) -> None:
    """Stand in for ``fabric run``, without which a script must call ``Fabric.launch`` itself."""
    validate = module.Fabric._validate_launched

    def validate_launched(fabric: Any) -> None:
        if not fabric._launched:
            fabric.launch()
        validate(fabric)

    FABRIC_LAUNCH.set(module.Fabric, "_validate_launched", validate_launched)


def install() -> None:
    """Replace the functions that start workers."""
    _name_locks()
    for name in ("lightning.fabric.fabric", "lightning_fabric.fabric"):
        when_imported(name, _launch_on_demand)
    # The function spawn hides the submodule of that name.
    for module in (torch.multiprocessing, sys.modules["torch.multiprocessing.spawn"]):
        SPAWN.set(module, "spawn", _spawn)
        SPAWN.set(module, "start_processes", _spawn)
