"""The short run with which ``Algorithm.for_problem`` checks a step size."""

__all__: list[str] = []
