"""Numba kernels for training metrics: losses, ranking, frequent values and the popularity baseline."""
