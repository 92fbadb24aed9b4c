"""Collectives on a scaled network, where a small value stands for that of a large model.

Multiplying each message by the scale is not enough for these: the size selects the algorithm, a
few elements split unevenly into blocks, and each compressed block has a header. So a simulator
takes their times from the same code on buffers without data, of the size that they stand for.
If a compressor's sizes depend on the data, each message is only multiplied.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from functools import wraps
from typing import Any, NamedTuple, cast

from dectool.communicator.arrays._arrays import Buffer, Leaf, Phantom
from dectool.communicator.arrays._layout import Layout

Collective = Callable[[Any, Sequence[Buffer], Layout], Sequence[Buffer]]
"""A collective with its options, as a function of the operations, the buffers and their layout."""


class FullSize(NamedTuple):
    """The value that a small one stands for; it has ``factor`` times as many elements."""

    buffers: Sequence[Buffer]
    layout: Layout
    factor: int


def timed_at_full_size[Method: Callable[..., Sequence[Buffer]]](method: Method) -> Method:
    """Let a collective of ``Operations`` go through ``_run_scaled`` if the network is scaled."""

    @wraps(method)
    def run(ops: Any, buffers: Sequence[Buffer], layout: Layout, *options: Any) -> Any:
        if ops._scale == 1.0 or not _has_known_sizes(options):
            return method(ops, buffers, layout, *options)

        def collective(group: Any, values: Sequence[Buffer], their_layout: Layout) -> Any:
            return method(group, values, their_layout, *options)

        # The rest of a fractional scale stays a factor on each message.
        factor = math.ceil(ops._scale)
        return ops._run_scaled(collective, buffers, layout, _enlarge(buffers, layout, factor))

    return cast("Method", run)


def _has_known_sizes(options: Iterable[Any]) -> bool:
    """Return whether no option is, or holds, a compressor whose sizes depend on the data."""
    return all(
        _has_known_sizes(option) if type(option) is tuple else getattr(option, "fixed_size", True)
        for option in options
    )


def _enlarge(buffers: Sequence[Buffer], layout: Layout, factor: int) -> FullSize:
    phantoms = [
        Phantom((*buffer.shape[:-1], buffer.shape[-1] * factor), buffer.itemsize)
        for buffer in buffers
    ]
    leaves = []
    for leaf in layout.leaves:
        rows, *rest = leaf.shape or (1,)
        leaves.append(Leaf("meta", leaf.dtype, (rows * factor, *rest)))
    return FullSize(phantoms, Layout(tuple(leaves), layout.structure, layout.code), factor)
