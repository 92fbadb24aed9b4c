"""Strategies and their state as values that ``torch.load(weights_only=True)`` accepts.

Invariant: the keys here are a stored format. A change that older versions cannot read must increase
``FORMAT``.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Mapping
from enum import Enum
from typing import Any

import numpy as np
import torch

from dectool._io._containers import SUPPORTED, fits_tensor, rebuild, take_apart
from dectool._utils._fields import list_fields
from dectool.communicator.arrays._buckets import Buckets
from dectool.communicator.arrays._devices import lives_on_device
from dectool.communicator.windows._window import Window
from dectool.compression import Compressor
from dectool.errors import ArgumentTypeError
from dectool.optim._as_optimizer import AsOptimizer
from dectool.optim._checkpoint import _round_trip
from dectool.optim._checkpoint._storage import PLAIN
from dectool.optim._params import _flat, _recurrent
from dectool.optim._replica import Replica
from dectool.optim.strategies._from_algorithm import ByAlgorithm
from dectool.topology import Schedule, Topology

KEY = "distributed"
"""The entry that ``DistributedOptimizer.state_dict`` adds to the wrapped optimizer's."""

FORMAT = 2
"""Newest format of that entry; format 1 lacks the types that are stored as ``"__typed__"``."""


def identity(strategy: object) -> dict[str, Any]:
    """Return the name and the fields of a strategy, as JSON values.

    Dataclass fields with ``repr=False`` are left out: they may change when a run is resumed.

    Example:
        >>> from dectool import optim
        >>> identity(optim.LocalSGD(every=4))
        {'name': 'LocalSGD', 'fields': {'every': 4, 'compressor': None}}
    """
    name = type(strategy).__name__
    supplied = {}
    if isinstance(strategy, ByAlgorithm):
        supplied = {} if strategy._create is None else {"lr": "the optimizer's"}
        prefix = "AsOptimizer" if isinstance(strategy, AsOptimizer) else "algorithms"
        strategy = strategy.algorithm
        name = f"{prefix}.{type(strategy).__name__}"
    fields = list_fields(strategy) if dataclasses.is_dataclass(strategy) else ()
    values = {field.name: _field(getattr(strategy, field.name)) for field in fields if field.repr}
    return {"name": name, "fields": values | supplied}


def _field(value: object) -> object:
    """Return a field of a strategy as a JSON value."""
    if isinstance(value, (np.generic, np.ndarray, torch.Tensor)):
        return value.tolist()
    if isinstance(value, PLAIN):
        return value
    if isinstance(value, (list, tuple, range)):
        return [_field(item) for item in value]
    if isinstance(value, Mapping):
        return {str(key): _field(item) for key, item in value.items()}
    if isinstance(value, (Compressor, Topology, Schedule)):
        return value.name
    return identity(value)


def mismatch(saved: Mapping[str, Any], strategy: object) -> str | None:
    """Describe how a saved :func:`identity` differs from a strategy; ``None`` if it does not.

    A field that only one of them has is no difference, so strategies can gain options.
    """
    current = identity(strategy)
    if _matches(saved, current):
        return None
    return f"saved with {describe(saved)}, but the optimizer has {describe(current)}"


def _matches(a: object, b: object) -> bool:
    if isinstance(a, Mapping) and isinstance(b, Mapping):
        return all(_matches(a[key], b[key]) for key in a.keys() & b.keys())
    return bool(a == b)


def describe(value: object) -> str:
    """Return an :func:`identity` in the form of a constructor call."""
    if not isinstance(value, Mapping) or value.keys() != {"name", "fields"}:
        return repr(value)
    fields = ", ".join(f"{name}={describe(field)}" for name, field in value["fields"].items())
    return f"{value['name']}({fields})"


def encode(value: Any, path: str, *, copy: bool = True) -> Any:
    """Return a copy made of tensors, numbers, strings, lists, tuples and dicts.

    Encoding the result again only copies it.

    Without ``copy`` it shares the tensors, and :func:`decode` moves those of a device back there.

    This is what ``torch.load(weights_only=True)`` accepts. Any other supported type becomes a dict
    with one tag, such as ``"__array__"``, which :func:`decode` converts back. ``path`` names the
    value in an error.

    Raises:
        ArgumentTypeError: The value contains an object of another type.
    """
    if isinstance(value, PLAIN) and not isinstance(value, (np.generic, Enum)):
        return value
    if isinstance(value, torch.Tensor):
        if copy:
            return value.detach().clone()
        return {"__device__": value} if lives_on_device(value) else value
    inner = functools.partial(encode, copy=copy)
    if fits_tensor(value):
        # torch.from_numpy needs the native byte order.
        native = value.astype(value.dtype.newbyteorder("="), order="C")
        return {"__array__": torch.from_numpy(native)}
    if isinstance(value, Buckets):
        return {"__buckets__": [inner(_flat.read(bucket), path) for bucket in value]}
    if (parts := take_apart(value)) is not None:
        return {"__typed__": [inner(part, path) for part in parts]}
    if isinstance(value, Mapping):
        pairs = [(inner(key, path), inner(item, f"{path}.{key}")) for key, item in value.items()]
        # An encoded key such as a frozenset is a dict, which cannot be a key.
        return {"__pairs__": pairs} if any(_is_typed(key) for key, _ in pairs) else dict(pairs)
    if isinstance(value, (list, tuple)):
        items = [inner(item, f"{path}.{index}") for index, item in enumerate(value)]
        return items if isinstance(value, list) else tuple(items)
    raise ArgumentTypeError(
        f"{path} has type {type(value).__name__}, which cannot be saved; the strategy's saved() "
        f"must convert it to tensors, {SUPPORTED}, and restored() back"
    )


def encode_state(state: Mapping[str, Any], *, copy: bool) -> dict[str, Any]:
    """Return the entries that hold a strategy's saved state, after a round trip in memory.

    Raises:
        ArgumentTypeError: The state would not be restored as it is.
    """
    encoded = encode(state, "strategy", copy=copy)
    aliases = _round_trip.list_aliases(state)
    decoded = decode(_round_trip.read_back(encoded, "strategy", lenient=True), None)
    restored = _round_trip.restore_aliases(decoded, aliases)
    _round_trip.check_restored(state, restored, "strategy", _round_trip.is_constant)
    return {"state": encoded} | ({"aliases": aliases} if aliases else {})


def find_format(encoded: object) -> int:
    """Return the oldest format that holds a result of :func:`encode`, for older versions' sake."""
    return FORMAT if _is_typed(encoded) else 1


def _is_typed(encoded: object) -> bool:
    if isinstance(encoded, dict):
        return "__typed__" in encoded or any(map(_is_typed, encoded.values()))
    return isinstance(encoded, (list, tuple)) and any(map(_is_typed, encoded))


def decode(value: Any, r: Replica | None, *, to_host: bool = False) -> Any:
    """Invert :func:`encode`; buckets get the layout and device of the model.

    With ``to_host``, nothing is copied to the model's GPU. Without ``r``, buckets and the tensors
    of a GPU become ``None``, which takes no memory.
    """
    inner = functools.partial(decode, r=r, to_host=to_host)
    if isinstance(value, (list, tuple)):
        return type(value)(map(inner, value))
    if not isinstance(value, Mapping):
        return value
    # The tags of encode(): another class taken apart, a dict with such keys, a NumPy array, a
    # tensor that was on a GPU, and Buckets.
    if "__typed__" in value:
        return rebuild(*inner(value["__typed__"]))
    if "__pairs__" in value:
        return dict(inner(value["__pairs__"]))
    if "__array__" in value:
        return value["__array__"].cpu().numpy()
    if "__device__" not in value and "__buckets__" not in value:
        return {key: inner(item) for key, item in value.items()}
    if r is None:
        return None
    device = "cpu" if to_host and r.on_device else r.trained[0].device
    if "__device__" in value:
        return value["__device__"].to(device)
    flats = inner(value["__buckets__"])
    # Arrays of the model's size get its padding back; others, such as fragments, stay flat.
    if [len(flat) for flat in flats] == [_flat.numel(bucket) for bucket in r.x]:
        return r.in_state_dtype(_flat.pad(flats, r.x, device))
    return r.in_state_dtype(_flat.as_buckets([flat.to(device) for flat in flats]))


def read_window(window: Window, r: Replica) -> dict[str, Any]:
    """Return the state of a one-sided window, with the model's flat buffers in the usual order."""
    state = window.state_dict()
    for cell in state["cells"].values():
        cell["content"] = _recurrent.to_usual_order(cell["content"], r.x)
    return state


def decode_window(saved: object, like: object, r: Replica) -> dict[str, Any]:
    """Decode the saved state of a one-sided window, in the form of its live value ``like``.

    Each cell holds one buffer of the window. Checkpoints of format 1 lack the padding between
    parameters and may have a narrower dtype, so their content is converted.
    """
    state: dict[str, Any] = decode(saved, r)
    for cell in state["cells"].values():
        flats = cell["content"] = _recurrent.from_usual_order(cell["content"], like, r.x)
        if isinstance(like, list) and all(isinstance(flat, torch.Tensor) for flat in like):
            if [flat.shape for flat in flats] != [flat.shape for flat in like]:
                flats = _flat.pad(flats, r.x).flats
            cell["content"] = [a.to(b) for a, b in zip(flats, like, strict=True)]
        elif isinstance(like, Buckets) and not any(bucket.layout.padded for bucket in like):
            cell["content"] = _flat.dense(flats)  # decoding has added the model's padding
        elif isinstance(like, np.ndarray):
            cell["content"] = flats.astype(like.dtype, copy=False)
    return state
