"""One-sided windows between processes: in shared memory on a node, over MPI between nodes."""
