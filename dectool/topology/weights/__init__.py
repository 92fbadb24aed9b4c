"""Mixing weights for a graph: local rules and optimal weights."""
