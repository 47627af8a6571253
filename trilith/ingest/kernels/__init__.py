"""Numba kernels for the joiner, for delimited text and for synthetic data."""
