"""Routes a script's calls on files through :class:`DryFiles`: in checks, studies and restarts.

Each call is routed once: while a route runs, its thread sees the original functions.
``pathlib``, ``shutil``, ``glob``, ``pickle`` and NumPy are built on the functions that are replaced
here. An audit hook sees a path but cannot change it.
"""

from __future__ import annotations

import errno
import functools
import glob
import importlib
import io
import os
import shutil
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from types import ModuleType
from typing import IO, Any, final

from dectool._training._script_patches import FILES
from dectool._training.replay import _databases
from dectool._training.replay._dry_files import DryFiles, Phase, _is_internal_call
from dectool._training.replay._earlier_versions import is_version, versions
from dectool._training.replay._overlay import PathArg, ScandirIterator
from dectool._utils._scopes import set_attribute
from dectool.communicator import when_imported
from dectool.errors import UnsupportedOperation

_PATHS = (str, bytes, os.PathLike)
_Call = Callable[..., object]

active: DryFiles | None = None


class _Thread(threading.local):
    is_inside = False


_thread = _Thread()


def _real_files() -> AbstractContextManager[None]:
    """Let the replaced functions act as the originals in this thread."""
    return set_attribute(_thread, "is_inside", True)


def _look_up(module: str, name: str) -> object:
    return getattr(importlib.import_module(module), name)


@final
class _RoutedFunction:
    """Replaces a function; like a built-in one, it does not become a method.

    Args:
        module: The function's module.
        name: Its name.
        route: Called with the :class:`DryFiles`, the function and its arguments.
        keywords: The names of the leading arguments, which ``route`` gets by position.
    """

    def __init__(
        self, module: ModuleType, name: str, route: _Call, keywords: tuple[str, ...]
    ) -> None:
        self._function = getattr(module, name)
        self._route = route
        self._keywords = keywords
        self._location = module.__name__, name
        functools.update_wrapper(self, self._function)

    def __reduce__(self) -> tuple[object, ...]:
        return _look_up, self._location

    def __call__(self, /, *args: object, **named: object) -> object:
        files = active
        if files is None or _thread.is_inside:
            return self._function(*args, **named)
        if files.view is None and self._route in _READS:
            return self._function(*args, **named)
        for keyword in self._keywords[len(args) :]:
            if keyword not in named:
                break
            args = (*args, named.pop(keyword))
        if len(args) < len(self._keywords) and self._route not in (_open, _listdir, _scandir):
            return self._function(*args, **named)
        # A path that is relative to a descriptor cannot be resolved in the view.
        if any(named.get(key) is not None for key in ("dir_fd", "src_dir_fd", "dst_dir_fd")):
            return self._function(*args, **named)
        if self._route in _RUN_SCRIPTS_CODE:
            return self._route(files, self._function, *args, **named)
        if args and not isinstance(args[0], _PATHS):
            return self._function(*args, **named)
        with _real_files():
            return self._route(files, self._function, *args, **named)


# -- reading -------------------------------------------------------------------------------------


def _follows(named: dict[str, object]) -> bool:
    return bool(named.get("follow_symlinks", True))


def _read(files: DryFiles, call: _Call, path: PathArg, *args: object, **named: object) -> object:
    return call(files.find(path, follow=_follows(named)), *args, **named)


def _read_link(
    files: DryFiles, call: _Call, path: PathArg, *args: object, **named: object
) -> object:
    return call(files.find(path, follow=False), *args, **named)


def locate(path: PathArg) -> PathArg:
    """Return where native code finds an existing file of the script."""
    with _real_files():
        return path if active is None else active.find(path)


def _load(files: DryFiles, call: _Call, path: object, *args: object, **named: object) -> object:
    return call(locate(path) if isinstance(path, _PATHS) else path, *args, **named)


def _load_model(
    files: DryFiles, call: _Call, file: object, *args: object, **named: object
) -> object:
    """Load a file that may be a checkpoint, and report it."""
    value = _load(files, call, file, *args, **named)
    if isinstance(path := file if isinstance(file, _PATHS) else getattr(file, "name", 0), _PATHS):
        with _real_files():
            files.after_load(path, files.find(path), value)
    return value


def _is_listed(name: str | bytes) -> bool:
    """Hide earlier versions from a script, which would take them for its checkpoints."""
    return not is_version(name) or _is_internal_call()


def _listdir(files: DryFiles, call: Callable[..., Any], path: PathArg = ".") -> object:
    entries = files.scan(path)
    names = call(path) if entries is None else [entry.name for entry in entries]
    return [name for name in names if _is_listed(name)]


def _scandir(files: DryFiles, call: Callable[..., Any], path: PathArg = ".") -> object:
    if (entries := files.scan(path)) is None:
        entries = [*call(path)]
    return ScandirIterator([entry for entry in entries if _is_listed(entry.name)])


# -- writing -------------------------------------------------------------------------------------


def _open(
    files: DryFiles,
    call: Callable[..., IO[Any]],
    file: PathArg | int,
    mode: str = "r",
    *args: object,
    **named: object,
) -> object:
    """Do the built-in ``open``, on the file that :class:`DryFiles` chooses."""

    def opener(path: PathArg, flags: int) -> int:
        with _real_files():
            return files.open(path, flags, 0o666, buffered=True, text="b" not in mode)

    reads = str(mode).strip("rbt") == ""
    if reads and files.view is None:
        return call(file, mode, *args, **named)
    # With an opener, the file object keeps the script's name for it. args[5] is the script's own.
    if isinstance(file, _PATHS) and len(args) < 6 and named.get("opener") is None:
        named["opener"] = opener
    opened = call(file, mode, *args, **named)
    if not reads:
        files.attach(opened)
        _free_space_on_demand(opened)
    return opened


def _free_space_on_demand(file: IO[Any]) -> None:
    """Let the writes of a buffered file remove earlier versions if the disk is full."""
    raw = getattr(getattr(file, "buffer", file), "raw", None)
    if type(raw) is not io.FileIO:
        return
    descriptor = raw.fileno()  # a reference to the object would delay its closing
    if os.path.isfile(descriptor):
        vars(raw)["write"] = lambda data: versions.write_with_space(
            lambda: os.write(descriptor, data)
        )


def _write_file(
    files: DryFiles, call: _Call, file: object, *args: object, **named: object
) -> object:
    """Call a function that writes past its file object, again if versions have made space."""
    if not isinstance(file, _PATHS):
        return call(file, *args, **named)
    return versions.write_with_space(lambda: call(file, *args, **named))


def _note_temporary(files: DryFiles, file: PathArg) -> None:
    """Leave alone what ``tempfile`` creates in its own directory, which other programs may use."""
    if files.view is not None and sys._getframe(3).f_globals.get("__name__") == "tempfile":
        folder, name = os.path.split(os.path.abspath(os.fsdecode(file)))
        if tempfile.tempdir in (None, folder):
            files.temporary.add(os.path.join(os.path.realpath(folder), name))


def _os_open(
    files: DryFiles, call: _Call, path: PathArg, flags: int, mode: int = 0o777, **_: object
) -> object:
    # This opens a directory, to create a file without a name in it.
    if (nameless := getattr(os, "O_TMPFILE", 0)) and flags & nameless == nameless:
        return call(files.find(path), flags, mode)
    _note_temporary(files, path)
    if flags & (os.O_WRONLY | os.O_RDWR):
        files.before_write(path, keep=True)
    return files.open(path, flags, mode, buffered=False)


def _mkdir(files: DryFiles, call: _Call, file: PathArg, *args: object, **named: object) -> object:
    """Create a directory: in the view, if the change belongs there."""
    _note_temporary(files, file)
    if (path := files.claim(file)) is None or files.view is None:
        return versions.write_with_space(lambda: call(file, *args, **named))
    if files.sees_conflicts and files.view.exists(path):  # it may look for a free name
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), file)
    files.view.mkdir(path)
    return None


def _delete(files: DryFiles, call: _Call, file: PathArg, *args: object, **named: object) -> object:
    """Delete a file or a directory: in the view, if the change belongs there."""
    path = files.claim(file, creates=False)
    view = files.view
    if path is None or view is None:
        return None if files.has_vanished(file) else _delete_real(files, call, file, *args, **named)
    location = view.locate(path)
    is_folder = os.path.isdir(location) and not os.path.islink(location)
    if not view.exists(path) or is_folder != (call.__name__ in ("rmdir", "rmtree")):
        return call(location, *args, **named)  # which fails as it should
    if call.__name__ == "rmdir" and any(_is_listed(e.name) for e in view.scan(path, path)):
        raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), file)
    view.remove(path)
    return None


def _delete_real(
    files: DryFiles, call: _Call, file: PathArg, *args: object, **named: object
) -> object:
    """Delete a real path; an earlier one is kept if the script goes on to write it again."""
    if files.phase is Phase.CHECK and call.__name__ == "rmtree" and os.path.islink(file):
        os.unlink(file)  # a mirror has a link in the place of the user's directory
        return None
    is_folder = os.path.isdir(file) and not os.path.islink(file)
    if is_folder and call.__name__ == "rmdir":
        names = os.listdir(file) if os.access(file, os.R_OK) else []
        if not names or any(map(_is_listed, names)):
            return call(file)
        return _delete_real(files, shutil.rmtree, file)  # it looks empty to the script
    if is_folder == (call.__name__ in ("rmdir", "rmtree")) and files.defer_deletion(file):
        return None
    return call(file, *args, **named)


def _rename(files: DryFiles, call: _Call, src: PathArg, dst: PathArg, **named: object) -> object:
    """Rename a path, of which the source, the target or both may be in the view."""
    source = files.claim(src, creates=False)
    if files.has_vanished(src, to=dst):
        return None
    target = files.claim(dst, creates=source is None)
    view = files.view
    if view is None or (source is None and target is None):
        files.rename(src, dst, functools.partial(call, **named))
    elif source is None and target is not None:
        os.lstat(src)
        if view.exists(target):
            view.remove(target)
        shutil.move(os.fsdecode(src), view.place(target))
    elif source is not None and target is None:
        view.copy(source, os.fsdecode(dst))
        view.remove(source)
    elif source is not None and target is not None:
        view.rename(source, target)
    return None


def _link(
    files: DryFiles, call: _Call, src: PathArg, dst: PathArg, *args: object, **named: object
) -> object:
    """Create a hard or symbolic link; in the view, a copy stands in for a hard one."""
    if (path := files.claim(dst)) is None or (view := files.view) is None:
        return call(files.find(src) if call.__name__ == "link" else src, dst, *args, **named)
    if files.sees_conflicts and view.exists(path):
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), dst)
    if call.__name__ == "link":  # a write to a second name would reach the real file
        view.copy(view.resolve(src), view.place(path))
        return None
    return call(src, view.place(path), *args, **named)


def _set_attribute(
    files: DryFiles, call: _Call, file: PathArg, *args: object, **named: object
) -> object:
    """Change a file's times, mode or owner, unless the view shows the real file."""
    path = files.claim(file, follow=_follows(named), creates=False)
    if path is None or files.view is None:
        return call(file, *args, **named)
    if (location := files.view.locate(path)) == path and os.path.lexists(path):
        return None  # which is not worth a copy of the file
    return call(location, *args, **named)


def _chdir(files: DryFiles, call: _Call, path: PathArg) -> object:
    if files.phase is Phase.CHECK:  # the view maps a scratch directory back to its path
        return call(files.find(path))
    # The working directory must be a real one, even if only the view has it.
    if os.path.isdir(files.find(path)):
        os.makedirs(path, exist_ok=True)
    return call(path)


# -- writers in native code ----------------------------------------------------------------------


def _write(files: DryFiles, call: _Call, file: PathArg, *args: object, **named: object) -> object:
    """Change a file's content, in the view if there is one; only ``truncate`` keeps any of it."""
    if (path := files.claim(file, follow=True)) is not None and files.view is not None:
        file = files.view.before_write(path, keep=call.__name__ == "truncate")
    return call(file, *args, **named)


def _save(
    files: DryFiles, call: _Call, value: object, file: object, *args: object, **named: object
) -> object:
    """Save a model; the last one stays if the rank is killed meanwhile."""
    if not isinstance(file, _PATHS):
        return call(value, file, *args, **named)
    with _real_files():
        files.before_write(file, keep=False)  # a link of a study must not be followed
        if files.has_wrapped():  # the model may have a peer's weights
            files.end_setup()
        if (path := files.claim(file, follow=True)) is not None and files.view is not None:
            path = files.view.before_write(path, keep=False)
        else:
            path = os.path.realpath(os.fsdecode(file))
        folder, name = os.path.split(path)
        if not os.access(folder, os.W_OK) or (os.path.exists(path) and not os.path.isfile(path)):
            return call(value, file, *args, **named)
        versions.watch(path)
        partial = os.path.join(folder, f".{name[:200]}.partial-{os.environ.get('RANK', 0)}")
        try:
            result = versions.write_with_space(lambda: call(value, partial, *args, **named))
            with suppress(OSError):
                shutil.copymode(path, partial)
            with files.replacing(path):
                os.replace(partial, path)
        finally:
            with suppress(FileNotFoundError):
                os.unlink(partial)
        return result


def check_connection(database: PathArg) -> None:
    """Raise if a connection that is not routed is about to open a database of the user's."""
    if active is not None and not _thread.is_inside:
        with _real_files():
            if _databases.divert(active, database) != database:
                raise UnsupportedOperation(
                    f"a check or a study cannot keep sqlite3.Connection({database!r}) from "
                    "changing that file; call sqlite3.connect, with factory= for a subclass"
                )


_READS: tuple[_Call, ...] = (_read, _read_link, _load, _load_model)
_RUN_SCRIPTS_CODE = {_open, _load, _load_model, _save, _write_file}
"""Routes that take other things than paths, and choose when to see the real files."""

_PATH = ("path",)
_PAIR = ("src", "dst")
_ROUTES: dict[str, list[tuple[str, _Call, tuple[str, ...]]]] = {
    "builtins": [("open", _open, ("file", "mode"))],
    "os": [
        *((name, _read, _PATH) for name in ("stat", "access", "statvfs", "listxattr", "getxattr")),
        *((name, _read_link, _PATH) for name in ("lstat", "readlink")),
        *((name, _delete, _PATH) for name in ("remove", "unlink", "rmdir")),
        *((name, _set_attribute, _PATH) for name in ("utime", "chmod", "chown", "setxattr")),
        *((name, _rename, _PAIR) for name in ("rename", "replace")),
        *((name, _link, _PAIR) for name in ("link", "symlink")),
        ("open", _os_open, ("path", "flags")),
        ("listdir", _listdir, _PATH),
        ("scandir", _scandir, _PATH),
        ("mkdir", _mkdir, _PATH),
        ("truncate", _write, _PATH),
        ("chdir", _chdir, _PATH),
    ],
    "shutil": [("rmtree", _delete, _PATH), ("copyfile", _write_file, _PAIR)],
    "numpy": [("save", _write_file, ("file",))],
    "torch": [("save", _save, ("obj", "f")), ("load", _load_model, ("f",))],
    "torch.serialization": [("save", _save, ("obj", "f"))],
    "torch.jit": [("save", _save, ("m", "f")), ("load", _load_model, ("f",))],
    "torch.export": [("load", _load, ("f",))],
    "pickle": [("load", _load_model, ("file",))],
    "safetensors": [
        ("serialize_file", _save, ("tensor_dict", "filename")),
        ("safe_open", _load_model, ("filename",)),
    ],
    "sqlite3": [("connect", functools.partial(_databases.connect, _real_files), ("database",))],
    "cv2": [("imwrite", _write, ("filename",)), ("imread", _load, ("filename",))],
}
"""By module, its functions with their routes and the names of their leading arguments."""


def _replace(routes: list[tuple[str, _Call, tuple[str, ...]]], module: ModuleType) -> None:
    """Replace functions, also in the modules that have imported them by name."""
    FILES.check(*(name for name, _, _ in routes))
    replacements = {
        id(getattr(module, name)): _RoutedFunction(module, name, route, keywords)
        for name, route, keywords in routes
        if hasattr(module, name) and not isinstance(getattr(module, name), _RoutedFunction)
    }
    for name, other in [*sys.modules.items()]:
        # Not isinstance: the libraries of cffi claim to be modules, and have no attributes to set.
        if issubclass(type(other), type(sys)) and name not in ("posix", "_io"):
            names = object.__getattribute__(other, "__dict__")  # which wakes no lazy module
            names.update(
                {
                    key: replacements[id(value)]
                    for key, value in [*names.items()]
                    if id(value) in replacements
                }
            )
    globber = getattr(glob, "_StringGlobber", None)  # of Path.glob
    for name in ("lstat", "scandir"):
        if id(original := getattr(globber, name, None)) in replacements:
            setattr(globber, name, replacements[id(original)])
    # shutil chooses its implementations by looking for the functions in these sets.
    for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        functions.update(
            [replacements[id(function)] for function in functions if id(function) in replacements]
        )


_NATIVE_METHODS = {
    "tokenizers": ["Tokenizer.save"],
    "torch": [
        "_C.PyTorchFileWriter.__init__",
        "_C.ScriptFunction.save",
        "_C.ScriptModule.save",
        "_C.ScriptModule._save_for_mobile",
    ],
}
"""By module, the methods that write the path in their first argument from native code."""


def _route_native(qualname: str, module: ModuleType) -> None:
    *path, name = qualname.split(".")
    kind = functools.reduce(getattr, path, module)
    write = getattr(kind, name)

    @FILES.replace(kind, name)
    def routed(owner: object, *args: object, **named: object) -> object:
        if _thread.is_inside or not (args and isinstance(args[0], _PATHS)):
            return write(owner, *args, **named)
        with open(args[0], "w"):  # this open is routed, so the file is then found where it belongs
            return write(owner, os.fsdecode(locate(args[0])), *args[1:], **named)


def _follow_backward(torch: Any) -> None:
    from dectool._training._training_events import subscribe_to_backward

    subscribe_to_backward(lambda backward: begin_pass(True))


@functools.cache
def install() -> None:
    """Replace the functions, which act as the originals until the calls are routed.

    It takes the ``id`` of every global variable of every module, which is an audit event. So call
    it before an audit hook is added, and before the ranks are forked.
    """
    for module, qualnames in _NATIVE_METHODS.items():
        for qualname in qualnames:
            when_imported(module, functools.partial(_route_native, qualname))
    for module, routes in _ROUTES.items():
        when_imported(module, functools.partial(_replace, routes))


def begin_pass(trains: bool) -> None:
    """See :meth:`DryFiles.begin_pass`."""
    if active is not None:
        with _real_files():
            active.begin_pass(trains)


@contextmanager
def routed(files: DryFiles) -> Iterator[None]:
    """Route this process's calls from here on; the block is the script."""
    global active
    route_until_exit(files)
    try:
        yield
    finally:
        with _real_files():
            files.close()
        active = None if files.view is None else files


def route_until_exit(files: DryFiles) -> None:
    """Route this process's calls until it ends."""
    global active
    install()
    when_imported("torch", _follow_backward)
    active = files
