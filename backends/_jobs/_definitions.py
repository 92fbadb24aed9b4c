"""Sends a script's classes and functions to processes that a rank spawns (DataLoader workers).

A rank receives these definitions by value and never imports the script, which need not exist on its
host. A child started with "spawn" or "forkserver" cannot import them either, so it gets them by
value too.
"""

from __future__ import annotations

import io
import sys
from collections.abc import Callable
from multiprocessing.context import get_spawning_popen
from multiprocessing.reduction import ForkingPickler
from types import FunctionType
from typing import Any

from dectool._utils._patches import CHILD_PICKLER
from dectool._utils._unpickling import create_unpickler
from dectool.backends._jobs._pickling import dump_with_names, load_with_names, pickler_class


def _is_missing_in_child(value: Any) -> bool:
    """Return whether a child is being spawned that cannot import the module of a definition."""
    has_spec = getattr(sys.modules[value.__module__], "__spec__", None) is not None
    return get_spawning_popen() is not None and not has_spec


def send_definitions_to_children(chosen: Callable[[Any], bool] = _is_missing_in_child) -> None:
    """Make :mod:`multiprocessing` pickle some classes and functions by value.

    Args:
        chosen: Selects them; default: those that a starting process cannot import.
    """

    def reduce(pickler: Any, value: Any) -> Any:
        """Pickle a chosen class or function into the child's stream of definitions.

        It becomes the pickler's ``reducer_override``; ``NotImplemented`` selects ordinary pickling.
        The stream is kept on the pickler, so that the definitions share their globals.
        """
        is_definition = isinstance(value, (type, FunctionType))
        if not (is_definition and sys.modules.get(value.__module__) and chosen(value)):
            return NotImplemented
        if not hasattr(pickler, "definitions"):
            pickler.definitions = _DefinitionPickler()
        # In the child, `pickler.definitions` unpickles as the _DefinitionUnpickler that loads this.
        return _DefinitionUnpickler.load, (pickler.definitions, pickler.definitions.dump(value))

    CHILD_PICKLER.set(ForkingPickler, "reducer_override", reduce)


class _DefinitionPickler:
    """Pickles all definitions for one child as one stream, so that they share their globals."""

    def __init__(self) -> None:
        self._file = io.BytesIO()
        self._pickler = pickler_class()(self._file)

    # Pickle's memo then gives all definitions of a child the same unpickler.
    def __reduce__(self) -> tuple[Any, ...]:
        return _DefinitionUnpickler, ()

    def dump(self, value: Any) -> bytes:
        """Pickle a definition by value, and return the bytes that this adds to the stream."""
        import cloudpickle

        module = sys.modules[value.__module__]
        start = self._file.tell()
        # Otherwise cloudpickle would store only the name of a definition in an importable module.
        cloudpickle.register_pickle_by_value(module)
        try:
            dump_with_names(self._pickler, value)
        finally:
            cloudpickle.unregister_pickle_by_value(module)
        return self._file.getvalue()[start:]


class _DefinitionUnpickler:
    """The child's counterpart of a :class:`_DefinitionPickler`."""

    def __init__(self) -> None:
        self._file = io.BytesIO()
        self._unpickler = create_unpickler(self._file, "parent or child")

    def load(self, piece: bytes) -> Any:
        """Append the result of one ``dump`` to the stream, and return its definition."""
        # One unpickler reads all pieces, since a later one may refer to objects of an earlier one.
        start = self._file.tell()
        self._file.write(piece)
        self._file.seek(start)
        return load_with_names(self._unpickler)
