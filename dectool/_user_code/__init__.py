"""What a user's code reaches: a walk over its objects, and a module for each question."""

__all__: list[str] = []
