"""What the backends on real processes share: shipping programs, failures, signals and traces."""

__all__: list[str] = []
