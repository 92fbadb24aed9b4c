"""What the benchmarks of several subjects share."""
