"""Hashes of a user's code and values, which are the keys of stored runs and checkpoints."""
