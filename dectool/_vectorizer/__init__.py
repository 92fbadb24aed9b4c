"""Runs a step that is written for one rank on all ranks at once."""

__all__: list[str] = []
