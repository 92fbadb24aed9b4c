"""File input and output: decoding, atomic writes and CSV."""

__all__: list[str] = []
