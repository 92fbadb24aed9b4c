"""The stacked backend: all ranks as rows of one array."""

__all__: list[str] = []
