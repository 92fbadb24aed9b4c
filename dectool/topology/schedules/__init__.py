"""Constructors of time-varying topologies, deterministic and random."""
