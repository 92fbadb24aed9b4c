"""Functions that a higher layer provides to a lower one, which may not import it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

UPCALLS: dict[str, Callable[..., Any]] = {}
"""The functions by name; ``import dectool`` registers them."""
