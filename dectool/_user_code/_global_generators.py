"""The states of the global generators of ``random``, NumPy and PyTorch."""

from __future__ import annotations

import ctypes
import random
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, cast

import numpy as np

from dectool._seeds._process_seeds import process_seed

GLOBAL = "a global random generator"
"""What messages call any of them."""
LIBRARIES = ("random", "numpy", "torch")

_MT19937_BYTES = 4 * 625
_MOST_STATES = 512  # each simulated rank has one, of 5 kB
_numpy_states: dict[int, tuple[bytes, tuple[Any, ...]]] = {}
"""The latest memory and state of each bit generator that was NumPy's global one, by its id."""


def global_states(libraries: Iterable[str] = LIBRARIES) -> dict[str, Any]:
    """Return the states of the global generators of ``random``, NumPy and PyTorch, comparably."""
    states: dict[str, Any] = {}
    if "random" in libraries:
        states["random"] = random.getstate()
    if "numpy" in libraries:
        states["numpy"] = _read_numpy_state()
    if "torch" in libraries and (torch := sys.modules.get("torch")) is not None:
        states["torch"] = torch.random.get_rng_state().numpy().tobytes()
    return states


def _read_numpy_state() -> tuple[Any, ...]:
    """Return the state of NumPy's global generator, which is slow unless it is a known one."""
    find_bits = np.random.get_bit_generator
    with find_bits().lock:  # in a simulation, this installs the generator of the running rank
        bits = find_bits()
    memory = b""
    if isinstance(bits, np.random.MT19937):
        memory = ctypes.string_at(bits.ctypes.state_address, _MT19937_BYTES)
    if (known := _numpy_states.get(id(bits))) is not None and known[0] == memory:
        return known[1]
    _numpy_states.pop(id(bits), None)
    numpy: Any = np.random.get_state()  # noqa: NPY002 (what users' code draws from)
    _, key, position, has_normal, _ = numpy
    state = (key.tobytes(), *numpy[2:])
    if len(_numpy_states) >= _MOST_STATES:
        _numpy_states.clear()
    # A spare normal number is kept elsewhere, so drawing it would not show.
    if not has_normal and memory == key.tobytes() + np.int32(position).tobytes():
        _numpy_states[id(bits)] = memory, state
    return state


def set_global_states(states: dict[str, Any]) -> None:
    """Restore some of the results of :func:`global_states`."""
    if "random" in states:
        random.setstate(states["random"])
    if "numpy" in states:
        key, *rest = states["numpy"]
        if rest[1]:  # a spare normal number
            _numpy_states.clear()
        words = np.frombuffer(key, np.uint32).tolist()  # NumPy reads a list much faster
        np.random.set_state(cast("Any", ("MT19937", words, *rest)))  # noqa: NPY002
    if "torch" in states:
        import torch

        torch.random.set_rng_state(torch.tensor(np.frombuffer(states["torch"], np.uint8)))


def changed_since(before: dict[str, Any]) -> dict[str, Any]:
    """Return the states of those global generators in ``before`` that have been used since."""
    return {name: now for name, now in global_states(before).items() if now != before[name]}


@contextmanager
def seed_globals(seed: int, purpose: str) -> Iterator[None]:
    """Seed the global generators of the CPU for a block, and restore them after it."""
    before = global_states()
    random.seed(process_seed(seed, 0, f"random {purpose}"))
    np.random.seed(process_seed(seed, 0, f"numpy {purpose}"))  # noqa: NPY002
    if "torch" in before:  # torch.manual_seed would also seed every GPU
        sys.modules["torch"].default_generator.manual_seed(process_seed(seed, 0, purpose))
    try:
        yield
    finally:
        set_global_states(before)
