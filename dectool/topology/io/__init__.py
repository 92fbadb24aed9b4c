"""Topologies from files, networkx graphs and matrices."""
