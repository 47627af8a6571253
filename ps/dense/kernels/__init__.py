"""Numba kernels that merge the updates of concurrent workers into a dense variable. They never allocate."""
