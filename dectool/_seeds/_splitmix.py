"""Random streams that can be read at any position, for many keys at once.

A stream is SplitMix64 (Steele, Lea & Flood, OOPSLA 2014). NumPy's generators cannot give a rank
only the draws of its own links, nor all ranks theirs in one call.
"""

from __future__ import annotations

from typing import Any

_MASK = (1 << 64) - 1


def splitmix(key: Any, position: Any) -> Any:
    """Return 64 random bits, which also serve as a key; for ints or arrays of uint64."""
    z = (key + ((position + 1) * 0x9E3779B97F4A7C15 & _MASK)) & _MASK
    z = ((z ^ (z >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
    z = ((z ^ (z >> 27)) * 0x94D049BB133111EB) & _MASK
    return z ^ (z >> 31)


def to_uniform(bits: Any) -> Any:
    """Return numbers strictly between 0 and 1, from 64 random bits each."""
    return ((bits >> 12) + 0.5) * 2.0**-52
