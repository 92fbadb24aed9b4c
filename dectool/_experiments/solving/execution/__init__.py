"""The program that the ranks run, and the paths on which a step runs for all of them."""

__all__: list[str] = []
