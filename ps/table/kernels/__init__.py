"""Numba kernels that write rows without an optimizer step. They take plain arrays, and never allocate."""
