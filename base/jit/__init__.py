"""Compile and cache numba kernels."""
