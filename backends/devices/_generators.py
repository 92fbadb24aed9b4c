"""The state of NumPy's ``PCG64``, from which a kernel draws the same numbers as the host would."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

STATE_BYTES = 48
"""Size of a packed state; must match `cuda_levels.h`."""

_WORD = 1 << 64


def pack_states(states: Sequence[Mapping[str, Any]]) -> np.ndarray[Any, Any]:
    """Return the bytes of some states; a 128-bit number is two words, the high one first."""
    words: list[int] = []
    for state in states:
        words += divmod(state["state"]["state"], _WORD)
        words += divmod(state["state"]["inc"], _WORD)
        words += state["has_uint32"], state["uinteger"]
    return np.array(words, np.uint64).view(np.uint8)


def unpack_state(data: np.ndarray[Any, Any]) -> dict[str, Any]:
    """Return the state that some bytes encode."""
    words = data.view(np.uint64).tolist()
    return {
        "bit_generator": "PCG64",
        "state": {"state": words[0] * _WORD + words[1], "inc": words[2] * _WORD + words[3]},
        "has_uint32": words[4],
        "uinteger": words[5],
    }


def reserve_floats(rng: np.random.Generator, count: int) -> Mapping[str, Any]:
    """Return the generator's state, and advance it past ``count`` float32 draws."""
    bits: Any = rng.bit_generator
    state: Mapping[str, Any] = bits.state
    buffered = state["has_uint32"]
    # Each 64-bit step yields two numbers. The last one or two are really drawn, so that the
    # generator's buffered half ends up as it would after drawing them all.
    if count > buffered + 2:
        steps = (count - buffered - 1) // 2
        bits.advance(steps)  # also discards a buffered 32-bit half
        count -= buffered + 2 * steps
    rng.random(count, np.float32)
    return state
