"""Plans against the results that others have published for GPU clusters."""
