"""File input and output: decoding, atomic writes and CSV."""
