"""``torch.multiprocessing.spawn`` whose workers are the ranks that already exist.

Every rank runs the script up to its first ``spawn``. From there the first rank continues as the
parent, and the others only serve as its workers, so what follows the call happens once.
"""

from __future__ import annotations

import io
import itertools
import linecache
import multiprocessing
import multiprocessing.synchronize
import pickle
import re
import sys
import threading
import traceback
import types
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from multiprocessing.context import set_spawning_popen
from multiprocessing.reduction import ForkingPickler
from multiprocessing.resource_sharer import DupFd
from typing import Any, NamedTuple, final

import torch.distributed as dist
import torch.multiprocessing

from dectool._training._script_patches import ABANDONED_THREADS, FABRIC_LAUNCH, SPAWN, SPAWNED_LOCKS
from dectool._training._tensors import find_leaves
from dectool._utils._unpickling import unpickle
from dectool.communicator import when_imported
from dectool.errors import ArgumentError, UnsupportedOperation
from dectool.integrations.script import _shared_objects, _state, _waits
from dectool.integrations.script._user_lines import is_in_source, is_scripts, package
from dectool.integrations.script.distributed import _store

_numbers = itertools.count()
_workers: Sequence[int] = ()
"""The ranks that wait for this one's next ``spawn``."""
_has_locks = False
"""Whether the script has created a queue or a lock that its workers may need."""

_HELPERS = r"\b(Thread|Timer|Process|Pool|\w+Executor)\b"
"""Matches the source of a script that starts threads or processes of its own."""
_SIGNALS = r"\.(set|put|put_nowait|send|send_bytes|release)\("
"""Matches code that may end a wait of a worker."""


class _Call(NamedTuple):
    """What a worker runs.

    Attributes:
        inherited: The function's global queues, locks and pipes, which a fork would share.
        shared: All such objects in the other fields; it is filled while those are pickled.
    """

    fn: Callable[..., object]
    args: Sequence[object]
    inherited: Mapping[str, object]
    shared: list[object]


@final
class _CallPickler(ForkingPickler):
    """Lists the objects that it pickles for two processes to share."""

    def __init__(self, file: io.BytesIO, shared: list[object]) -> None:
        super().__init__(file)
        self._shared = shared

    def reducer_override(self, value: object) -> Any:
        if isinstance(value, _shared_objects.KINDS):
            self._shared.append(value)
        return NotImplemented


def _spawn(
    fn: Callable[..., object],
    args: Sequence[object] = (),
    nprocs: int = 1,
    join: bool = True,
    daemon: bool = False,
    start_method: str = "spawn",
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
    runners = _list_runners()
    while index:  # a worker serves until it gets the empty job of dismiss()
        key = f"spawn/{next(_numbers)}/{comm.rank}"
        _waits.wait_for_keys([key])
        if not (message := store.get(key)):
            _abandon(runners)
            raise _state.Dismissed
        # The call is readable once the key is set.
        authkey, _waits.job, pickled = unpickle(message, "script store")
        # As in a child process: it opens the parent's shared tensors and managers.
        multiprocessing.current_process().authkey = authkey
        # If the parent could not pickle its arguments, this rank uses its own.
        _run_worker(index, unpickle(pickled, "script store") or _Call(fn, args, {}, []))
        _waits.take_turn()
        store.set(f"{key}/done", _waits.gave_up_at)
    # Only the parent gets here. dismiss() later releases these workers.
    _workers = members[1:]
    _waits.job = _describe_job(nprocs, join)
    names = getattr(fn, "__globals__", {}) if start_method == "fork" else {}
    inherited = {name: one for name, one in names.items() if isinstance(one, _shared_objects.KINDS)}
    call = _Call(fn, args, inherited, [])
    calls = [_pickle(call) for _ in _workers]  # a descriptor can be fetched only once
    # The first worker gets a copy too, since it may change its arguments.
    with suppress(UnsupportedOperation):  # a single worker shares nothing with other ranks
        call = unpickle(_pickle(call), "this process") or call
    number = next(_numbers)
    _waits.take_turn()
    for worker, pickled in zip(_workers, calls, strict=True):
        authkey = bytes(multiprocessing.current_process().authkey)
        store.set(f"spawn/{number}/{worker}", pickle.dumps((authkey, _waits.job, pickled)))
    _run_worker(0, call)
    done = [f"spawn/{number}/{worker}/done" for worker in _workers]
    _waits.wait_for_keys(done)
    if join:
        return None
    places = [_waits.gave_up_at, *(store.get(key).decode() for key in done)]
    _waits.missed_by = next(filter(None, places), "")
    return types.SimpleNamespace(join=_join, pids=list, processes=[])  # as a ProcessContext


def _join(timeout: float | None = None, grace_period: float | None = None) -> bool:
    """Do ``ProcessContext.join``, after which the script knows that its workers have ended."""
    _waits.missed_by = ""
    return True


def _describe_job(size: int, join: bool) -> _waits.Job:
    """Return what the parent and its source tell about the waits of its workers."""
    frames = [frame for frame, _ in traceback.walk_stack(None) if is_scripts(frame)]
    later = (linecache.getlines(frame.f_code.co_filename)[frame.f_lineno :] for frame in frames)
    signals_later = not join and any(re.search(_SIGNALS, "".join(lines)) for lines in later)
    has_helpers = is_in_source(_HELPERS) or any(map(_is_helper, _list_runners()))
    return _waits.Job(size, join, has_helpers, signals_later)


def _list_runners() -> list[Any]:
    """Return the other threads and the child processes."""
    threads = [thread for thread in threading.enumerate() if thread is not threading.main_thread()]
    return [*threads, *multiprocessing.active_children()]


def _abandon(runners: Sequence[Any]) -> None:
    """Let a worker end without its twins of the parent's threads and processes.

    They may wait forever, since the workers have only written to the parent's queues.
    """
    for child in multiprocessing.active_children():
        # A pool or a manager ends its own processes, and may need them for that.
        if child in runners and not re.search(r"(Manager|PoolWorker)-", child.name):
            child.terminate()

    def join_others() -> None:
        for thread in _list_runners():
            if isinstance(thread, threading.Thread) and not (thread.daemon or thread in runners):
                thread.join()

    ABANDONED_THREADS.set(threading, "_thread_shutdown", join_others)


def _is_helper(runner: object) -> bool:
    """Return whether a thread or a process may act on the script's queues and locks by itself."""
    code = getattr(runner, "_target", None) or runner
    is_manager = "Manager-" in getattr(runner, "name", "")
    is_known = str(getattr(code, "__module__", "")).startswith(
        ("multiprocessing.queues", "multiprocessing.resource_sharer", "dectool", "torch", "tqdm")
    )
    return not (is_manager or is_known)


def _pickle(call: _Call) -> bytes:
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
    call.shared.clear()
    try:
        _CallPickler(file := io.BytesIO(), call.shared).dump(call)
        return file.getvalue()
    except (pickle.PicklingError, AttributeError, TypeError, RuntimeError) as error:
        is_shared = _has_locks or any(map(_is_shared, find_leaves(call.args, depth=3)))
        if is_shared or isinstance(error, RuntimeError):
            raise UnsupportedOperation(
                f"spawn cannot send its function and arguments to the running ranks ({error}); "
                "define them at the top level of a module, and create queues and locks with "
                "multiprocessing.get_context('spawn') or a Manager"
            ) from error
        return pickle.dumps(None)
    finally:
        set_spawning_popen(None)


def _run_worker(index: int, call: _Call) -> None:
    """Call the function of ``spawn``, and clean up as the end of its process would."""
    variables = getattr(call.fn, "__globals__", {})
    earlier = dict(variables)
    variables.update(call.inherited)
    _waits.gave_up_at = ""
    _waits.missed_by = ""
    with _shared_objects.sharing(call.shared):
        try:
            call.fn(index, *call.args)
        except SystemExit as error:
            if error.code not in (None, 0):
                raise
    if not _waits.job.has_helpers:  # a thread of the parent may have assigned to them
        variables.update(earlier)
    if dist.is_initialized():  # it would have ended with the worker's process
        dist.destroy_process_group()


def _is_shared(value: object) -> bool:
    """Return whether a value is a shared tensor, or an object such as a queue or its proxy."""
    if isinstance(value, torch.Tensor):
        return value.is_cpu and value.is_shared()  # type: ignore[no-untyped-call]
    return type(value).__module__.startswith("multiprocessing.")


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
    _shared_objects.install()
    for name in ("lightning.fabric.fabric", "lightning_fabric.fabric"):
        when_imported(name, _launch_on_demand)
    # The function spawn hides the submodule of that name.
    for module in (torch.multiprocessing, sys.modules["torch.multiprocessing.spawn"]):
        SPAWN.set(module, "spawn", _spawn)
        SPAWN.set(module, "start_processes", _spawn)
