"""Numba kernels for training metrics: losses, ranking and the popularity baseline."""
