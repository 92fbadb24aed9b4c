"""A context that sets an attribute for a block, and restores the earlier value after it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def set_attribute(owner: object, name: str, value: object) -> Iterator[None]:
    """Give an existing attribute another value within the block."""
    before = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, before)
