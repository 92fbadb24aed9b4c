""":func:`dectool.solve`, with its step loop, records and checkpoints."""

__all__: list[str] = []
