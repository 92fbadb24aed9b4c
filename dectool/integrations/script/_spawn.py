"""``torch.multiprocessing.spawn`` whose workers are the ranks that already exist.

Every rank runs the script up to its first ``spawn``. From there the first rank continues as the
parent, and the others only serve as its workers, so what follows the call happens once.
"""

from __future__ import annotations

import functools
import itertools
import math
import multiprocessing
import pickle
import sys
import types
import warnings
from collections.abc import Callable, Sequence
from multiprocessing.context import set_spawning_popen
from multiprocessing.reduction import ForkingPickler
from multiprocessing.resource_sharer import DupFd
from typing import Any

import torch.distributed as dist
import torch.multiprocessing

from dectool._training._script_patches import FABRIC_LAUNCH, SPAWN
from dectool._utils._unpickling import unpickle
from dectool.communicator import when_imported
from dectool.errors import AdviceWarning, ArgumentError
from dectool.integrations.script import _state
from dectool.integrations.script.clock import _clock
from dectool.integrations.script.distributed import _store

_numbers = itertools.count()
_workers: Sequence[int] = ()
"""The ranks that wait for this one's next ``spawn``."""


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
    number = next(_numbers)
    for worker in _workers:
        call = _pickle(fn, args, worker == _workers[0])
        job = pickle.dumps((bytes(multiprocessing.current_process().authkey), call))
        store.set(f"spawn/{number}/{worker}", job)
    _run_worker(0, fn, args)
    done = [f"spawn/{number}/{worker}/done" for worker in _workers]
    _clock.wait_until(functools.partial(store.check, done), math.inf)
    # With join=False, the script expects a ProcessContext.
    finished = types.SimpleNamespace(join=lambda *a, **k: True, pids=list, processes=[])
    return None if join else finished


def _pickle(fn: Callable[..., object], args: Sequence[object], warn: bool) -> bytes:
    """Pickle the function and arguments of ``spawn`` for another rank; ``None`` if that fails.

    Workers need the parent's arguments, which may hold a random port or a temporary directory. On a
    pickled ``None`` they use their own. ``warn`` says whether to warn of an unsharable queue or
    lock.
    """
    # multiprocessing pickles queues and locks only while it starts a process, so pretend to start
    # one. DupFd lets the receiver fetch their file descriptors from this process.
    starting: Any = types.SimpleNamespace(DupFd=DupFd, duplicate_for_child=lambda fd: fd)
    set_spawning_popen(starting)
    try:
        return bytes(ForkingPickler.dumps((fn, args)))
    except (pickle.PicklingError, AttributeError, TypeError, RuntimeError) as error:
        if warn and isinstance(error, RuntimeError):
            warnings.warn(
                f"the arguments of spawn cannot be sent to running ranks ({error}), so each worker "
                "gets those that its own rank has created; to share a queue or a lock, create it "
                "with multiprocessing.get_context('spawn') or a Manager",
                AdviceWarning,
                stacklevel=3,
            )
        return pickle.dumps(None)
    finally:
        set_spawning_popen(None)


def _run_worker(index: int, fn: Callable[..., object], args: Sequence[object]) -> None:
    """Call the function of ``spawn``, and clean up as the end of its process would."""
    try:
        fn(index, *args)
    except SystemExit as error:
        if error.code not in (None, 0):
            raise
    if dist.is_initialized():  # it would have ended with the worker's process
        dist.destroy_process_group()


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
    for name in ("lightning.fabric.fabric", "lightning_fabric.fabric"):
        when_imported(name, _launch_on_demand)
    # The function spawn hides the submodule of that name.
    for module in (torch.multiprocessing, sys.modules["torch.multiprocessing.spawn"]):
        SPAWN.set(module, "spawn", _spawn)
        SPAWN.set(module, "start_processes", _spawn)
