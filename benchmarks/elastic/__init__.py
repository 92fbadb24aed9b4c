"""Throughput of the elastic backend, and the cost of failures."""
