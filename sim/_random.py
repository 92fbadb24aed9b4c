"""Random generators of all ranks, drawn from together by the stacked backend."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

import numpy as np

from dectool._batched._values import RUNNING_RANK
from dectool.communicator import entry_for_each, has_entry_for_each
from dectool.communicator._random import create_streams
from dectool.errors import ArgumentError, UnsupportedOperation

_VECTORS = {
    "choice": ("p", "argument 3"),
    "dirichlet": ("alpha", "argument 0"),
    "multinomial": ("pvals", "argument 1"),
    "multivariate_normal": ("mean", "argument 0"),
}
"""The parameters for which one rank cannot pass a number, so a vector is the same on all ranks."""


def for_all_ranks() -> AbstractContextManager[object]:
    """Clear :data:`RUNNING_RANK` for a block, and restore it afterwards."""
    return RUNNING_RANK.set(None)


class StackedGenerator:
    """The generators of all ranks; each draw returns an array with a leading rank axis.

    Any method of ``numpy.random.Generator`` may be called, with the arguments that a single rank
    would pass. Arrays made by ``comm.per_rank``, computed only from ``comm.rank``, or drawn earlier
    are split, one entry per rank. Any other array is passed whole to every rank; but see
    ``told``. Each rank's generator is called in turn, which is bitwise identical to backend "sim"
    but slow at 10^5 ranks. Inside ``comm.per_rank``, only the running rank draws.

    Args:
        seed: Seed of the run.
        size: Number of ranks.
        purpose: Name of the random stream, as in ``comm.rng(purpose)``.
        number: Index of the stream within the purpose, as in ``comm.rng(purpose, number)``.
        told: Non-empty once the program has read ``comm.rank``. Then an array of n entries might be
            meant as one entry per rank, and raises an ``ArgumentError``.

    Example:
        >>> rng = StackedGenerator(seed=0, size=3, purpose="noise")
        >>> rng.normal(size=2).shape
        (3, 2)
        >>> rng.normal([0.0, 10.0, 20.0]).shape  # the same three means on each rank
        (3, 3)
    """

    def __init__(
        self,
        seed: int,
        size: int,
        purpose: str,
        number: int | None = None,
        told: set[str] | frozenset[str] = frozenset(),
    ) -> None:
        self._generators = list(create_streams(seed, size, purpose, number))
        self._told = told

    def only(self, ranks: Any) -> StackedGenerator:
        """Return the generators of the given ranks."""
        chosen = object.__new__(StackedGenerator)
        chosen._generators = [self._generators[rank] for rank in ranks]
        chosen._told = self._told
        return chosen

    def of(self, rank: int) -> np.random.Generator:
        """Return the generator of one rank."""
        return self._generators[rank]

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # copying looks for hooks before the attributes exist
            raise AttributeError(name)
        if (running := RUNNING_RANK.get()) is not None:
            return getattr(self.of(running), name)
        methods = [getattr(one, name) for one in self._generators]
        size = len(methods)

        def of_each(where: str, value: Any) -> list[Any]:
            if where == "out" or (name == "shuffle" and where in ("argument 0", "x")):
                if not isinstance(value, np.ndarray) or value.ndim < 2 or len(value) != size:
                    raise UnsupportedOperation(
                        f"{name} modifies {where} in place, but backend 'stacked' shares it among "
                        f"all {size} ranks; pass an array with one row per rank, or use "
                        "permutation or the method's return value"
                    )
                return list(value)
            if isinstance(value, np.ndarray) and value.ndim and len(value) == size:
                if has_entry_for_each(value):
                    return list(value)
                if self._told and not (value.ndim == 1 and where in _VECTORS.get(name, ())):
                    raise ArgumentError(
                        f"{where} of {name} is an array with {size} entries, and backend 'stacked' "
                        f"cannot tell whether it has one for each of the {size} ranks; if so, "
                        "create it with comm.per_rank(function), and otherwise pass a tuple"
                    )
            return [value] * size

        def draw(*args: Any, **kwargs: Any) -> Any:
            if (running := RUNNING_RANK.get()) is not None:
                return methods[running](*args, **kwargs)
            is_shared = not any(
                isinstance(value, np.ndarray) for value in (*args, *kwargs.values())
            )
            if is_shared and name != "shuffle" and "out" not in kwargs:
                return entry_for_each(np.array([method(*args, **kwargs) for method in methods]))
            given = [of_each(f"argument {place}", value) for place, value in enumerate(args)]
            named = {key: of_each(key, value) for key, value in kwargs.items()}
            return entry_for_each(
                np.stack(
                    [
                        np.asarray(
                            method(
                                *(values[rank] for values in given),
                                **{key: values[rank] for key, values in named.items()},
                            )
                        )
                        for rank, method in enumerate(methods)
                    ]
                )
            )

        return draw
