"""Constructors of fixed graphs: undirected, directed and random."""
