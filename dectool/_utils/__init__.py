"""General helpers: validation, messages, processes, optional imports and PyTorch compatibility."""
