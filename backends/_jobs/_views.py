"""Pickling arrays and tensors that share memory, so that they still do for the receiver."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from dectool._utils._overlaps import MemoryRange, View, find_overlaps, is_strided


def keep_views(base: Any) -> Any:
    """Return a subclass of a pickler that sends the memory of overlapping values once.

    This holds within one call of ``dump``. An array that overlaps no other is pickled as usual.
    """

    class Pickler(base):  # type: ignore[misc]
        """Pickles a value that overlaps another as a view of their block."""

        _is_scanning = False
        _found: list[Any]
        _overlaps: dict[int, tuple[MemoryRange, View]] | None

        def dump(self, value: Any) -> None:
            self._root = value
            self._overlaps = None
            super().dump(value)

        def reducer_override(self, value: Any) -> Any:
            if self._is_scanning:
                # Pickling a value on a GPU would copy it to the host.
                if is_strided(value) or hasattr(type(value), "__cuda_array_interface__"):
                    self._found.append(value)
                    return tuple, ()
            elif is_strided(value):
                if self._overlaps is None:  # a value without arrays needs no second pass
                    self._overlaps = find_overlaps(self._scan())
                if id(value) in self._overlaps:
                    block, view = self._overlaps[id(value)]
                    return View.create_in, (view, block, getattr(value, "__dict__", {}))
            return super().reducer_override(value)

        def _scan(self) -> list[Any]:
            """List the arrays and tensors that this pickler will meet, and keep them alive."""
            self._found = []
            scanner: Any = type(self)(SimpleNamespace(write=lambda data: None))
            vars(scanner).update(vars(self), _is_scanning=True)
            scanner.dump(self._root)
            return self._found

    return Pickler
