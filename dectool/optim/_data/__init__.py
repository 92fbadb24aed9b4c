"""Sharded data loading."""
