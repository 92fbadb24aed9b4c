"""Measures the work and the memory of PyTorch's operators, as a GPU would run them."""
