"""The recorder, which turns the reports of the ranks into a history."""

__all__: list[str] = []
