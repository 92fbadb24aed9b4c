"""Experiments: :func:`dectool.solve` and :func:`dectool.compare`."""

__all__: list[str] = []
