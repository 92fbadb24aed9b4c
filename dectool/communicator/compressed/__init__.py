"""Compressed values in messages; ``operations/_coded_*.py`` send them."""
