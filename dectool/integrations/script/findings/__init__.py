"""Detects what makes a script's results misleading, such as replicas that differ."""
