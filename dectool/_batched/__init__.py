"""Values that behave as one rank's array but hold those of all ranks, as under ``jax.vmap``."""

__all__: list[str] = []
