"""Numba kernels for hash tables, optimizers, expiry and blocks. They take plain arrays, and never allocate."""
