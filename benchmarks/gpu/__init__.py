"""Kernels, simulations and training steps on a real GPU."""
