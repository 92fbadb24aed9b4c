"""What the training wrappers, unchanged scripts and the planner share."""

__all__: list[str] = []
