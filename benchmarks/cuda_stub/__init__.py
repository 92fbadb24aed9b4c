"""Launches, waits and host time of the GPU path, on the CUDA stub."""
