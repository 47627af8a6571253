"""Numba kernels for the joiner and for synthetic data."""
