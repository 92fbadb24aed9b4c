"""Values that behave as one rank's array but hold those of all ranks, as under ``jax.vmap``."""

from dectool._batched import _operators  # noqa: F401 (it completes the class Batched)

__all__: list[str] = []
