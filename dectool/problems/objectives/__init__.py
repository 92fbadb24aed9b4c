"""Convex objectives with known optima."""
