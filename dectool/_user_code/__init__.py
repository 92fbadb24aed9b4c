"""What a user's code reaches: one walker, and one module for each question about its result."""

__all__: list[str] = []
