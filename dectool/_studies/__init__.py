"""Internals of :func:`dectool.compare`: the runs of a study, their execution and their storage."""

__all__: list[str] = []
