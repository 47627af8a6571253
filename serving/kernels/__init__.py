"""Numba kernels that decode requests, and read, write and search a replica's rows."""
