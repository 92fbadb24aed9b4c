"""Reads a user's code: the objects that it reaches, what it changes, and its hashes."""

__all__: list[str] = []
