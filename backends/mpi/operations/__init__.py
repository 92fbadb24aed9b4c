"""Communication operations of one rank, in shared memory where all ranks involved have it."""
