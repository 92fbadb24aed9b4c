"""Eigenvalues of mixing matrices, and the quantities derived from them."""
