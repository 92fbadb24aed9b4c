"""The environment variables that a user's code reads.

A variable stands among the paths of input files as ``$NAME``. Its digest is a hash, since the value
may be a secret, and is empty if the variable is not set.
"""

from __future__ import annotations

import functools
import hashlib
import os
import re
import sys
from collections.abc import Callable, Mapping
from types import FrameType
from typing import Any, final

from dectool._user_code._code import is_user_module
from dectool._utils._patches import READ_VARIABLES

PREFIX = "$"
"""Begins the path of a variable; the path of a file is absolute."""

_OF_LAUNCHERS = re.compile(
    r"(?!SLURM_ARRAY_TASK_ID$|PBS_ARRAY_?(ID|INDEX)$)"
    r"(DECTOOL|SLURM|SLURMD|SUBMITIT|PBS|TORCHELASTIC|OMPI|PMI|PMIX|PALS|NCCL)_.*"
    r"|((LOCAL|GROUP|ROLE|NODE)_)?(RANK|WORLD_SIZE)|ROLE_NAME|MASTER_(ADDR|PORT)|MPI_LOCAL.*"
    r"|(CUDA|HIP|ROCR)_VISIBLE_DEVICES|(OMP|MKL|OPENBLAS)_NUM_THREADS|GLOO_SOCKET_IFNAME"
    r"|HOSTNAME|PWD|TMPDIR"
)
"""What dectool or a launcher sets for a rank or a job, which says where a run takes place."""

_ON_BEHALF = frozenset({
    "Mapping.get", "Mapping.__contains__", "MutableMapping.pop", "MutableMapping.update",
    "_Environ.setdefault", "getenv", "getenvb", "expandvars", "expandvars.<locals>.repl",
})  # fmt: skip
"""The functions of Python that access the variables which their caller names."""

_environ: Any = os.environ
_watches: list[VariableWatch] = []
_copying: tuple[object, int] = (None, 0)
"""The code and the instruction that have last asked for all names, as ``dict(os.environ)`` does."""


@final
class VariableWatch:
    """A context that reports each variable that the user's code reads before it assigns to it.

    Args:
        note: Takes the path of a variable, and the digest that it had at the start of the block.
        assigned: Gets the paths of the variables that the code assigns to.
    """

    def __init__(self, note: Callable[[str, str], None], assigned: set[str]) -> None:
        self.note = note
        self.assigned = assigned
        self.start = dict(_environ._data)  # os.environ.copy() takes a hundred times as long

    def __enter__(self) -> None:
        _install_patches()
        _watches.append(self)

    def __exit__(self, *_: object) -> None:
        _watches.remove(self)


def is_variable(path: str) -> bool:
    """Return whether the path of an input stands for an environment variable."""
    return path.startswith(PREFIX)


def is_setting(name: str) -> bool:
    """Return whether a variable may decide a result, rather than describe a rank or a job."""
    return _OF_LAUNCHERS.fullmatch(name) is None


def digest_variable(path: str, values: Mapping[Any, Any] = _environ._data) -> str:
    """Return the digest of a variable, by default for its present value."""
    value = values.get(_environ.encodekey(path.removeprefix(PREFIX)))
    if value is None:
        return ""
    return hashlib.sha256(os.fsencode(f"{path}=") + os.fsencode(value)).hexdigest()


def _is_users_access(frame: FrameType) -> bool:
    """Return whether the user's code itself has named a variable, rather than a library."""
    while frame.f_back is not None and frame.f_code.co_qualname in _ON_BEHALF:
        frame = frame.f_back
    if frame.f_code is _copying[0] and frame.f_lasti == _copying[1]:
        return False
    module = frame.f_globals.get("__name__")
    return module not in sys.modules or is_user_module(module)


def _note_read(name: str) -> None:
    path = PREFIX + name
    for watch in _watches[:] if is_setting(name) else ():
        if path not in watch.assigned:
            watch.note(path, digest_variable(path, watch.start))


@functools.cache
def _install_patches() -> None:
    """Wrap the methods of ``os.environ``, whose reads raise no audit event."""
    kind = type(_environ)
    get_item = kind.__getitem__
    set_item = kind.__setitem__
    get_keys = kind.keys

    @READ_VARIABLES.replace(kind, "__getitem__")
    def read(self: Any, key: Any) -> Any:
        if _watches and isinstance(key, str | bytes) and _is_users_access(sys._getframe(1)):
            _note_read(os.fsdecode(key))
        return get_item(self, key)

    @READ_VARIABLES.replace(kind, "__setitem__")
    def write(self: Any, key: Any, value: Any) -> None:
        set_item(self, key, value)
        if _watches and _is_users_access(sys._getframe(1)):
            for watch in _watches[:]:
                watch.assigned.add(PREFIX + os.fsdecode(key))

    @READ_VARIABLES.replace(kind, "keys")
    def list_names(self: Any) -> Any:
        global _copying
        caller = sys._getframe(1)
        _copying = caller.f_code, caller.f_lasti
        return get_keys(self)
