"""Calls of the function that alters messages, one for each array, and checks of its results."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, final

import numpy as np

from dectool._utils._types import Array
from dectool.communicator.arrays._arrays import BFLOAT16
from dectool.communicator.arrays._packing import Buffer, Layout
from dectool.errors import ArgumentError, ArgumentTypeError, UnsupportedOperation


@final
@dataclass(frozen=True)
class Alteration:
    """What happens to the messages of one rank.

    Attributes:
        function: Returns what arrives, from an array, its source and destination, and the step.
        name: Name of the function, for error messages.
        step: Returns the step that the rank is in.
    """

    function: Callable[[Array, int, int, int], Any]
    name: str
    step: Callable[[], int]

    def frozen(self) -> Alteration:
        """Return the alteration for an operation that starts now, and may end in a later step."""
        step = self.step()
        return Alteration(self.function, self.name, lambda: step)

    def of_buffers(
        self, buffers: Sequence[Buffer], layout: Layout, source: int, dest: int
    ) -> Sequence[Buffer]:
        """Return new buffers with what arrives, or ``buffers`` itself if no bit changes.

        Args:
            buffers: The flat arrays of one message, which stay as they are.
            layout: Their layout.
            source: The sender, as a rank of the whole run.
            dest: The receiver, likewise.

        Raises:
            UnsupportedOperation: NumPy cannot represent an array.
        """
        if source == dest:
            return buffers
        copies: list[Any] = [b.copy()[None] if isinstance(b, np.ndarray) else b for b in buffers]
        self.apply_to_rows(copies, layout, [source], [dest])
        pairs = zip(copies, buffers, strict=True)
        has_changed = any(new.tobytes() != np.asarray(old).tobytes() for new, old in pairs)
        return tuple(copy[0] for copy in copies) if has_changed else buffers

    def apply_to_rows(
        self, rows: Sequence[Buffer], layout: Layout, sources: Sequence[int], dests: Sequence[int]
    ) -> None:
        """Alter buffers with one row per message in place; see :meth:`of_buffers`."""
        if not sources:
            return
        arrays = []
        for buffer, group in zip(rows, layout.groups, strict=True):
            if not isinstance(buffer, np.ndarray) or group.dtype == BFLOAT16:
                raise UnsupportedOperation(
                    f"channel={self.name} takes NumPy arrays, but rank {sources[0]} sent {layout}; "
                    "send arrays with data and a dtype of NumPy, such as float32"
                )
            for member, start, count in zip(group.members, group.starts, group.counts, strict=True):
                shape = (len(sources), *layout.leaves[member].shape)
                arrays.append(buffer[:, start : start + count].reshape(shape))
        function, step = self.function, self.step()
        for index, (source, dest) in enumerate(zip(sources, dests, strict=True)):
            for array in arrays if source != dest else ():
                x = array[index, ...]
                result = function(x.copy(), source, dest, step)
                is_like_x = (
                    type(result) is np.ndarray
                    and result.dtype is x.dtype
                    and result.shape == x.shape
                )
                x[...] = result if is_like_x else self._convert(result, x, source, dest)

    def of_array(self, x: Array, source: int, dest: int) -> Array:
        """Return what arrives of one array, with its shape and dtype.

        Raises:
            ArgumentError: The function returns another shape.
            ArgumentTypeError: It returns no numbers, or numbers of another kind.
        """
        # The function may write to its argument, or keep it.
        return self._convert(self.function(x.copy(), source, dest, self.step()), x, source, dest)

    def _convert(self, result: Any, x: Array, source: int, dest: int) -> Array:
        found = np.asarray(result)
        if found.shape == x.shape and found.dtype == x.dtype:
            return found
        where = f"for x of shape {x.shape} and dtype {x.dtype} from rank {source} to rank {dest}"
        where += f" in step {self.step()}"
        if found.dtype.kind in "OSU":
            raise ArgumentTypeError(
                f"channel={self.name} returned a {type(result).__name__} {where}; return an array "
                "like x, or x itself to leave the message as it is"
            )
        if found.ndim and found.shape != x.shape:
            raise ArgumentError(
                f"channel={self.name} returned shape {found.shape} {where}; return an array of "
                "x.shape, or one number. An algorithm may send arrays of several shapes"
            )
        are_integers = found.dtype.kind in "iu" and x.dtype.kind in "iu"
        if not (are_integers or np.can_cast(found.dtype, x.dtype, "same_kind")):
            raise ArgumentTypeError(
                f"channel={self.name} returned dtype {found.dtype} {where}; convert the result "
                "with .astype(x.dtype), or return such an x as it is"
            )
        return np.broadcast_to(found.astype(x.dtype), x.shape)
