"""Seeds and random streams of ranks, and whether a run has used its seed."""
