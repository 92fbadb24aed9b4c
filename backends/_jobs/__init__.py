"""What runs on real processes share: starting workers, shipping programs, failures and traces."""

__all__: list[str] = []
