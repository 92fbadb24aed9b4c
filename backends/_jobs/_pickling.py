"""Pickling programs for ranks and workers, and their results for the driver."""

from __future__ import annotations

import gc
import io
import linecache
import marshal
import os
import pickle
import random
import sys
import threading
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import _lru_cache_wrapper, cache, lru_cache
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any, ForwardRef
from weakref import WeakKeyDictionary

import numpy as np

from dectool._user_code._annotations import evaluate_annotations
from dectool._user_code._deferred_imports import read_globals
from dectool._user_code._lru_cache import Entry, add_entries
from dectool._user_code._mutable_parts import replace_part
from dectool._user_code._variables import Changes, import_modules, read_variable
from dectool._user_code.hashing._digest import Location, locate, look_up
from dectool._user_code.hashing._hashing import is_users
from dectool._utils._optional import require
from dectool._utils._unpickling import Channel, create_unpickler, unpickle
from dectool.backends._jobs._global_settings import read_global_settings
from dectool.backends._jobs._views import keep_views
from dectool.backends.devices._visibility import has_device
from dectool.communicator import Observer, Settings
from dectool.errors import ArgumentTypeError, BackendError

_registry_lock = threading.RLock()
"""Protects cloudpickle's registry of modules sent by value, which all threads share."""

_undo = ExitStack()
"""Restores what the latest job of this process has changed in its modules."""

_versions: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
"""For a cached function of the user, the version of the changes under which it was filled."""

_PYTHON_GENERATOR = random._inst


def pack_code(value: Any, changes: Changes | None) -> bytes:
    """Pickle a value for another process, with the user's code that it uses.

    The definitions of scripts and notebooks go by value. Modules are imported by the receiver,
    which applies ``changes`` to them, and takes this process's global settings. With ``None``, it
    has its modules as on disk, and keeps its settings.
    """
    return _pack_in_parts([value], changes)[0]


def _pack_in_parts(values: Sequence[Any], changes: Changes | None) -> tuple[bytes, int]:
    """Pickle values that may share objects; also return the length that suffices for the first."""
    settings = changes and read_global_settings()
    changes = changes or Changes({}, [], {}, ())
    file = io.BytesIO()
    pickler = _job_pickler_class()(file)
    pickler.files = set()
    pickler.kept = changes.kept
    pickler.modules = changes.modules
    pickler.dump(changes.imports)
    dump_with_names(pickler, (changes.subclasses, changes.values, changes.deleted, settings))
    pickler.modules = ()
    dump_with_names(pickler, (changes.caches, changes.version))
    ends = []
    for value in values:
        dump_with_names(pickler, value)
        pickler.dump(_read_cells(pickler.files))
        ends.append(file.tell())
    return file.getvalue(), ends[0]


def unpack_code(packed: bytes, channel: Channel = "parent or child") -> Any:
    """Apply the changes that :func:`pack_code` has sent, and return its value."""
    return next(_unpack_parts(packed, channel))


def _unpack_parts(packed: bytes, channel: Channel) -> Iterator[Any]:
    unpickler = create_unpickler(io.BytesIO(packed), channel)
    _undo.close()
    import_modules(unpickler.load())
    subclasses, values, deleted, settings = load_with_names(unpickler)
    if subclasses:
        _undo.callback(subclasses.clear)  # until then, it keeps them alive; their bases do not
        gc.collect()  # unpickling a class again leaves an empty one behind
    for location in deleted:
        _undo.enter_context(replace_part(read_variable(location[:-1]), location[-1]))
    for location, value in values.items():
        _undo.enter_context(replace_part(read_variable(location[:-1]), location[-1], value))
    caches, version = load_with_names(unpickler)
    for function, entries in caches:
        _renew_cache(find_function(function), entries, version)
    while True:
        value = load_with_names(unpickler)
        # After the imports, which may have set others.
        if settings:
            _undo.callback(settings.apply().cancel)
        # Tracebacks can then show the lines of code that has no file.
        for name, lines in unpickler.load().items():
            linecache.cache[name] = (sum(map(len, lines)), None, lines, name)
        yield value


def find_function(cached: Any) -> Any:
    """Return a function of ``Changes.caches``; ``None`` if only the script has its location."""
    return look_up(cached) if type(cached) is tuple else cached


def _renew_cache(function: Any, entries: list[Entry], version: int) -> None:
    """Empty a cache if it may be outdated, or replace its results by some entries."""
    if type(function) is _lru_cache_wrapper and (entries or _versions.get(function, 0) != version):
        function.cache_clear()
        add_entries(function, entries)
        _versions[function] = version
        if entries:  # the worker of an executor runs later jobs too
            _undo.callback(function.cache_clear)


def pack_job(
    program: Callable[..., Any],
    args: Sequence[Any],
    settings: Settings,
    changes: Changes | None = None,
) -> bytes:
    """Pickle a program with its arguments and settings; see :func:`pack_code`.

    Raises:
        ArgumentTypeError: One of them cannot be pickled; the message names it.
    """
    return pack_job_and_observer(program, args, settings, changes, None)[0]


def pack_job_and_observer(
    program: Callable[..., Any],
    args: Sequence[Any],
    settings: Settings,
    changes: Changes | None,
    observer: Observer | None,
) -> tuple[bytes, int]:
    """Return :func:`pack_job` followed by an observer, if any, and the length without that."""
    values = [(program, tuple(args), settings), *filter(None, [observer])]
    label = getattr(program, "__name__", type(program).__name__)
    parts: list[tuple[str, Any]] = [(f"program {label}", program)]
    parts += [(f"args[{index}]", argument) for index, argument in enumerate(args)]
    parts += [(".".join(at), value) for at, value in (changes.values if changes else {}).items()]
    parts += [("an argument of run or solve", (settings, observer))]
    with _pickle_module_by_value(program):
        try:
            return _pack_in_parts(values, changes)
        except Exception as error:
            # Pickle the parts one by one, to name the one that fails.
            for name, part in parts:
                reason = _explain_unpicklable(part)
                if reason:
                    raise ArgumentTypeError(
                        f"{name} cannot be sent to other processes: {reason}; create unpicklable "
                        "objects inside the program, on each rank"
                    ) from error
            raise


def unpack_job(
    packed: bytes, *, with_observer: bool = False
) -> tuple[Callable[..., Any], Sequence[Any], Settings]:
    """Return the arguments of :func:`pack_job`; an observer that follows goes into the settings."""
    parts = _unpack_parts(packed, "parent or child")
    program, args, settings = next(parts)
    if with_observer:
        settings = settings._replace(observer=next(parts))
    return program, args, settings


def pack_value(value: Any, rank: int) -> bytes:
    """Pickle the value that a program returned.

    Raises:
        ArgumentTypeError: It cannot be pickled.
    """
    try:
        return dumps(value)
    except Exception as error:
        raise ArgumentTypeError(
            f"the program's return value on rank {rank}, a {type(value).__name__}, cannot be sent "
            f"to another process: {type(error).__name__}: {error}; return arrays, numbers and "
            "containers of them"
        ) from error


def unpack_values(packed: Sequence[bytes]) -> list[Any]:
    """Unpickle the value of each rank; if ``packed`` is a list, it is emptied.

    Each pickle is thus freed as soon as its value has been loaded, which limits peak memory.

    Raises:
        BackendError: A value refers to something that this process lacks.
    """
    values: list[Any] = []
    remaining = packed if isinstance(packed, list) else list(packed)
    remaining.reverse()
    while remaining:
        values.append(_unpack(remaining.pop(), len(values)))
    return values


def _unpack(packed: bytes, rank: int) -> Any:
    """Unpickle the return value of a rank, or raise a ``BackendError``."""
    try:
        return unpickle(packed, "parent or child")
    except Exception as error:
        raise BackendError(
            f"the return value of rank {rank} cannot be unpickled: {type(error).__name__}: {error}"
        ) from error


def values_on_demand(packed: Sequence[bytes]) -> Sequence[Any]:
    """Return :func:`unpack_values`; with GPUs, each value is unpickled when it is first read.

    Otherwise every rank's GPU would receive the tensors of all ranks.
    """
    return _LazyValues(packed) if has_device() else unpack_values(packed)


class _LazyValues(Sequence[Any]):
    """The return values of the ranks, each unpickled when it is first read."""

    def __init__(self, packed: Sequence[bytes]) -> None:
        self._size = len(packed)
        self._value = cache(lambda rank: _unpack(packed[rank], rank))

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, index: Any) -> Any:
        ranks = range(self._size)[index]
        return [*map(self._value, ranks)] if isinstance(ranks, range) else self._value(ranks)

    def __eq__(self, other: object) -> bool:
        return list(self) == other

    def __repr__(self) -> str:
        return repr(list(self))

    def __reduce__(self) -> Any:
        return list, (list(self),)


def dumps(value: Any, buffer_callback: Callable[[pickle.PickleBuffer], Any] | None = None) -> bytes:
    """Pickle any value, including functions and classes of scripts and notebooks."""
    file = io.BytesIO()
    pickler_class()(file, buffer_callback=buffer_callback).dump(value)
    return file.getvalue()


def dump_with_names(pickler: Any, value: Any) -> None:
    """Pickle a value, then a table of the objects pickled by value, keyed by module and name.

    A rank that pickles an instance looks up its class under that name.
    """
    # The pickler's `reducer_override` fills this table during the first dump; None stops that.
    pickler.by_value = {}
    pickler.dump(value)
    named = pickler.by_value
    pickler.by_value = None
    pickler.dump(named)


def load_with_names(unpickler: pickle.Unpickler) -> Any:
    """Load the output of :func:`dump_with_names`, and register the names for pickle to find."""
    loaded = unpickler.load()
    # The second pickle has the classes and functions that came by value. Each is set in its module,
    # which is created if necessary, so that their instances can be pickled again.
    for (module, name), value in unpickler.load().items():
        setattr(sys.modules.setdefault(module, ModuleType(module)), name, value)
    return loaded


@cache
def pickler_class() -> Any:
    """Return the subclass of cloudpickle's pickler that programs and results are sent with."""
    import cloudpickle

    class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
        """Preserves the file names of code objects, for reports and tracebacks."""

        by_value: dict[tuple[str, str], Any] | None = None
        files: set[str] | None = None

        def reducer_override(self, value: Any) -> Any:
            """Return how to rebuild code objects, cached functions and the global RNGs.

            While ``by_value`` is a dictionary, it also collects there the module-level classes and
            functions that are pickled by value, so that the receiver can register their names.
            If ``files`` is a set, it collects there the file names of the code.
            """
            if isinstance(value, CodeType):
                if self.files is not None:
                    self.files.add(value.co_filename)
                return marshal.loads, (marshal.dumps(value),)
            # "By value" means with its code, instead of as a name for the receiver to import. A
            # cached function is rebuilt with an empty cache.
            if isinstance(value, _lru_cache_wrapper) and goes_by_value(value):
                return _wrap_in_cache, (value.__wrapped__, value.cache_parameters())
            if self.by_value is not None and isinstance(value, (type, FunctionType)):
                module = value.__module__
                name = value.__qualname__
                # `sys` is only a placeholder for a module that is not imported.
                bound_in_module = vars(sys.modules.get(module, sys)).get(name)
                if bound_in_module is value and goes_by_value(value):
                    self.by_value[module, name] = value
            # random.random and similar functions are methods of a global RNG; a rank uses its own.
            if value is _PYTHON_GENERATOR:
                return getattr, (random, "_inst")
            if value is np.random.mtrand._rand:
                return getattr, (np.random.mtrand, "_rand")
            # SciPy's ufuncs name no module, and pickle may find one in the script that imports it.
            if isinstance(value, np.ufunc):
                special = sys.modules.get("scipy.special")
                name = value.__name__
                if getattr(special, name, None) is value:
                    return getattr, (special, name)
            if isinstance(value, FunctionType):
                read_globals(value)  # the proxy of a lazy import cannot be pickled
            if isinstance(value, ForwardRef):  # it may hold all variables of its module
                return ForwardRef, (value.__forward_arg__,)
            try:
                return super().reducer_override(value)
            except AttributeError, NameError:  # cloudpickle evaluates a function's annotations
                with evaluate_annotations(value):
                    return super().reducer_override(value)

    return keep_views(Pickler)


@cache
def _job_pickler_class() -> Any:
    """Return the pickler of a job, and of the changes to the user's modules that go with it."""

    class Pickler(pickler_class()):  # type: ignore[misc]
        """Refers to the receiver's own objects in ``kept``, and to the globals of ``modules``."""

        kept: Mapping[int, Location]
        modules: Container[str]

        def reducer_override(self, value: Any) -> Any:
            """Send a function by value if its name does not stand for it on the receiver."""
            if id(value) in self.kept:
                return read_variable, (self.kept[id(value)],)
            is_function = isinstance(value, FunctionType | _lru_cache_wrapper)
            is_user_defined = is_function and value.__module__ in self.modules
            if not is_user_defined or locate(value, self.modules):
                return super().reducer_override(value)
            if not isinstance(value, FunctionType):
                return _wrap_in_cache, (value.__wrapped__, value.cache_parameters())
            with evaluate_annotations(value):
                create, arguments, state, *rest = self._dynamic_function_reduce(value)
            module = value.__globals__["__name__"]
            if module in self.modules or not is_users(sys.modules.get(module, value)):
                arguments = (arguments[0], _Globals(module), *arguments[2:])
                state[1]["__globals__"] = {}
            return create, arguments, state, *rest

    return Pickler


class _Globals(str):
    """The name of a module, which is unpickled as the receiver's dict of its variables."""

    __slots__ = ()

    def __reduce__(self) -> Any:
        return read_variable, ((str(self), "__dict__"),)


def goes_by_value(function: Any) -> bool:
    """Return whether a function is pickled by value, because other processes cannot import it."""
    import cloudpickle

    shipped = {"__main__", *cloudpickle.list_registry_pickle_by_value()}
    return function.__module__ in shipped or "<locals>" in function.__qualname__


def _wrap_in_cache(function: Callable[..., Any], parameters: dict[str, Any]) -> Any:
    """Return a function with an empty cache, as ``functools.cache`` would."""
    return lru_cache(**parameters)(function)


def _read_cells(names: set[str]) -> dict[str, list[str]]:
    """Return the source lines for those file names that name no file, as in a notebook."""
    return {name: linecache.getlines(name) for name in sorted(names) if not os.path.exists(name)}


def _explain_unpicklable(value: Any) -> str | None:
    """Return the error that pickling a value raises, as text; ``None`` if it can be pickled."""
    try:
        dumps(value)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return None


@contextmanager
def _pickle_module_by_value(program: Any) -> Iterator[None]:
    """Pickle functions of the program's module by value if ranks cannot import it, as in tests."""
    cloudpickle = require("cloudpickle", extra="mpi", purpose="backend 'mpi'")
    name = getattr(program, "__module__", None) or "__main__"
    module = sys.modules.get(name)
    is_by_value = module is not None and name != "__main__" and not _is_importable(name, module)
    if not is_by_value:
        yield
        return
    with _registry_lock:
        cloudpickle.register_pickle_by_value(module)
        try:
            yield
        finally:
            cloudpickle.unregister_pickle_by_value(module)


def _is_importable(name: str, module: Any) -> bool:
    """Return whether the module's file is found on ``sys.path``, which all ranks share."""
    # dectool is installed on every rank, and a module without a file is not sent by value.
    if name.partition(".")[0] == "dectool" or getattr(module, "__file__", None) is None:
        return True
    file = Path(module.__file__).resolve()
    relative = Path(*name.split("."))
    candidates = [Path(entry).resolve() / relative for entry in sys.path]
    return any(file in (path.with_suffix(".py"), path / "__init__.py") for path in candidates)
