"""Nested values as safetensors files: tensors named by their path, and JSON for the structure.

Reading such a file executes nothing, and any safetensors reader can open its tensors.
"""

from __future__ import annotations

import argparse
import hashlib
import inspect
import json
import re
from collections import OrderedDict
from collections.abc import Iterable, Mapping
from enum import Enum
from pathlib import Path, PurePosixPath, PureWindowsPath
from types import SimpleNamespace
from typing import Any, NamedTuple, final

import numpy as np
import torch
from torch.torch_version import TorchVersion

from dectool._io._containers import SUPPORTED, fits_tensor, rebuild, take_apart
from dectool._io._lookup import ABSENT, wrap_read_error
from dectool._training.replay._earlier_versions import versions
from dectool._utils._optional import require
from dectool.communicator.arrays._buckets import Buckets
from dectool.errors import ArgumentTypeError, DataError

_LARGEST_HEADER = 100_000_000
_METADATA_KEY = "dectool"
PLAIN = (bool, int, float, str, type(None))

_TEXTUAL: dict[str, Any] = {
    "path": type(Path()),
    "posix path": PurePosixPath,
    "windows path": PureWindowsPath,
    "device": torch.device,
    "torch version": TorchVersion,
}
"""By their stored name, the classes whose values are rebuilt from their ``str``."""
NAMESPACES = {"namespace": argparse.Namespace, "simple namespace": SimpleNamespace}
"""Likewise, those whose values are rebuilt from their attributes."""


class Flat(NamedTuple):
    """A nested value as a JSON structure that refers to tensors by name."""

    structure: Any
    tensors: dict[str, torch.Tensor]


class Opaque(NamedTuple):
    """Stands for an object that could not be stored, such as a function, by its path."""

    path: str


def flatten(value: Any, *, lenient: bool = False) -> Flat:
    """Separate the tensors of a nested value from its structure, without copying them.

    If ``lenient``, it keeps meta tensors, and other unsupported objects become :class:`Opaque`.

    Raises:
        ArgumentTypeError: It contains an unsupported type; the message names the path.
    """
    encoder = _Encoder(lenient=lenient)
    return Flat(encoder.encode(value, ""), encoder.tensors)


def unflatten(node: Any, tensors: Mapping[str, torch.Tensor]) -> Any:
    """Rebuild a nested value from a JSON node of :func:`flatten` and the tensors that it names.

    A node is a plain value, or a dict with a single key that says how to decode its content.
    """
    if not isinstance(node, dict):
        return tuple(node) if isinstance(node, list) else node  # format 1 has lists as keys
    ((kind, content),) = node.items()
    match kind:
        case "tensor":
            return tensors[content]
        case "numpy":
            return unflatten(content, tensors).numpy()
        case "array":  # format 1
            return tensors[content].numpy()
        # A placeholder for a value that could not be stored; the content is its path.
        case "opaque":
            return Opaque(content)
        case "dtype":
            return getattr(torch, content)
        case "numpy dtype":
            return np.dtype(content)
        case _ if kind in _TEXTUAL:
            return _TEXTUAL[kind](content)
        case _ if kind in NAMESPACES:
            return NAMESPACES[kind](**unflatten(content, tensors))
        case "complex":
            return torch.view_as_complex(tensors[content])
        case "sparse":
            return torch.sparse_coo_tensor(*unflatten(content, tensors), check_invariants=True)
        # Flat buffers of a strategy's state, in the plain form that a state_dict has.
        case "buckets":
            return {"__buckets__": unflatten(content, tensors)}
        case "state_dict":
            entries, metadata = (unflatten(child, tensors) for child in content)
            state = OrderedDict(entries)
            vars(state).update(metadata)
            return state
        case "dict":
            return {unflatten(k, tensors): unflatten(v, tensors) for k, v in content}
        case "list" | "tuple":
            items = [unflatten(child, tensors) for child in content]
            return items if kind == "list" else tuple(items)
        case "typed":
            return rebuild(*(unflatten(child, tensors) for child in content))
        case "counter":  # formats 1 to 3, as are the next two
            return rebuild("Counter", None, unflatten({"dict": content}, tensors))
        case "set":
            return rebuild("set", None, unflatten({"list": content}, tensors))
        case "bytes":
            return rebuild("bytes", None, content)
    raise DataError(f"a stored value has the unknown type {kind!r}; upgrade dectool")


def copy_to_host(flat: Flat) -> Flat:
    """Return a copy for safetensors, which rejects tensors that overlap or are not contiguous."""
    copies = {name: x.to("cpu", copy=True).contiguous() for name, x in flat.tensors.items()}
    return Flat(flat.structure, copies)


def write(path: Path, flat: Flat, *, copy: bool = True, watched: bool = True) -> None:
    """Write a file; the caller makes that atomic.

    Args:
        path: The file.
        flat: Its content.
        copy: False if that is a result of :func:`copy_to_host`.
        watched: Whether it counts as saved by the script, whose calls of safetensors are followed.

    Raises:
        OSError: The file cannot be written.
    """
    safetensors = require("safetensors", extra="torch", purpose="a training checkpoint")
    from safetensors.torch import save_file

    copies = (copy_to_host(flat) if copy else flat).tensors
    structure = json.dumps(flat.structure)
    # Older versions of safetensors write a header that none can read.
    # Estimate the header: the structure, escaped once more, and 200 bytes for each tensor.
    size = len(json.dumps(structure)) + sum(len(json.dumps(name)) + 200 for name in copies)
    if size > _LARGEST_HEADER:
        raise OSError(
            f"cannot write {path}: the state that is not tensors takes {size:,} bytes, but "
            f"safetensors allows {_LARGEST_HEADER:,}; store large values as tensors"
        )
    try:
        # dectool may have patched save_file to follow the script's saves; unwrap() omits that.
        save = save_file if watched else inspect.unwrap(save_file)
        versions.write_with_space(lambda: save(copies, path, metadata={_METADATA_KEY: structure}))
    except safetensors.SafetensorError as error:
        message = f"cannot write {path}: {error}"
        # safetensors has the errno only in its message; callers need it, as for a full disk.
        code = re.search(r"(?:os error|code:) (\d+)", str(error))
        raise (OSError(int(code[1]), message) if code else OSError(message)) from error


def read(path: Path, names: Iterable[str] | None = None) -> Flat:
    """Read a file of :func:`write`; with ``names``, only these tensors.

    Raises:
        DataError: It is missing, unreadable, corrupt or of another kind.
    """
    safetensors = require("safetensors", extra="torch", purpose="a training checkpoint")
    try:
        # safetensors reports any file that it cannot open as missing.
        with open(path, "rb"), safetensors.safe_open(path, "pt") as file:
            # Without a copy, tensors would keep mapping a file that the next save deletes.
            names = file.keys() if names is None else names
            tensors = {name: file.get_tensor(name).clone() for name in names}
            return Flat(json.loads(file.metadata()[_METADATA_KEY]), tensors)
    except (OSError, safetensors.SafetensorError, TypeError, KeyError, ValueError) as error:
        if isinstance(error, OSError) and not isinstance(error, ABSENT):
            raise wrap_read_error(error, path) from None
        raise DataError(f"{path} is corrupt or was not written by optim.save: {error}") from error


def digest(
    name: str, tensor: torch.Tensor, *, copy: bool = True, algorithm: str = "sha256"
) -> bytes:
    """Return the hash of a tensor's name, dtype, shape and values.

    Pass ``copy=False`` only for a private copy, such as a result of :func:`copy_to_host`.
    """
    header = f"{name} {tensor.dtype} {list(tensor.shape)}".encode()
    result = hashlib.new(algorithm, header, usedforsecurity=False)
    values = tensor.cpu().flatten()
    # A NumPy view would make the storage of a live tensor impossible to resize.
    if copy or values.stride() != (1,):
        values = values.clone(memory_format=torch.contiguous_format)
    result.update(values.view(torch.uint8).numpy().data)
    return result.digest()


def address(tensor: torch.Tensor) -> tuple[Any, ...]:
    """Return a key that is equal for tensors that view the same memory in the same way."""
    if tensor.layout != torch.strided or not tensor.data_ptr():
        return (id(tensor),)
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()


@final
class _Encoder:
    """Builds the JSON structure of a value, and collects its tensors by name."""

    def __init__(self, *, lenient: bool) -> None:
        """Start to split a nested value into a JSON structure and named tensors."""
        self._lenient = lenient  # whether what cannot be stored becomes a placeholder
        self.tensors: dict[str, torch.Tensor] = {}
        self._names: dict[tuple[Any, ...], str] = {}  # by address(), to store tied tensors once
        self._ancestors: set[int] = set()  # ids of the open containers, to detect cycles

    def encode(self, value: Any, path: str) -> Any:
        """Return the JSON node of a value, whose tensors are named after its ``path``."""
        # A rank that gets a peer's state keeps its own paths and devices, which may differ.
        if not self._lenient and (node := self._setting(value, path)):
            return node
        if isinstance(value, PLAIN) and not isinstance(value, (np.generic, Enum)):
            return value
        if isinstance(value, torch.Tensor):
            return self._tensor(value.detach(), path)
        if fits_tensor(value):
            # A NumPy value is stored as a tensor, which needs the machine's byte order.
            native = value.astype(value.dtype.newbyteorder("="), order="C")
            return {"numpy": self._tensor(torch.from_numpy(native), path)}
        # The placeholder of a value that an earlier save could not store.
        if isinstance(value, Opaque):
            return {"opaque": value.path}
        if isinstance(value, torch.dtype):
            return {"dtype": str(value).removeprefix("torch.")}
        # The ancestors are the containers that are being encoded, so this detects a cycle.
        if id(value) in self._ancestors:
            return self._refuse(path, "contains itself")
        self._ancestors.add(id(value))
        node = self._container(value, path)
        self._ancestors.remove(id(value))
        return node

    def _setting(self, value: Any, path: str) -> dict[str, Any] | None:
        """Return the JSON node of a path, a device, a version, a NumPy dtype or a namespace."""
        if isinstance(value, np.dtype) and value == value.str:
            return {"numpy dtype": value.str}
        for name, kind in _TEXTUAL.items():
            if type(value) is kind:
                return {name: str(value)}
        for name, kind in NAMESPACES.items():
            if type(value) is kind:
                return {name: self.encode(vars(value), path)}
        return None

    def _container(self, value: Any, path: str) -> Any:
        """Return the JSON node of a container, whose single key tells ``unflatten`` its type."""
        if isinstance(value, Buckets):
            return {"buckets": self.encode(value.flats, path)}
        if type(value) is OrderedDict and vars(value):  # the versions of a model's modules
            return {"state_dict": [self.encode(part, path) for part in (dict(value), vars(value))]}
        # Other known types, such as sets, are stored as the arguments of ``rebuild``.
        if (parts := take_apart(value)) is not None:
            return {"typed": [self.encode(part, path) for part in parts]}
        if isinstance(value, Mapping):
            entries = [
                [self.encode(key, path), self.encode(item, f"{path}.{key}".lstrip("."))]
                for key, item in value.items()
            ]
            return {"dict": entries}
        if isinstance(value, (list, tuple)):
            items = [self.encode(item, f"{path}.{i}") for i, item in enumerate(value)]
            return {"list" if isinstance(value, list) else "tuple": items}
        return self._refuse(path, f"has type {type(value).__name__}")

    def _refuse(self, path: str, fault: str) -> Any:
        """Raise for a value that cannot be stored; if lenient, return a placeholder node."""
        if self._lenient:
            return {"opaque": path}
        raise ArgumentTypeError(
            f"{path} {fault}, which a checkpoint cannot store; pass an object with state_dict() "
            f"and load_state_dict(), or tensors, paths, devices, dtypes, {SUPPORTED}"
        )

    def _tensor(self, tensor: torch.Tensor, path: str) -> Any:
        """Collect a tensor, and return the JSON node that refers to it by name.

        Sparse and complex tensors are stored as dense real ones. Kinds that safetensors cannot
        store raise an error, or become a placeholder if the encoder is lenient.
        """
        if tensor.is_sparse:
            tensor = tensor.coalesce()
            return {"sparse": self.encode((tensor.indices(), tensor.values(), tensor.shape), path)}
        lacks_data = tensor.is_meta and not self._lenient
        if lacks_data or tensor.is_quantized or tensor.layout != torch.strided:
            if self._lenient:
                return {"opaque": path}
            raise ArgumentTypeError(
                f"{path} is a tensor with device {tensor.device}, dtype {tensor.dtype} and layout "
                f"{tensor.layout}, which a checkpoint cannot store; convert it to a dense tensor "
                "with data"
            )
        if tensor.is_complex():
            return {"complex": self._add(torch.view_as_real(tensor.resolve_conj()), path)}
        return {"tensor": self._add(tensor, path)}

    def _add(self, tensor: torch.Tensor, name: str) -> str:
        """Collect a tensor under a unique name, and return that name.

        A tensor that was collected before keeps its first name, so tied weights and a model that is
        passed twice are stored once.
        """
        # Different paths can have the same text, such as those of the keys 1 and "1".
        while name in self.tensors:
            name += "'"
        name = self._names.setdefault(address(tensor), name)
        self.tensors.setdefault(name, tensor)
        return name
